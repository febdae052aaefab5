"""Federated adversarial learning: every client trains on the worst inputs near its own.

    client i:   y ← x;  K times:   z = A(y, inputs of a batch),   y ← y − η ∇_y ℓ(y; z, labels)      z is held fixed
    server:     x ← x + η_s · the mean of y − x

The adversary A attacks the client's current model y, not the server's.

| paper              | here                            |
|--------------------|---------------------------------|
| η_local, η_global  | `step_size`, `server_step_size` |
| ρ, A               | `radius`, `adversary`           |

Source: X. Li, Z. Song and J. Yang, *Federated Adversarial Learning: A Framework with Convergence Analysis*, ICML 2023
(arXiv 2208.03635), Algorithm 1.

Guarantee: for a wide enough network with one layer of ReLUs, small step sizes, and examples on a sphere that are more
than 2ρ apart, the least robust training loss over the rounds goes below any ε with high probability, however the
examples are divided among the clients (the theorem as recalled). The claims build this network and such data.

Departures: minibatches and sampled clients, if asked for. The default adversary is projected ascent from a random
start, and keeps the worst point that it meets.

Use it where somebody may tamper with the inputs. It costs accuracy on clean ones, which are what `train` reports. Test
the model with a stronger attack than it was trained with: `fallline.networks.robust_accuracy`.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Callable
from typing import ClassVar, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_nonnegative, check_positive
from ..core.models.tensors import arrays_by_path, is_tensor, map_arrays
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.protocol.federation import FederationState
from ..parts._number_types import Count
from ..parts.attack import pgd_attack_torch, worst_inputs
from ..parts.scaling import column_scales, unscaled
from .clients import Clients
from .conditioning import draw_row_sample
from .local import Box, ClientContext, FedAvg, LocalOptions, as_box, make_fed_avg_fields

__all__ = ["fed_adversarial"]

_LABEL_OR_MASK_PATTERN = re.compile(r"[\W_](labels?|targets?|mask)\W*$")  # the end of a path such as ['attention_mask']
_DEFAULT_RADIUS = 0.1

# If the largest standard deviation of the inputs is in this range, the default radius is in their own units.
_MIN_USUAL_DEVIATION = 0.1
_MAX_USUAL_DEVIATION = 5.0


class ProjectedAscent(eqx.Module):
    """The default adversary. An input outside of the box is not moved further from it.

    With `units`, one for each entry of an input, radius and step size are multiples of these.
    """

    radius: float
    steps: int
    step_size: float | None
    box: Box | None
    p: float = eqx.field(static=True)
    units: np.ndarray | None = None

    def __call__(self, losses: Callable[[PyTree], PyTree], inputs: PyTree, key: Array) -> PyTree:
        """Find adversarial inputs by projected gradient ascent on the rows' `losses`.

        The result lies within `self.radius` of the given inputs. It also respects `self.box`, which is a pair of bounds
        (lower, upper) or None. For JAX arrays, `self.units` may give a scale for each entry of an input. The radius and
        the step size are then multiples of that scale.
        """
        if is_tensor(inputs):
            widened_box = None
            if self.box is not None:  # The box is widened so that it contains the inputs.
                lower, upper = self.box
                widened_box = inputs.clip(max=lower), inputs.clip(min=upper)
            return pgd_attack_torch(losses, inputs, self.radius, self.p, self.steps, self.step_size, widened_box)

        units = self.units
        if units is None:
            return self._ascend(losses, inputs, self.box, key)

        # Search for a perturbation that is measured in the units.
        perturbation_box = None
        if self.box is not None:
            lower, upper = self.box
            perturbation_box = (lower - inputs) / units, (upper - inputs) / units

        def perturbed_losses(perturbation: Array) -> Array:
            return losses(inputs + units * perturbation)

        worst_perturbation = self._ascend(perturbed_losses, jnp.zeros_like(inputs), perturbation_box, key)
        return inputs + units * worst_perturbation

    def _ascend(
        self, losses: Callable[[Array], Array], inputs: Array, box: Box | tuple[Array, Array] | None, key: Array
    ) -> Array:
        """Run projected gradient ascent from the inputs, within a box that is widened to contain them."""
        lower = upper = None
        if box is not None:
            lower = jnp.minimum(box[0], inputs)
            upper = jnp.maximum(box[1], inputs)
        worst, _ = worst_inputs(
            losses,
            inputs,
            self.radius,
            self.p,
            steps=self.steps,
            step_size=self.step_size,
            lower=lower,
            upper=upper,
            key=key,
        )
        return worst


class FedAdversarial(FedAvg):
    """The method of `fed_adversarial`. One attack evaluates the loss `evaluations` times; these count as gradients.

    With `has_default_attack`, `prepare_run` may measure the units of its radius.
    """

    minimizes: ClassVar[bool] = False

    needs_input_gradients: ClassVar[bool] = True

    adversary: Callable[..., Array]
    evaluations: Count
    has_default_attack: bool = False

    def for_deployment(self) -> FedAdversarial:
        return dataclasses.replace(self, has_default_attack=False)  # no party sees all inputs

    def prepare_run(self, problem: Sharded, x: PyTree, rounds: int) -> tuple[Problem, PyTree, FedAdversarial]:
        """Rescale the default attack if the inputs are far from standardized.

        The attack's radius is then measured in standard deviations of each input. Nothing changes if the user has set
        the attack or the step size.

        Return the unchanged problem and x, with the adapted method.
        """
        if not (self.has_default_attack and self.tunable and isinstance(problem, Clients)):
            return problem, x, self
        sample = draw_row_sample(problem, trees.real_dtype(x))
        sampled_inputs, _ = _find_inputs(sample.pooled_batch.rows)
        units = self._measure_input_units(np.asarray(sampled_inputs))
        if units is None:
            return problem, x, self

        assert isinstance(self.adversary, ProjectedAscent)
        rescaled_attack = dataclasses.replace(self.adversary, units=units)
        return problem, x, dataclasses.replace(self, adversary=rescaled_attack)

    def _measure_input_units(self, inputs: np.ndarray) -> np.ndarray | None:
        """Return the standard deviation of each input, or None if all inputs are constant or already well scaled."""
        scales = column_scales(inputs)
        is_constant = scales.constant
        deviations = np.where(is_constant, 0, scales.scale)
        if not deviations.any():
            return None

        # The inputs are well scaled if the widest one has a usual size, and no other one varies far less.
        widest_has_usual_size = _MIN_USUAL_DEVIATION < deviations.max() < _MAX_USUAL_DEVIATION
        if widest_has_usual_size:
            has_uneven_scales = bool(unscaled(inputs))
            if not has_uneven_scales:
                return None

        # A constant input gets the smallest standard deviation among the varying inputs.
        smallest_deviation = deviations[~is_constant].min()
        return np.where(is_constant, smallest_deviation, deviations).astype(inputs.dtype)

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        if isinstance(self.adversary, ProjectedAscent) and self.adversary.units is not None:
            return (f"the radius of the attack is {_DEFAULT_RADIUS} standard deviations of each input",)
        return ()

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        """Attack the batch's inputs at the local model y, and return the loss and the gradient on the result."""
        inputs, with_inputs = _find_inputs(batch.rows)
        worst = self.adversary(lambda z: context.client.problem.local_losses(y, with_inputs(z)), inputs, key)
        if getattr(worst, "shape", None) != inputs.shape:
            raise InputError(
                "adversary",
                got=f"one that returns {trees.describe_array(worst)}",
                expected=trees.describe_array(inputs),
            )
        return context.client.gradient(y, batch._replace(rows=with_inputs(worst)))

    def calls_per_step(self, x: PyTree) -> Calls:
        return Calls(local_gradient=1 + self.evaluations)


def _find_inputs(rows: PyTree) -> tuple[Array, Callable[[Array], PyTree]]:
    """Find the inputs of a batch: its first floating array that is no label or mask.

    Also return the function that builds the batch with other inputs in their place.
    """
    # The containers of PyTorch's tensors, such as a `BatchEncoding`, need not be pytrees.
    tensors = dict(sorted((path, a) for path, a in arrays_by_path(rows).items() if is_tensor(a)))
    leaves, structure = jax.tree.flatten(tensors or rows)
    paths = list(tensors) or [jax.tree_util.keystr(path) for path, _ in jax.tree.leaves_with_path(rows)]
    index = _find_input_index(paths, leaves)

    def with_inputs(inputs: Array) -> PyTree:
        if tensors:
            return map_arrays(lambda path, a: inputs if path == paths[index] else a, rows)
        return jax.tree.unflatten(structure, [*leaves[:index], inputs, *leaves[index + 1 :]])

    return leaves[index], with_inputs


def _find_input_index(paths: list[str], leaves: list[PyTree]) -> int:
    """Return the index of the first floating array that is not named as a label or a mask, or raise `InputError`."""
    for index, (path, leaf) in enumerate(zip(paths, leaves, strict=True)):
        if _LABEL_OR_MASK_PATTERN.search(path):
            continue
        is_floating = leaf.is_floating_point() if is_tensor(leaf) else trees.is_floating(leaf)
        if is_floating:
            return index
        if math.prod(leaf.shape[1:]) > 1:  # the inputs are integers, such as tokens; a later array would be the labels
            break
    raise InputError(
        "clients", got=", ".join(map(trees.describe_array, leaves)), expected="floating inputs, which can be attacked"
    )


def fed_adversarial(
    step_size: ScalarOrSchedule | None = None,
    radius: float | None = None,
    *,
    p: float = math.inf,
    attack_steps: int = 5,
    attack_step_size: float | None = None,
    lower: float | None = None,
    upper: float | None = None,
    adversary: Callable[..., Array] | None = None,
    **options: Unpack[LocalOptions],
) -> FedAdversarial:
    """Federated adversarial learning (Li et al. 2023), a method for `train`.

    Before each local step, an attack moves the inputs of the batch to raise their losses. The default attack is
    projected gradient ascent within a ball of the radius ρ around each input.

    The inputs are the first floating-point array of a client's data, such as `X` in `(X, y)`. A dictionary is searched
    in the order of its sorted keys. A key is skipped if it ends in the word `label`, `labels`, `target`, `targets` or
    `mask`, as `attention_mask` does.

    **Arguments:**
    - `radius`: ρ, in the units of the inputs. With 0 the method is FedAvg. The default is 0.1. If you give neither a
      radius nor a step size, and the inputs are far from standardized, `train` uses 0.1 standard deviations of each
      input instead. A remark in the result then reports this.
    - `p`: the norm of the ball, 2 or infinity.
    - `attack_steps`: the number of steps of the ascent.
    - `attack_step_size`: the length of these steps. By default they get shorter during the ascent.
    - `lower`, `upper`: bounds on the inputs.
    - `adversary`: a function `(losses, inputs, key) -> inputs` that replaces the default attack. `losses(inputs)`
      returns the loss of each row under the client's current model. A call is counted as `attack_steps` gradients.
      For a PyTorch module, the function gets tensors and no key, and draws from PyTorch's generator.
    - `step_size`, `options`: as for `fed_avg`.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for a number out of range. When a run begins, it is also raised if the data have no
    floating-point array, or if an earlier array has several integers in each row, as images of bytes do.

    **Example:** Linear regression over four clients, on inputs that an attack moves by up to 0.1.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 100, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.federated.fed_adversarial(0.02, radius=0.1)
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    has_default_attack = radius is None and attack_step_size is None and adversary is None
    if radius is None:
        radius = _DEFAULT_RADIUS
    check_nonnegative("radius", radius)
    check_count("attack_steps", attack_steps, 1)
    if not isinstance(p, int | float) or p not in (2, math.inf):
        raise InputError("p", got=repr(p), expected="2 or infinity")
    if attack_step_size is not None:
        check_positive("attack_step_size", attack_step_size)
    if adversary is not None and not callable(adversary):
        raise InputError("adversary", got=repr(adversary), expected="a function (losses, inputs, key) -> inputs")
    box = as_box(lower, upper)

    # Count the evaluations of the loss in one attack, which are charged as gradients.
    evaluations = int(attack_steps)
    if not adversary:
        adversary = ProjectedAscent(1.0 * radius, int(attack_steps), attack_step_size, box, p)
        evaluations += 2  # it also evaluates the given inputs and its last point

    return FedAdversarial(
        **make_fed_avg_fields(step_size, options),
        adversary=adversary,
        evaluations=evaluations,
        has_default_attack=has_default_attack,
    )
