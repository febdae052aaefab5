"""What `prune` returns."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from jaxtyping import PyTree

from ...core.arrays.memory import format_bytes
from ...core.results.result import Quality, Result
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from .metrics import describe_output_change
from .network import Model


class PrunedLayer(NamedTuple):
    """One array of weights: its path in the model, and how many of its `weights` are `kept`.

    `products`: how often the kept ones are multiplied for one input; `all_products`: how often all are; both 0 where no
    input was given.
    """

    name: str
    kept: int
    weights: int
    products: int = 0
    all_products: int = 0


class Size(NamedTuple):
    """Number of `parameters` of a model, number of those that are `nonzero`, and the `bytes` of their arrays."""

    parameters: int
    nonzero: int
    bytes: int

    def __str__(self) -> str:
        return f"{self.parameters:,} parameters ({self.nonzero:,} nonzero) in {format_bytes(self.bytes)}"


@dataclasses.dataclass(frozen=True, eq=False)
class PrunedModel(Result):
    """The pruned `model`, the `mask` of its parameters (True for what is left), and what is left of each layer.

    `before` and `after` have the `parameters`, `nonzero` parameters and `bytes` of the whole model. `change` is the
    root mean square change of the outputs on the held-out batches, divided by the standard deviation of the dense
    model's outputs: constant outputs would give 1. `fidelity` compares the two models as their users would: by the
    agreement of predictions, the divergence of next tokens, or the cosine of embeddings, and otherwise by `change`.
    Of several outputs, both describe the worst. If a single class, label or column fails, `fidelity` names it and has
    its figure. Without `data`, both are None, and there is no `success`.

    If a speed was asked for, `speedup` is the measured one, and `removed` has the paths of the deleted blocks.
    """

    model: Model
    mask: PyTree
    layers: tuple[PrunedLayer, ...]
    before: Size | None = None
    after: Size | None = None
    change: float | None = None
    status: Status = Status(Ending.CONVERGED, 1, NO_STOPPING_RULE, solver="prune")
    warnings: tuple[str, ...] = ()
    fidelity: Quality | None = None
    speedup: float | None = None
    removed: tuple[str, ...] = ()

    @property
    def x(self) -> Model:
        """The pruned model, under the name that all results use."""
        return self.model

    @property
    def quality(self) -> Quality | None:
        """`fidelity`, under the name that all results use."""
        if self.fidelity is None and self.change is not None:
            return describe_output_change(self.change)
        return self.fidelity

    @property
    def sparsity(self) -> float:
        """The fraction of the weights of the pruned `layers` that was removed."""
        weights = sum(layer.weights for layer in self.layers)
        return 1 - sum(layer.kept for layer in self.layers) / weights if weights else 0.0

    @property
    def collapsed(self) -> tuple[str, ...]:
        """The layers that have no weights left: nothing passes through them."""
        removed_blocks = tuple(f"{path}." for path in self.removed)
        return tuple(layer.name for layer in self.layers if not (layer.kept or layer.name.startswith(removed_blocks)))

    @property
    def success(self) -> bool:
        """Whether all layers were pruned, to the speed asked for, and held-out data show a usable model."""
        return bool(self.status.converged) and not self.collapsed

    def __str__(self) -> str:
        """Summarize what is left: of the whole model if it was pruned with data, and otherwise of each layer."""
        kept_weight_count = sum(layer.kept for layer in self.layers)
        weight_count = sum(layer.weights for layer in self.layers)
        lines = [f"{kept_weight_count:,} of {weight_count:,} weights are left ({self.sparsity:.2%} pruned)"]

        # Multiplications were counted only if an example input was given.
        unpruned_multiplications = sum(layer.all_products for layer in self.layers)
        if unpruned_multiplications:
            remaining_multiplications = sum(layer.products for layer in self.layers)
            lines[0] += f", with {remaining_multiplications / unpruned_multiplications:.2%} of the multiplications"

        # A model that was pruned with data gets an overall summary. Only such a model has a measured output `change`,
        # and the sizes `before` and `after` pruning.
        if self.change is not None and self.before and self.after:
            lines[0] += f"; the whole model keeps {self.after.nonzero / self.before.parameters:.1%} of its parameters"
            if self.speedup is not None:
                blocks = f", without the blocks {', '.join(self.removed)}" if self.removed else ""
                lines.append(f"measured speed-up: {self.speedup:.2f}{blocks}")
            return self.summary(*lines, f"before: {self.before}", f"after:  {self.after}")

        # A model that was pruned without data gets a line for each layer.
        lines += [f"  {layer.name}: {layer.kept:,} of {layer.weights:,}" for layer in self.layers]
        lines.append(f"algorithm: {self.algorithm}")

        # A collapsed layer has no weights left.
        if self.collapsed:
            lines.append(f"nothing passes through {', '.join(self.collapsed)}: set `minimum`, or prune less")
        lines.append(f"success: {self.success}")
        return "\n".join(lines + [f"warning: {warning}" for warning in self.warnings])
