"""When a run ends: rules are values, and `|` and `&` combine them."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, PyTree

from ..errors import InputError, check_count, check_finite_number, check_nonnegative, check_positive, is_traced
from ..results.calls import Calls, complete_oracle_costs

__all__ = [
    "StoppingRule",
    "below",
    "call_budget",
    "decrease",
    "gradient_norm",
    "residual",
    "time_limit",
]


class RunObservation(NamedTuple):
    """What a stopping rule can use: the metrics (`measures`) of the current point, the oracle calls, and the time.

    `calls` counts all calls so far, and `solver_calls` those of the solver itself, without the loop's evaluations for
    records. `prices` has the problem's cost of one call of each oracle.
    """

    measures: Mapping[str, Any]
    lower_bound: Any
    calls: Calls
    solver_calls: Calls
    prices: Mapping[str, float]
    seconds: Array

    @property
    def value(self) -> Any:
        """The objective, None where the problem does not measure it."""
        return self.measures.get("value")

    @property
    def gradient_norm(self) -> Any:
        """The norm of the gradient, None where the problem does not measure it."""
        return self.measures.get("gradient_norm")


class StoppingRule(eqx.Module):
    """A test on the run so far. Its numbers are leaves: changing a tolerance never recompiles."""

    needs: ClassVar[frozenset[str]] = frozenset()
    # Whether a run that ends by this rule has converged. For a budget or a time limit this is False.
    converges: ClassVar[bool] = True
    # Whether the rule reads only the oracle calls and has no memory, so that it can be checked between records.
    counts_calls: ClassVar[bool] = False

    def init(self) -> PyTree:
        """Return the rule's initial state, which it gets back as `memory` at its first call."""
        return ()

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Bool[Array, ""], PyTree]:
        """Whether the rule is met, and its new memory."""
        raise NotImplementedError

    def alternatives(self) -> tuple[StoppingRule, ...]:
        """The rules of which any one ends the run, in the order in which the user wrote them."""
        return (self,)

    def describe(self) -> str:
        """The rule as in the user's code."""
        numbers = ", ".join(_format_number(leaf) for leaf in jax.tree.leaves(self) if np.ndim(leaf) == 0)
        return f"{type(self).__name__.lower()}({numbers})"

    def __or__(self, other: StoppingRule) -> StoppingRule:
        return _Either((self, _require_rule(other)))

    def __and__(self, other: StoppingRule) -> StoppingRule:
        return _Both((self, _require_rule(other)))


def _require_rule(other: object) -> StoppingRule:
    if not isinstance(other, StoppingRule):
        raise InputError("stop", got=repr(other), expected="a stopping rule on both sides of | and &")
    return other


def _format_number(number: Any) -> str:
    return "…" if is_traced(number) else f"{float(number):g}"


class _Below(StoppingRule):
    measure: str = eqx.field(static=True)
    tolerance: Any

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return frozenset({self.measure})

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return seen.measures[self.measure] <= self.tolerance, memory

    def describe(self) -> str:
        if self.measure == "gradient_norm":
            return f"gradient_norm({_format_number(self.tolerance)})"
        return f"below({self.measure!r}, {_format_number(self.tolerance)})"


def below(measure: str, tolerance: float) -> StoppingRule:
    """Stop when a metric of the problem is at most `tolerance`.

    **Arguments:** `measure` — one of the names in the problem's `measures`: `"value"`, `"infeasibility"`, …;
    `tolerance` — the bound on it.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:** Each step halves x.

    ```pycon
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.sgd, learning_rate=0.25)
    >>> solution = fl.minimize(lambda x: x**2, 8.0, solver, stop=fl.below("value", 2.0))
    >>> print(solution.steps, solution.value)
    3 1.0
    ```
    """
    if not isinstance(measure, str):
        raise InputError("measure", got=repr(measure), expected="the name of a measure of the problem, such as 'value'")
    check_finite_number("tolerance", tolerance)
    return _Below(measure, tolerance)


def gradient_norm(tolerance: float) -> StoppingRule:
    """Stop when ‖∇f(x)‖ ≤ `tolerance` (Euclidean norm over all leaves).

    **Arguments:** `tolerance` — the absolute bound on the norm.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:** Each step halves x.

    ```pycon
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.sgd, learning_rate=0.25)
    >>> solution = fl.minimize(lambda x: x**2, 8.0, solver, stop=fl.gradient_norm(1.5))
    >>> print(solution.steps, solution.x)
    4 0.5
    ```
    """
    check_nonnegative("tolerance", tolerance)
    return _Below("gradient_norm", tolerance)


class _Decrease(StoppingRule):
    needs: ClassVar[frozenset[str]] = frozenset({"value"})
    tolerance: Any
    window: Any

    def init(self) -> PyTree:
        return {"best": np.float32(np.inf), "age": np.int32(0)}

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        # `best` is updated when the value has fallen by the tolerance; `age` counts the checks since then.
        threshold = memory["best"] - self.tolerance * jnp.abs(memory["best"])
        is_first_check = ~jnp.isfinite(memory["best"])
        has_improved = ~(seen.value > threshold) | is_first_check

        best = jnp.where(has_improved, seen.value, memory["best"])
        age = jnp.where(has_improved, 0, memory["age"] + 1)
        return age >= self.window, {"best": best, "age": age}

    def describe(self) -> str:
        return f"decrease({_format_number(self.tolerance)}, window={_format_number(self.window)})"


def decrease(tolerance: float, window: int = 100) -> StoppingRule:
    """Stop when the value has not fallen by the relative `tolerance` for `window` steps.

    Where the value is computed for the records only, `window` counts records.

    **Arguments:** `tolerance` — the minimum decrease, as a fraction of the value; `window` — a number of steps.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:**

    ```pycon
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.sgd, learning_rate=0.25)
    >>> solution = fl.minimize(lambda x: x**2 + 1, 8.0, solver, stop=fl.decrease(0.01, window=5))
    >>> print(solution.steps, solution.status.met)
    12 decrease(0.01, window=5)
    ```
    """
    check_positive("tolerance", tolerance)
    check_count("window", window, 1)
    return _Decrease(tolerance, window)


class _Residual(StoppingRule):
    needs: ClassVar[frozenset[str]] = frozenset({"value", "lower_bound"})
    tolerance: Any

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return seen.value - seen.lower_bound <= self.tolerance, memory

    def describe(self) -> str:
        return f"residual({_format_number(self.tolerance)})"


def residual(tolerance: float) -> StoppingRule:
    """Stop when f(x) is at most `tolerance` above the problem's declared lower bound.

    **Arguments:** `tolerance` — the absolute distance from the bound.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:**

    ```pycon
    >>> import optax
    >>> import fallline as fl
    >>> problem = fl.Objective(lambda x: x**2 + 5, lower_bound=5.0)
    >>> solution = fl.minimize(problem, 8.0, fl.optimizer(optax.sgd, learning_rate=0.25), stop=fl.residual(0.5))
    >>> print(solution.steps, solution.value)
    4 5.25
    ```
    """
    check_nonnegative("tolerance", tolerance)
    return _Residual(tolerance)


class _CallBudget(StoppingRule):
    converges: ClassVar[bool] = False
    counts_calls: ClassVar[bool] = True
    cost: Any
    weights: dict[str, Any]

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return self._spent(seen.calls, seen.prices) >= self.cost, memory

    def _spent(self, calls: Calls, prices: Mapping[str, float]) -> Any:
        return calls.cost({**prices, **self.weights})

    def describe(self) -> str:
        return f"call_budget({_format_number(self.cost)})"


def call_budget(cost: float, **weights: float) -> StoppingRule:
    """Stop when the oracle calls cost at least `cost`, counted in gradients.

    **Arguments:** `cost` — the budget; `weights` — the cost of one call by oracle name; by default a gradient costs 1,
    a value 0.5, an HVP 2 and a minibatch 1. The problem's `prices` hold those of other oracles.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:**

    ```pycon
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.sgd, learning_rate=0.01)
    >>> print(fl.minimize(lambda x: x**2, 8.0, solver, stop=fl.call_budget(50)).calls.as_dict())
    {'gradient': 50}
    ```
    """
    check_positive("cost", cost)
    return _CallBudget(cost, complete_oracle_costs(weights))


class OwnBudget(_CallBudget):
    """A call budget that counts only the method's own calls, not the loop's measurements."""

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return self._spent(seen.solver_calls, seen.prices) >= self.cost, memory


class _TimeLimit(StoppingRule):
    needs: ClassVar[frozenset[str]] = frozenset({"seconds"})
    converges: ClassVar[bool] = False
    seconds: Any

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        return seen.seconds >= self.seconds, memory

    def describe(self) -> str:
        return f"time_limit({_format_number(self.seconds)})"


def time_limit(seconds: float) -> StoppingRule:
    """Stop after this much run time. It is checked a few times a second, and cannot be used inside `jit`.

    **Arguments:** `seconds` — the wall-clock limit.

    **Returns:** a stopping rule for `stop=`; rules combine with `|` and `&`.

    **Example:**

    ```pycon
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> solver = fl.optimizer(optax.adam, learning_rate=0.01)
    >>> solution = fl.minimize(lambda x: jnp.abs(x), 8.0, solver, steps=10**9, stop=fl.time_limit(1))
    >>> print(solution.status.met)
    time_limit(1)
    ```
    """
    check_positive("seconds", seconds)
    return _TimeLimit(seconds)


class _Combination(StoppingRule):
    rules: tuple[StoppingRule, ...]

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return frozenset().union(*(rule.needs for rule in self.rules))

    def init(self) -> PyTree:
        return tuple(rule.init() for rule in self.rules)

    def _apply_rules(self, seen: RunObservation, memory: PyTree) -> tuple[list[Array], PyTree]:
        """Return whether each of the two rules is met, and their new states."""
        results = [rule(seen, state) for rule, state in zip(self.rules, memory, strict=True)]
        return [is_met for is_met, _ in results], tuple(state for _, state in results)


class _Either(_Combination):
    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        are_met, memory = self._apply_rules(seen, memory)
        return are_met[0] | are_met[1], memory

    def alternatives(self) -> tuple[StoppingRule, ...]:
        return tuple(leaf for rule in self.rules for leaf in rule.alternatives())

    def describe(self) -> str:
        return " | ".join(rule.describe() for rule in self.rules)


class _Both(_Combination):
    @property
    def converges(self) -> bool:  # type: ignore[override]
        return all(rule.converges for rule in self.rules)

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        are_met, memory = self._apply_rules(seen, memory)
        return are_met[0] & are_met[1], memory

    def alternatives(self) -> tuple[StoppingRule, ...]:
        # (a | b) & c is split into (a & c) | (b & c), since a & c and b & c may differ in `converges`.
        return tuple(_Both(pair) for pair in itertools.product(*(rule.alternatives() for rule in self.rules)))

    def describe(self) -> str:
        return "(" + " & ".join(rule.describe() for rule in self.rules) + ")"
