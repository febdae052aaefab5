"""`train`: one call from the clients' arrays to a model that is tested on rows of each client."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Float, PyTree

from ..core import inputs, loop, trees
from ..core.calls import Calls
from ..core.errors import InputError, check_count, check_fraction, guard, warn
from ..core.options import LoopOptions, check_options
from ..core.result import Quality, Result
from ..core.setup import check_key
from ..core.solver import Solver, with_array_numbers
from ..core.status import Ending, Status
from ..distributed.federation import Answer, Federation, Method
from ..distributed.network_lasso import NetworkLasso
from ..distributed.node_problems import LinearLoss
from ..distributed.replicas import ReplicaState
from ..distributed.slopes import with_mean_inputs
from ..parts.column_causes import Causes, causes_in
from ..parts.released_runs import first_format
from .assessment import shortfalls
from .clients import Clients, as_clients, hold_out, is_finite, length, shares, take
from .conditioning import conditioned, sample_of
from .local import fed_avg
from .variables import Variables

__all__ = ["Trained", "default_weights", "train"]

_FAILED = (Ending.DIVERGED, Ending.POOR_FIT)


@dataclasses.dataclass(frozen=True, repr=False)
class Trained(Result):
    """The result of `train`.

    **Fields:**
    - `x`: the model, in the form of `x0`. If `is_personal`, each client has its own, and the arrays have a leading axis
      of clients; `model(i)` gives one. `common`: the model for somebody who did not take part.
    - `losses`: the mean loss of each client on its held-out rows, shape `(clients,)`; NaN for a client without any.
      `losses_before`: the same for `x0`. If nothing was held out (`is_tested` is False), both are on the training rows.
    - `left_out`: for each client that ever sent NaN or nothing, how often.
    - `status`, `history`, `calls`, `state`: as in a `Solution`. A step is a round, and the history has training losses.
    - `remarks`: what else the method has to say.
    - `success`: whether the final model can be used, at the step limit too. `shortfalls` says why not, and `warnings`
      has these sentences and other doubts. `quality` has `mean_loss` beside `baseline`, which is that of the same model
      on the mean of the inputs, a constant prediction; or that of `x0`, for data without inputs and targets.
    - `variables`: the change of variables that was measured. `state.x` and `state.models` are the model's; what the
      method remembers beside them is in the variables z of its steps, and `variables(z)` is the model's arrays.
    """

    x: PyTree
    common: PyTree
    is_personal: bool
    losses: Float[np.ndarray, " clients"]
    losses_before: Float[np.ndarray, " clients"]
    is_tested: bool
    left_out: dict[int, int]
    status: Status
    history: dict[str, Any]
    calls: Calls
    state: Any
    remarks: tuple[str, ...]
    shortfalls: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()
    baseline: float | None = None
    variables: Variables = dataclasses.field(default_factory=Variables)

    @property
    def success(self) -> bool:
        return self.status.ending not in _FAILED and not self.shortfalls

    @property
    def warnings(self) -> tuple[str, ...]:
        """The `shortfalls`, and other reasons to doubt the model."""
        left_out = (f"left out for sending NaN or nothing: {_named(self.left_out)}",) if self.left_out else ()
        return (*self.shortfalls, *self.doubts, *left_out)

    @property
    def quality(self) -> Quality:
        """`mean_loss` beside that of a trivial answer."""
        name = f"{'held-out' if self.is_tested else 'training'} loss"
        if self.baseline is None:
            return Quality(name, self.mean_loss, _mean(self.losses_before), "the start")
        return Quality(name, self.mean_loss, self.baseline, "a constant prediction")

    @property
    def mean_loss(self) -> float:
        """The mean of `losses`; each client counts once."""
        return _mean(self.losses)

    @property
    def worst_loss(self) -> float:
        """The largest of `losses`."""
        return float(np.fmax.reduce(self.losses))

    def model(self, client: int) -> PyTree:
        """The model that a client uses.

        **Raises:** `InputError` for a number that is no client's.
        """
        check_count("client", client, 0)
        if client >= len(self.losses):
            raise InputError("client", client, f"a number below {len(self.losses)}")
        x, rebuild = inputs.split(self.x)
        return rebuild(take(x, int(client))) if self.is_personal else self.x

    def __str__(self) -> str:
        worst, before = np.argmax(np.nan_to_num(self.losses, nan=-np.inf)), _mean(self.losses_before)
        lines = [
            f"{self.status.solver} on {len(self.losses)} clients: {self.status}",
            f"{'held-out' if self.is_tested else 'training'} loss{' of their own models' if self.is_personal else ''}: "
            f"mean {self.mean_loss:.4g} (at the start {before:.4g}), worst {self.worst_loss:.4g} (client {worst})",
        ]
        if not self.mean_loss < before:
            lines.append("no better than the start: the step size may be too large, or the data may not predict")
        if len(unjudged := np.flatnonzero(np.isnan(self.losses))):
            some = ", ".join(f"client {i}" for i in unjudged[:8]) + ", …" * (len(unjudged) > 8)
            lines.append(f"not in these figures, for a loss of NaN or no rows to test on: {some}")
        if self.left_out:
            lines.append(f"left out for sending NaN or nothing: {_named(self.left_out)}")
        lines += [*self.remarks, f"calls: {self.calls}"]
        if hasattr(self.state, "bytes_up") and hasattr(self.state, "bytes_down"):
            up, down = float(self.state.bytes_up) / 1e6, float(self.state.bytes_down) / 1e6
            lines.append(f"an average client sent {up:.3g} MB and received {down:.3g} MB")
        return self.summary(*lines)

    def __repr__(self) -> str:
        return f"<Trained: {'; '.join(str(self).splitlines())}>"


def _mean(losses: np.ndarray) -> float:
    return np.nan if np.isnan(losses).all() else float(np.nanmean(losses))


def _named(left_out: dict[int, int]) -> str:
    some = [f"client {i} ({n} time{'s' * (n != 1)})" for i, n in list(left_out.items())[:8]]
    return ", ".join(some) + (f" and {len(left_out) - 8} more" if len(left_out) > 8 else "")


def train(
    loss: Callable[..., Any],
    x0: PyTree,
    clients: Sequence[PyTree],
    method: Solver | None = None,
    *,
    rounds: int = 100,
    batch_size: int | None = 32,
    held_out: float | Sequence[PyTree] = 0.2,
    weights: Any = None,
    key: Any = 0,
    **options: Unpack[LoopOptions],
) -> Trained:
    """Train a model on data that stay with their owners, simulated on one device.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`.
    - `x0`: any pytree of floating arrays, or an Equinox or Flax NNX model.
    - `clients`: a list with one pytree of arrays for each client, such as `(X, y)`, of any lengths.
    - `method`: one of `fallline.federated` or `fallline.distributed`; by default `fed_avg()`. If it is given no step
      size, the columns may have any units: a change of variables and the step size are measured from the clients' data
      (`fallline.federated.conditioning`), except for a private method. Numbers that you give are used as they are.
    - `rounds`: the step limit.
    - `batch_size`: the examples that a client draws for a gradient, with replacement; None for all of them.
    - `held_out`: the share of each client's rows that is kept for testing, the same rows for every key; or a list like
      `clients` with rows for testing.
    - `weights`: as for `Clients`. By default `"size"`, or `"equal"` for methods that know no weights.
    - `key`: of `jax.random`, or a seed.
    - `options`: `stop`, `record`, `every` (10 by default), `callback`, `checkpoint`, `progress`, as for `minimize`.

    **Returns:** a `Trained`; print it. A server leaves out a client whose data or replies are not finite, and a warning
    names it. Without a server such data are refused, and such a reply ends the run as diverged.

    **Raises:** `InputError` before anything is compiled, for example for a client without examples.
    """
    method = fed_avg() if method is None else method
    if not isinstance(method, Solver):
        raise InputError("method", trees.describe(method), "a method such as fed_avg() or fed_speed()")
    check_count("rounds", rounds, 1)
    check_options(options)
    key, (x, rebuild) = check_key(key, "train"), inputs.split(x0)
    training, testing = _divided(clients, held_out)
    is_sound = np.array([is_finite(own) for own in zip(training, testing, strict=True)])
    weights = shares(default_weights(method, weights), np.array([length(own) for own in training]))
    if not (isinstance(method, Federation) and weights[is_sound].any()):
        inputs.check_finite("clients", as_clients(clients))
        inputs.check_finite("held_out", testing)
    cleaned = [own if ok else jax.tree.map(np.zeros_like, own) for own, ok in zip(training, is_sound, strict=True)]
    problem: Any = Clients(loss, cleaned, batch_size, weights * is_sound).of_arrays(x, rebuild)
    guard("loss", problem.label, lambda: jax.eval_shape(problem.losses, x, cleaned[0]))
    if isinstance(loss, LinearLoss):
        loss.check_classes(problem.rows)

    sample = sample_of(problem, trees.real_dtype(x))
    suited = conditioned(problem, x, method, sample, keep_variables=bool(first_format(options.get("checkpoint"))))
    posed, start, solver, variables = suited[:4]
    if callable(callback := options.get("callback")):  # `minimize` knows only the arrays that it steps in

        def show(seen: Any) -> Any:
            return callback(dataclasses.replace(seen, point=lambda: rebuild(variables(seen.point()))))

        options["callback"] = show
    if isinstance(solver, Method):
        posed, start, solver = solver.prepared(posed, start, rounds)
    options.setdefault("every", 10)
    run = loop.run(posed, start, solver, steps=rounds, key=key, **options)
    answer = Answer(run.state.x, None, run.state)
    if isinstance(solver, Method):
        solver = with_array_numbers(solver, trees.real_dtype(x))
        answer = solver.answer(posed, run.state, jax.random.fold_in(key, int(run.steps) + 1))

    is_tested, is_personal = any(map(length, testing)), answer.personal is not None
    rows, status = testing if is_tested else training, run.status
    if answer.failure:
        status = dataclasses.replace(status, code=np.int32(Ending.POOR_FIT), cause=answer.failure)
    if isinstance(solver, NetworkLasso):  # it has its own test, of its own objective
        lacks = () if status.converged else (f"the network lasso did not converge: {status}",)
    else:
        lacks = shortfalls(suited, answer.personal if is_personal else answer.common, sample, is_personal=is_personal)
    is_cured = (
        variables.are_changed or getattr(method, "measured", "") == "variables" or isinstance(solver, NetworkLasso)
    )
    doubts = _doubts(
        causes_in(clients, as_clients, trees.real_dtype(x)),
        is_cured,
        has_failed=bool(lacks) or status.ending in _FAILED,
    )
    answer = _restored(answer, variables)
    before, after, constant = _judged(loss, rebuild, rows, is_sound, x, answer)
    missed = np.asarray(answer.state.missed) if isinstance(solver, Federation) else np.zeros(len(rows), int)
    left_out = {int(i): int(missed[i]) for i in np.flatnonzero(((missed > 0) | ~is_sound) & (weights > 0))}
    if left_out:
        warn(f"left out for sending NaN or nothing: {_named(left_out)}")
    return Trained(
        x=rebuild(answer.personal if is_personal else answer.common),
        common=rebuild(answer.common),
        is_personal=is_personal,
        losses=after,
        losses_before=before,
        is_tested=is_tested,
        left_out=left_out,
        status=status,
        history=run.history,
        calls=suited.calls + run.calls + jax.tree.map(np.subtract, answer.state.calls, run.state.calls),
        state=answer.state,
        remarks=(*answer.remarks, *suited.remarks),
        shortfalls=lacks,
        doubts=(*answer.warnings, *doubts),
        baseline=None if np.isnan(constant).all() else _mean(constant),
        variables=variables,
    )


def _doubts(causes: Causes, is_cured: bool, *, has_failed: bool) -> tuple[str, ...]:
    """What in the data speaks against the result. It is a warning of Python's too if the training failed."""
    advice = "standardize the columns, or leave the step size and other lengths to a method that measures them"
    doubts = (*causes.lasting, *(f"{cause}: {advice}" for cause in causes.of_units if not is_cured))
    for doubt in doubts * has_failed:
        warn(f"clients: {doubt}")
    return doubts


def _restored(answer: Answer, variables: Variables) -> Answer:
    """The answer in the model's own variables."""
    if not variables.are_changed:
        return answer
    state, personal = answer.state, None if answer.personal is None else jax.vmap(variables)(answer.personal)
    if isinstance(state, ReplicaState):
        state = dataclasses.replace(state, replicas=jax.vmap(lambda z: trees.flatten(variables(z)))(state.models))
    state = dataclasses.replace(state, x=variables(state.x))
    return answer._replace(common=variables(answer.common), personal=personal, state=state)


def default_weights(method: Solver, weights: Any) -> Any:
    """The argument `weights` of `train` as `Clients` takes it.

    **Raises:** `InputError` for weights that the method would ignore.
    """
    if "workers" not in method.needs or (isinstance(method, Method) and method.weighs):
        return "size" if weights is None else weights
    if weights is not None and not (isinstance(weights, str) and weights == "equal"):
        raise InputError("weights", repr(weights), f'"equal": {method.name} gives all clients the same weight')
    return "equal"


def _divided(given: Sequence[PyTree], held_out: Any) -> tuple[list[PyTree], list[PyTree]]:
    """The rows of each client for training and for testing."""
    clients = as_clients(given)
    if isinstance(held_out, list | tuple):
        testing = as_clients(held_out, "held_out", like=given[0])
        if len(testing) != len(clients):
            raise InputError("held_out", f"rows of {len(testing)} clients", f"a share, or rows of all {len(clients)}")
        return clients, testing
    check_fraction("held_out", held_out)
    pairs = [hold_out(own, held_out, i) for i, own in enumerate(clients)]
    return [pair[0] for pair in pairs], [pair[1] for pair in pairs]


def _judged(loss: Any, rebuild: Any, rows: list[PyTree], is_sound: Any, x0: PyTree, answer: Answer) -> np.ndarray:
    """The clients' losses on these rows before, after, and after with the mean of the inputs; shape `(3, clients)`."""
    found = np.full((3, len(rows)), np.nan)
    if len(some := np.flatnonzero(is_sound & [length(own) > 0 for own in rows])):
        problem: Any = Clients(loss, [rows[i] for i in some]).of_arrays(x0, rebuild)
        found[:2, some] = _losses(problem, x0, answer.common, answer.personal, some)
        if (blind := with_mean_inputs(problem.rows)) is not None:
            problem = eqx.tree_at(lambda p: p.rows, problem, jax.device_put(blind))
            found[2, some] = _losses(problem, x0, answer.common, answer.personal, some)[1]
    return found


@eqx.filter_jit
def _losses(problem: Any, x0: PyTree, common: PyTree, personal: PyTree, some: Any) -> jax.Array:
    before = problem.values(x0)
    after = problem.values(common) if personal is None else problem.personal_values(take(personal, some))
    # NaN stands for a client that cannot be judged. One that the training has made NaN is the worst.
    return jnp.stack([before, jnp.where(jnp.isnan(after) & ~jnp.isnan(before), jnp.inf, after)])
