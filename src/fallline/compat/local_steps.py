"""CO2 around a PyTorch optimizer; `fallline.distributed.co2` has the method."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Literal, NoReturn

from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models._torch_private import get_hook_tables
from ..core.models.tensors import import_torch
from ..core.results._references import Citable
from ..distributed.co2 import CO2 as CO2Method
from ..distributed.co2 import DEFAULT_MOMENTUM, co2, list_outer_step_options
from ..distributed.codecs import Codec, Plain
from ..parts.tuning.tuned import are_defaults
from ._co2.averaging import AveragingRounds
from ._co2.outer_momentum import OuterMomentumRounds
from ._co2.peers import PeerGroup
from ._co2.worker import Rounds, Worker
from ._shards import ParameterPart, find_parameter_part

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
else:
    try:
        Optimizer = import_torch().optim.Optimizer
    except ImportError:  # `CO2` can still be imported and documented
        Optimizer = object

__all__ = ["CO2"]


def _inner_attribute(name: str) -> PyTree:
    """Make a property for an attribute of the inner optimizer, which replaces the object when it loads a state."""
    return property(
        lambda self: getattr(self.optimizer, name),
        lambda self, value: setattr(self.optimizer, name, value),
        doc=f"The inner optimizer's `{name}`.",
    )


class CO2(Citable, Optimizer):  # pyright: ignore[reportUntypedBaseClass]
    """Local steps on each process, whose changes are sent during the next ones and applied one round late.

    Use it in the place of the optimizer, also for a scheduler, a `GradScaler` and Accelerate, and call `finish` at the
    end. In a `Trainer`, `CO2Callback` or `LightningCO2Callback` calls it. Until then, a `DistributedDataParallel` over
    the same processes exchanges nothing.

    All processes begin with the first one's values of the optimizer's parameters, frozen ones too. Other parameters and
    buffers stay local. To unfreeze or add parameters, call `finish` and make a new `CO2`.

    A step that a `GradScaler` skips still counts toward the round. Workers may also take different numbers of steps,
    since `finish` answers the rounds of the others. Then call no other collective on `group`, and no `state_dict`,
    before `finish`; or skip a batch by `zero_grad()` and `step()`, which keeps the count.

    A worker may be a group of processes that shard their state: by `fully_shard` on the group's mesh, or by a
    `ZeroRedundancyOptimizer` and a `DistributedDataParallel` on its process group. Each process then keeps its part of
    the outer state, and exchanges it with the processes that hold the same part in the other groups.

    **Arguments:**
    - `optimizer`: any `torch.optim.Optimizer`.
    - `codec`: one of `fallline.distributed`, such as `TopK(density=0.04)`, for each process's part of the parameters.
      What it leaves out stays in the worker's model. By default the models are averaged without compression, as by
      `fallline.distributed.co2(codec=Plain())`.
    - `local_steps`: the steps of a round, by default 10, or 1 with a codec that compresses.
    - `momentum`, `outer_step_size`, `penalty`, `clip`, `lookahead`: as for `fallline.distributed.co2`, whose default
      momentum of 0.7 is 0.5 here. Setting one of them, other than `momentum=0` or `penalty=None`, selects the
      outer step, which takes no codec and trains worse with Adam. Its step size γ is the learning rate of the
      optimizer's first group.
    - `paper`: whether to run the paper's algorithm: the outer step, without a lookahead and without a codec.
    - `group`: the processes of all workers, by default all.

    **Raises:** `InputError` for a number out of range, for a codec together with an outer step, for workers with
    different models or codecs, and without a process group. Under `torchrun` the group is not needed before the first
    step.
    """

    # With this flag a `GradScaler` calls `step` even after an overflow, and leaves `found_inf` and `grad_scale` here.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        optimizer: Optimizer,
        *,
        codec: Codec | None = None,
        local_steps: int | None = None,
        momentum: float | Literal["auto"] = "auto",
        outer_step_size: float = 1.0,
        penalty: str | float | None = "auto",
        clip: float | None = None,
        lookahead: bool = True,
        paper: bool = False,
        group: ProcessGroup | None = None,
    ):
        """Check the options, give all workers the same parameters, and choose how their models are combined.

        The class docstring describes the arguments. A worker is one copy of the model. By default, the workers average
        their models after each round of local steps. The paper instead takes an outer step with momentum.
        """
        torch = import_torch()
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise InputError("optimizer", got=type(optimizer).__name__, expected="a torch.optim.Optimizer")

        # Build the JAX solver `fallline.distributed.co2`, only to check the options and fill in their defaults. The
        # function leaves open `lookahead` and `codec`, since a checkpoint may later supply other values for them.
        def make_method(**form: PyTree) -> CO2Method:
            method = co2(
                local_steps=local_steps,
                momentum=momentum,
                outer_step_size=outer_step_size,
                penalty=penalty,
                clip=clip,
                **form,
            )
            # The default is the authors' momentum. A `state_dict` does not hold it, so it must not follow that of JAX.
            has_default = are_defaults(method.momentum)
            return dataclasses.replace(method, momentum=float(DEFAULT_MOMENTUM)) if has_default else method

        method = make_method(lookahead=lookahead, codec=codec, paper=paper)
        requested_outer_options = list_outer_step_options(
            momentum=momentum, outer_step_size=outer_step_size, penalty=penalty, clip=clip, lookahead=method.lookahead
        )
        chosen_codec = Plain() if codec is None else codec

        def make_rounds(part: ParameterPart, peers: PeerGroup, saved: Mapping[str, PyTree] | None) -> Rounds:
            """Make the kind of rounds that the keys of a saved state tell, or else the one that the options select."""
            if saved is None and requested_outer_options:
                return OuterMomentumRounds(part, peers, method)
            if paper and saved is not None and ("codec" in saved or "start" in saved):
                raise InputError("state", "that of another form of CO2", expected="that of a run with paper=True")
            if saved is None or "codec" in saved:
                return AveragingRounds(part, peers, chosen_codec)
            if type(chosen_codec) is not Plain:
                raise InputError("state", "that of a run without a codec", expected="that of one with this CO2's codec")
            return OuterMomentumRounds(part, peers, make_method(lookahead="start" in saved))

        # `Optimizer.__init__` would make global hooks see each step twice. The inner optimizer runs all hooks instead.
        self._optimizer = optimizer
        for name, hooks in get_hook_tables(optimizer).items():
            setattr(self, name, hooks)

        part = find_parameter_part(optimizer, group)
        self._worker = Worker(part, PeerGroup(part, group), make_rounds, method.local_steps)
        if not _awaits_framework(part, group):
            self._worker.agree()

        from ._co2.ddp_bypass import bypass_ddp  # it needs PyTorch as it loads

        bypass_ddp(self._worker)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self._worker.algorithm_ids

    def __getstate__(self) -> NoReturn:
        raise TypeError("A CO2 belongs to its process group, and cannot be copied or pickled. Save its `state_dict()`.")

    @property
    def optimizer(self) -> Optimizer:
        """The inner optimizer, which takes the local steps."""
        return self._optimizer

    @optimizer.setter
    def optimizer(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    param_groups = _inner_attribute("param_groups")
    state = _inner_attribute("state")
    defaults = _inner_attribute("defaults")

    @property
    def bytes_sent(self) -> int:
        """What this process has sent in its rounds and in `finish`, without the link's own headers."""
        return self._worker.peers.bytes_sent

    @bytes_sent.setter
    def bytes_sent(self, count: int) -> None:
        self._worker.peers.bytes_sent = count

    def add_param_group(self, param_group: dict[str, PyTree]) -> None:
        """Add a group to the inner optimizer. To train it, call `finish` and make a new `CO2`."""
        self.optimizer.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, as the inner optimizer does."""
        self.optimizer.zero_grad(set_to_none)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Take a local step of the wrapped optimizer, and return the closure's loss.

        After every `local_steps` steps a round ends, and the workers exchange their progress.

        **Raises:** `InputError` for a parameter that was unfrozen or added after this `CO2` was made. `RunError` if a
        worker is lost; the model and `state_dict` can then still be saved.
        """
        # An inner optimizer that Accelerate has prepared takes no step while gradients accumulate.
        accumulation = getattr(self.optimizer, "gradient_state", None)
        if accumulation is not None and not accumulation.sync_gradients:
            return None

        self._worker.begin_step()

        # PyTorch's `GradScaler` sets the attributes `found_inf` and `grad_scale`. A step that overflows is skipped.
        loss = None
        has_overflowed = bool(getattr(self, "found_inf", False))
        if not has_overflowed:
            self._unscale_gradients(getattr(self, "grad_scale", None))
            loss = self.optimizer.step(closure)

        self._worker.end_step(learning_rate=float(self.param_groups[0]["lr"]))
        return loss

    def _unscale_gradients(self, scale: Tensor | None) -> None:
        """Divide the gradients by a `GradScaler`'s scale, which is None if the user has had them unscaled before."""
        if scale is None:
            return
        inverse_scale = 1 / float(scale)
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad.detach().mul_(inverse_scale)

    def finish(self) -> None:
        """Complete the exchanges, so that all processes have the same parameters. Training may go on afterward.

        It sends the whole model once more, without compression, unless no worker has taken a step since the last call.

        **Raises:** `RunError` if a worker is lost.
        """
        self._worker.finish()

    def state_dict(self) -> dict[str, PyTree]:
        """Return the state of this process, with the inner optimizer's. It waits for the exchange that is under way.

        One worker may call it alone, also after another one is lost.
        """
        return self._worker.save()

    def load_state_dict(self, state: Mapping[str, PyTree]) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Restore the `state_dict` of any worker, from a run with any number of them, or that of a plain optimizer.

        First construct the `CO2`, and only then load the module's weights. The constructor would overwrite the loaded
        weights with those of the first process. Between the first step and `finish`, all workers must load together.

        At the next step the workers compare what they have. If each has its own checkpoint of the same step, the run
        continues exactly. If they disagree, all take the weights of the worker that has taken the most steps.

        The saved state decides whether the workers average their models or take the paper's outer step with momentum.
        It also decides the option `lookahead`. All runs before release 0.5.0 were saved with the outer step.

        **Raises:** `InputError` for the state of another shard, or of a run with another codec, and with `paper`
        for that of another form.
        """
        self._worker.load(state)


def _awaits_framework(part: ParameterPart, group: ProcessGroup | None) -> bool:
    """Whether a framework has yet to make a launched job's process group, or to move the parameters to their GPU."""
    distributed = import_torch().distributed
    if not distributed.is_initialized():
        return "WORLD_SIZE" in os.environ
    return distributed.get_backend(group) == "nccl" and part.parameters[0].is_cpu
