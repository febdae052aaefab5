"""Least squares: fit a model to data, with errors of the data and losses that forgive outliers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from . import trees
from .errors import InputError, check_choice, check_flag, check_positive, guard, is_traced
from .inputs import as_floats, as_unrounded_arrays, check_no_nan
from .squares import LeastSquares
from .tracing.program import trace

__all__ = ["LOSSES", "Residuals"]

LOSSES: Mapping[str, Callable[[Array], Array]] = {
    "linear": lambda z: z,
    "soft_l1": lambda z: 2 * (jnp.sqrt(1 + z) - 1),
    "huber": lambda z: jnp.where(z <= 1, z, 2 * jnp.sqrt(jnp.maximum(z, 1)) - 1),
    "cauchy": jnp.log1p,
    "arctan": jnp.arctan,
}
"""ρ(z) of a squared residual z, named as in SciPy's `least_squares`."""


class Residuals(LeastSquares):
    """A fit by least squares: ½ Σᵢ c² ρ(rᵢ²/c²) with the residuals rᵢ = (model(x, inputs)ᵢ − targetsᵢ) / sigmaᵢ.

    `minimize` uses the Jacobian of the residuals, and gives the parameters with their standard errors.

    **Arguments:**
    - `model`: `model(parameters, inputs) -> predictions` in the shape of `targets`. Without `inputs` and `targets` it
      is `model(parameters) -> residuals`.
    - `inputs`: what the model is evaluated at, any pytree; `targets`: the measured values, real or complex.
    - `sigma`: the standard errors of the targets: a number, or an array of their shape. Without it all count alike.
    - `absolute_sigma`: whether `sigma` is in the units of the targets. By default only its ratios matter, and the
      scatter of the data around the model determines the standard errors of the parameters (as in SciPy's `curve_fit`).
    - `loss`: how residuals count: "linear" (least squares), or "soft_l1", "huber", "cauchy", "arctan", under which
      outliers count less; `loss_scale`: c, the size of residuals from which they do.

    **Raises:** `InputError` where data are missing (NaN), do not match, or a `sigma` is not positive.
    """

    model: Callable[..., Any] = eqx.field(static=True)
    inputs: PyTree
    targets: Any
    sigma: Any
    absolute_sigma: bool = eqx.field(static=True)
    loss: str = eqx.field(static=True)
    loss_scale: Any
    consts: list[Any]  # what a traced model has captured

    def __init__(
        self,
        model: Callable[..., Any],
        inputs: PyTree = None,
        targets: Any = None,
        sigma: Any = None,
        *,
        absolute_sigma: bool = False,
        loss: str = "linear",
        loss_scale: float = 1.0,
    ):
        if not callable(model):
            raise InputError("model", type(model).__name__, "a callable model(parameters, inputs) -> predictions")
        if (inputs is None) != (targets is None):
            missing = "inputs" if inputs is None else "targets"
            raise InputError(missing, None, "data: inputs and targets are given together, or neither")
        check_flag("absolute_sigma", absolute_sigma)
        check_choice("loss", loss, LOSSES)
        check_positive("loss_scale", loss_scale)
        if targets is not None:
            targets = _data("targets", targets, "an array of numbers", is_complex=True)
            inputs = as_unrounded_arrays(inputs)
            inputs = jax.tree.map(lambda a: _data("inputs", a, "arrays of numbers", is_complex=True), inputs)
        if sigma is not None:
            sigma = _data("sigma", sigma, "a positive number, or one for each target")
            if np.ndim(sigma) and (targets is None or np.shape(sigma) != np.shape(targets)):
                shape = "none" if targets is None else f"shape {np.shape(targets)}"
                raise InputError("sigma", f"shape {np.shape(sigma)}", f"one number, or one for each target: {shape}")
            if not is_traced(sigma) and not np.all(np.asarray(sigma) > 0):
                raise InputError("sigma", f"a smallest entry of {np.min(np.asarray(sigma)):g}", "positive numbers")
        elif absolute_sigma:
            raise InputError("absolute_sigma", True, "False without sigma")
        _check_squares(targets, sigma)
        self.model, self.inputs, self.targets, self.sigma = model, inputs, targets, sigma
        self.absolute_sigma, self.loss, self.loss_scale, self.consts = absolute_sigma, loss, loss_scale, []

    def residuals(self, x: PyTree) -> Float[Array, " m"]:
        """(model − targets) / sigma as one real vector: real parts, then imaginary parts."""
        found = self._predicted(x)
        if self.targets is not None:
            found = found - self.targets
        return trees.flatten(found if self.sigma is None else jax.tree.map(lambda r: r / self.sigma, found))

    def _predicted(self, x: PyTree) -> Any:
        return self.model(x) if self.inputs is None else self.model(x, self.inputs)

    def value(self, x: PyTree) -> Float[Array, ""]:
        squares = self.residuals(x) ** 2
        if self.loss == "linear":
            return jnp.sum(squares) / 2
        return jnp.sum(LOSSES[self.loss](squares / self.loss_scale**2)) * self.loss_scale**2 / 2

    def weights(self, r: Float[Array, " m"]) -> tuple[Float[Array, " m"], Float[Array, " m"]]:
        """Factors a and b for which a·J and b·r are Jacobian and residuals of a linear least-squares problem.

        Its Gauss-Newton model has the gradient of the robust loss, and its curvature up to the second derivatives of
        the residuals, where that is positive (Triggs et al. 2000).
        """
        if self.loss == "linear":
            return jnp.ones_like(r), jnp.ones_like(r)
        z = (r / self.loss_scale) ** 2
        first = jax.vmap(jax.grad(LOSSES[self.loss]))(z)
        second = jax.vmap(jax.grad(jax.grad(LOSSES[self.loss])))(z)
        a = jnp.sqrt(jnp.maximum(first + 2 * second * z, jnp.finfo(r.dtype).eps * first))
        return a, first / a

    @property
    def lower_bound(self) -> float:
        """A sum of squares is never negative."""
        return 0.0

    @property
    def label(self) -> str:
        return f"Residuals({getattr(self.model, '__name__', type(self.model).__name__)})"

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Residuals:
        """The same problem with its model traced, so that a new function of the same program compiles nothing."""

        def flat(x: PyTree, *inputs: PyTree) -> Any:
            return self.model(rebuild(x), *inputs)

        given = () if self.inputs is None else (self.inputs,)
        program, consts = guard("model", self.label, lambda: trace(flat, x, *given, owner=self.model, static=rebuild))
        check_no_nan("model", consts)
        traced = _Traced(self, program, consts)
        self._check(jax.eval_shape(lambda consts, x: program(consts, x, *given), consts, x), x)
        return traced

    def _check(self, predicted: Any, x: PyTree) -> None:
        leaves = jax.tree.leaves(predicted)
        got = ", ".join(trees.describe(a) for a in leaves) or "nothing"
        if self.targets is not None and (len(leaves) != 1 or leaves[0].shape != np.shape(self.targets)):
            raise InputError(
                "model", f"{self.label} returning {got}", f"the shape of targets, {np.shape(self.targets)}"
            )
        if not leaves or not all(jnp.issubdtype(a.dtype, jnp.inexact) for a in leaves):
            raise InputError("model", f"{self.label} returning {got}", "real or complex numbers")
        count, free = sum(a.size * (2 if jnp.iscomplexobj(a) else 1) for a in leaves), trees.flat_size(x)
        if self.targets is not None and count < free:
            raise InputError("targets", f"{count} numbers", f"at least as many as the model has parameters, {free}")


class _Traced(Residuals):
    """`Residuals` whose model is a program of arrays."""

    def __init__(self, problem: Residuals, program: Any, consts: list[Any]):
        self.model, self.consts = program, consts
        self.inputs, self.targets, self.sigma = problem.inputs, problem.targets, problem.sigma
        self.absolute_sigma, self.loss, self.loss_scale = problem.absolute_sigma, problem.loss, problem.loss_scale

    def _predicted(self, x: PyTree) -> Any:
        return self.model(self.consts, x) if self.inputs is None else self.model(self.consts, x, self.inputs)

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Residuals:
        return self

    @property
    def label(self) -> str:
        return "Residuals"


def _check_squares(targets: Any, sigma: Any) -> None:
    """Refuse data whose squares are 0 or infinite in the precision of the run."""
    if targets is None or is_traced((targets, sigma)):
        return
    size, limits = np.max(np.abs(np.asarray(targets) / (1 if sigma is None else sigma))), np.finfo(targets.dtype)
    if 0 < size < np.sqrt(limits.tiny / limits.eps) or size > np.sqrt(limits.max * limits.eps):
        expected = "units in which they are nearer to 1, or 64 bits (jax.config.update('jax_enable_x64', True))"
        raise InputError("targets", f"numbers up to {size:.1e}, whose squares {targets.dtype} cannot hold", expected)


def _data(name: str, value: Any, expected: str, *, is_complex: bool = False) -> Any:
    return as_floats(name, value, expected, complex=is_complex)
