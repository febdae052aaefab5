"""The interface of a method: pure functions `init` and `step` that call a problem's oracles."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, PyTree

from ..arrays import trees
from ..objectives.problem import Problem
from ..results.calls import Calls, counts_as_int32
from ..running.stopping import StoppingRule, gradient_norm

__all__ = [
    "ONE_GRADIENT_CALL",
    "ONE_MINIBATCH_CALL",
    "Solver",
    "State",
    "evaluate",
    "get_algorithm_ids",
    "init_solver_state",
    "label_solvers",
    "numbers_as_arrays",
]

ONE_GRADIENT_CALL = Calls(gradient=1)
ONE_MINIBATCH_CALL = Calls(minibatch=1)


class State(eqx.Module):
    """What a step passes to the next one. A method's own state is a subclass.

    `x` is the point, and `calls` counts the oracle calls so far. `init` must name every oracle there that a step may
    call, with 0 for those not called yet. The other fields are optional keyword arguments, real scalars except for the
    gradient:
    - `value`, `gradient`, `gradient_norm`: at that `x`. If a state has all measures of its problem, records cost no
      further calls. A subclass may have fields for a problem's other measures, by their names.
    - `batch_value`: the value on a minibatch at the point where the step began; the run has diverged if it is not
      finite.
    - `done`: whether the method's own test ends the run. Solvers with their own test are never marked stalled.
    """

    x: PyTree
    calls: Calls
    _: dataclasses.KW_ONLY
    value: Any = None
    gradient: Any = None
    gradient_norm: Any = None
    batch_value: Any = None
    done: Any = None

    @property
    def has_given_up(self) -> Array | bool:
        """Whether a method that is `done` has given up at a point that it cannot vouch for."""
        return False


def evaluate(problem: Problem, x: PyTree) -> dict[str, Any]:
    """The fields `x`, `value`, `gradient` and `gradient_norm` of a `State`, for the cost of one gradient.

    **Arguments:** `problem` — a `Problem`; `x` — the point.

    **Returns:** a dictionary of these fields, to pass to a state's constructor as keyword arguments.

    **Example:**

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> fields = fl.evaluate(fl.Objective(lambda x: jnp.sum(x**2)), jnp.array([3.0, 4.0]))
    >>> print(fields["value"], fields["gradient"], fields["gradient_norm"])
    25.0 [6. 8.] 10.0
    ```
    """
    value, gradient = problem.value_and_gradient(x)
    value = value.astype(jnp.promote_types(value.dtype, jnp.float32))  # or small decreases would be rounded away
    return {"x": x, "value": value, "gradient": gradient, "gradient_norm": trees.norm(gradient)}


def init_solver_state(solver: Solver, problem: Problem, x: PyTree, key: Array | None) -> Any:
    """Call the solver's `init`, check its state, and convert that to the fixed dtypes that a compiled loop needs.

    **Raises:** `TypeError` naming the method and the field that does not follow the description in `State`.
    """
    state = solver.init(problem, x, key=key)
    _check_state(solver, state)
    return dataclasses.replace(trees.drop_weak_types(state), calls=counts_as_int32(state.calls))


def _check_state(solver: Solver, state: object) -> None:
    """Check that `init` has returned a `State` whose optional fields are scalars of the right type."""
    if not isinstance(state, State):
        raise TypeError(f"{solver.name}.init gave a {type(state).__name__}, where the loop needs a State")

    for name in ("value", "gradient_norm", "batch_value", "done"):
        field = getattr(state, name)
        if field is None:
            continue
        dtype = jnp.bool_ if name == "done" else jnp.floating
        if jnp.shape(field) != () or not jnp.issubdtype(jnp.result_type(field), dtype):
            expected = "a boolean" if name == "done" else "a real scalar"
            got = f"{name} = {trees.describe_array(field)}"
            raise TypeError(f"{solver.name}.init gave {got}, where the loop needs {expected}")


class Solver(eqx.Module):
    """A method. Numbers among its fields are arguments of the compiled code: changing one never recompiles.

    `needs` names the oracles that it calls; `random` says whether it draws random numbers; `takes_few_steps` says that
    runs with at most `small_point` unknowns are so short that compiling takes longer than computing. `is_private`
    says that it promises differential privacy, so that its default key must be secret.
    """

    is_private: ClassVar[bool] = False
    needs: ClassVar[frozenset[str]] = frozenset({"gradient"})
    random: ClassVar[bool] = False
    takes_few_steps: ClassVar[bool] = False
    small_point: ClassVar[int] = 16

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> Any:
        """The state at the initial point `x`."""
        raise NotImplementedError

    def step(self, problem: Problem, state: Any, *, key: Array | None) -> Any:
        """One step. `key` is new for each step; None where neither solver nor problem is random."""
        raise NotImplementedError

    def check(self, problem: Problem, x: PyTree) -> None:
        """Raise `InputError`, before a run is compiled, where the method cannot work for this problem or `x`."""

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Return the method that `minimize` runs, with the defaults that are measured on the host (`parts.tuning`)."""
        return self

    def is_mostly_products(self, problem: Problem, x: PyTree) -> bool:
        """Whether a step is little more than a model's matrix products, so that less compiling makes it no slower."""
        return False

    def cause(self, problem: Problem, state: Any, *, key: Array | None) -> str:
        """Why the run diverged in the step after `state`, for the message; empty if the method cannot tell.

        `key` is that of the step.
        """
        return ""

    def may_pause(self, state: Any) -> bool:
        """Whether the method may keep a point for some steps and move later, for example during a burn-in."""
        return False

    def is_paused(self, problem: Problem, state: Any, *, key: Array | None) -> Any:
        """Whether the next step keeps the point although the gradient is not zero. Called where a run seems stalled."""
        return False

    def stopping(self) -> StoppingRule | None:
        """The stopping rule for `stop="auto"`."""
        return gradient_norm(1e-6)

    @property
    def name(self) -> str:
        """The name of this solver in records and messages."""
        return type(self).__name__

    def _algorithm_ids(self) -> tuple[str, ...]:
        """Return what a result names as its `algorithm`: ids or names of solvers, as in `results/_references.py`."""
        return (self.name,)


def get_algorithm_ids(solver: Solver) -> tuple[str, ...]:
    """Return the ids for a solver's `Status`. The method is private, so that it takes no name from users' solvers."""
    return solver._algorithm_ids()  # pyright: ignore[reportPrivateUsage]


def numbers_as_arrays(module: PyTree, dtype: DTypeLike) -> PyTree:
    """Convert the numbers in a solver, or in a run's settings, to arrays. Floats get `dtype`, but at least float32."""

    def to_array(leaf: PyTree) -> PyTree:
        if isinstance(leaf, bool):
            return np.asarray(leaf, np.bool_)
        if isinstance(leaf, int):
            return np.asarray(leaf, np.int32)
        if trees.is_floating(leaf):
            float_dtype = jnp.promote_types(dtype, jnp.float32)
            return leaf.astype(float_dtype) if hasattr(leaf, "astype") else np.asarray(leaf, float_dtype)
        return leaf

    return jax.tree.map(to_array, module)


def label_solvers(solvers: Sequence[Solver]) -> tuple[str, ...]:
    """Label each solver by the settings in which the solvers differ, such as "learning_rate 0.01".

    Solvers with different fields are labeled by their index.
    """
    paths_by_solver = [[path for path, _ in jax.tree.leaves_with_path(solver)] for solver in solvers]
    if any(paths != paths_by_solver[0] for paths in paths_by_solver):
        return tuple(str(i) for i in range(len(solvers)))

    leaves_by_solver = [jax.tree.leaves(solver) for solver in solvers]
    phrases_by_solver: list[list[str]] = [[] for _ in solvers]
    for index, path in enumerate(paths_by_solver[0]):
        values = [leaves[index] for leaves in leaves_by_solver]
        if all(np.array_equal(value, values[0]) for value in values):
            continue

        _, _, field_name = jax.tree_util.keystr(path, simple=True, separator=".").rpartition(".")
        for phrases, value in zip(phrases_by_solver, values, strict=True):
            text = f"{float(value):g}" if np.ndim(value) == 0 else "…"
            phrases.append(f"{field_name} {text}")
    return tuple(", ".join(phrases) for phrases in phrases_by_solver)
