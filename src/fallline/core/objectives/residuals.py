"""Least squares: fit a model to data, with measurement uncertainties and robust losses."""

from __future__ import annotations

import copy
import functools
import types
from collections.abc import Callable, Iterator
from typing import Any, Self

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..arrays import trees
from ..arrays.inputs import check_no_nan
from ..errors import InputError, call_or_raise_input_error, check_choice, check_flag, check_positive, is_traced
from ..tracing.program import MIXED_PRECISION_MESSAGE, mixes_precisions, trace_to_program
from ._narrowed_integers import IntegerCheck, IntegerOverflowError
from .fit_data import FitData, as_numeric_array, prepare_fit_data
from .losses import LOSSES, deviance_residuals, loss_derivatives, orthogonal_residuals
from .squares import LeastSquares

__all__ = ["LOSSES", "Residuals"]


class Residuals(LeastSquares):
    """A fit by least squares: ½ Σᵢ c² ρ(rᵢ²/c²) with the residuals rᵢ = (model(x, inputs)ᵢ − targetsᵢ) / sigmaᵢ.

    `minimize` uses the Jacobian of the residuals, and gives the parameters with their standard errors.

    **Arguments:**
    - `model`: `model(parameters, inputs) -> predictions` in the shape of `targets`, written in JAX or, for the default
      solver, in NumPy. Without `inputs` and `targets` it is `model(parameters) -> residuals`.
    - `inputs`: what the model is evaluated at, any pytree. Dates become days since the earliest one. Integers become
      floats, unless the model uses them as indices.
    - `targets`: the measured values, real or complex. Masked ones are left out.
    - `sigma`: the measurement uncertainties of the targets: a number, or an array of their shape; or their covariance
      matrix. Without it all count alike.
    - `absolute_sigma`: whether `sigma` is in the units of the targets. By default only its ratios matter, and the
      scatter of the data around the model determines the standard errors of the parameters (as in SciPy's `curve_fit`).
    - `sigma_x`: the uncertainties of the inputs, for a curve y(x). The residuals are then the distances of the points
      from the curve (orthogonal distance regression).
    - `loss`: how residuals count: "linear" (least squares); "soft_l1", "huber", "cauchy" or "arctan", the robust
      losses, under which outliers count less; or "poisson" for counts, which are then fitted by maximum likelihood.
    - `loss_scale`: c, the size of residuals from which they count less.
    - `nan_policy`: "omit" leaves out the points with a missing value, and `omitted` counts them.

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
    sigma_x: Any
    whitener: Any  # this and the next three: see `FitData`
    observed_indices: Any
    num_omitted: int = eqx.field(static=True)
    is_integer_input: tuple[bool, ...] = eqx.field(static=True)
    is_part: bool = eqx.field(static=True)  # of a global fit, so that it may have fewer points than parameters

    def __init__(
        self,
        model: Callable[..., Any],
        inputs: PyTree = None,
        targets: ArrayLike | None = None,
        sigma: ArrayLike | None = None,
        *,
        absolute_sigma: bool = False,
        sigma_x: ArrayLike | None = None,
        loss: str = "linear",
        loss_scale: float = 1.0,
        nan_policy: str = "raise",
    ):
        """Check the arguments, which the class describes, and store the data as arrays without missing values."""
        if not callable(model):
            raise InputError(
                "model", got=type(model).__name__, expected="a callable model(parameters, inputs) -> predictions"
            )
        if (inputs is None) != (targets is None):
            missing = "inputs" if inputs is None else "targets"
            raise InputError(missing, got=None, expected="data: inputs and targets are given together, or neither")
        check_flag("absolute_sigma", absolute_sigma)
        check_choice("loss", loss, (*LOSSES, "poisson"))
        check_positive("loss_scale", loss_scale)
        check_choice("nan_policy", nan_policy, ("raise", "omit"))
        if absolute_sigma and sigma is None:
            raise InputError("absolute_sigma", got=True, expected="False without sigma")

        # Without data, the model returns the residuals itself.
        if targets is None:
            data = FitData(inputs=None, targets=None, sigma=_scalar_sigma(sigma, sigma_x))
        else:
            data = prepare_fit_data(inputs, targets, sigma, sigma_x, omits_missing=nan_policy == "omit")
        self.inputs = data.inputs
        self.targets = data.targets
        self.sigma = data.sigma
        self.sigma_x = data.sigma_x
        self.whitener = data.whitener  # L⁻¹, if `sigma` was a covariance matrix L Lᵀ
        self.observed_indices = data.observed_indices
        self.num_omitted = data.num_omitted
        self.is_integer_input = data.is_integer_input

        self.model = model
        self.absolute_sigma = absolute_sigma
        self.loss = loss
        self.loss_scale = loss_scale
        self.consts = []
        self.is_part = False  # set for one data set of a global fit
        if loss == "poisson":
            _check_counts(self.targets, sigma)

    def replaced(self, **fields: Any) -> Self:
        """A copy with other fields, which are not checked."""
        other = copy.copy(self)
        vars(other).update(fields)
        return other

    def residuals(self, x: PyTree) -> Float[Array, " m"]:
        """(model − targets) / sigma as one real vector: real parts, then imaginary parts."""
        return trees.flatten(self.misfit(x, jnp))

    def misfit(self, x: PyTree, xp: types.ModuleType) -> PyTree:
        """Return the weighted residuals at the parameters `x`, before they are flattened into one real vector.

        They are (model − targets) / sigma, except with uncertainties `sigma_x` of the inputs, where they are distances
        from the curve, and for Poisson counts, where they are deviances. `xp` is `numpy` or `jax.numpy`.
        """
        if self.targets is None:  # the model returns the residuals itself
            residuals = self.predicted(x, None)
            return residuals if self.sigma is None else jax.tree.map(lambda r: r / self.sigma, residuals)

        if self.sigma_x is not None:
            curve = functools.partial(self.predicted, x)
            residuals = orthogonal_residuals(curve, self.inputs, self.targets, self.sigma_x, self.sigma, xp)
        elif self.loss == "poisson":
            residuals = deviance_residuals(self.predicted(x, self.inputs), self.targets, xp)
        else:
            residuals = self.predicted(x, self.inputs) - self.targets
            if self.sigma is not None:
                residuals = residuals / self.sigma

        if self.observed_indices is not None:
            residuals = residuals.ravel()[self.observed_indices]
        if self.whitener is not None:  # the inverse Cholesky factor of the targets' covariance
            residuals = self.whitener @ residuals.ravel()
        return residuals

    def in_numpy(self) -> Callable[[PyTree], Any]:
        """Return `misfit` as a function of the parameters that computes in NumPy, for a model of NumPy arrays."""
        # The attributes of an Equinox module are slow to read, so the methods run on a plain copy of them.
        fields = jax.tree.map(lambda leaf: np.asarray(leaf) if isinstance(leaf, jax.Array) else leaf, vars(self))
        plain_copy: Any = types.SimpleNamespace(**fields)
        plain_copy.predicted = functools.partial(type(self).predicted, plain_copy)
        return functools.partial(Residuals.misfit, plain_copy, xp=np)

    def predicted(self, x: PyTree, inputs: PyTree) -> Any:
        """The model at these inputs."""
        return self.model(x) if inputs is None else self.model(x, inputs)

    @property
    def is_robust(self) -> bool:
        """Whether the loss is a robust one, so that the objective is not the plain sum of the squared residuals."""
        return self.loss not in ("linear", "poisson")

    def value(self, x: PyTree) -> Float[Array, ""]:
        squares = self.residuals(x) ** 2
        if not self.is_robust:
            return jnp.sum(squares) / 2
        return jnp.sum(LOSSES[self.loss](squares / self.loss_scale**2)) * self.loss_scale**2 / 2

    def weights(self, r: Float[Array, " m"]) -> tuple[Float[Array, " m"], Float[Array, " m"]]:
        """Factors a and b for which a·J and b·r are Jacobian and residuals of a linear least-squares problem.

        Its Gauss-Newton model has the gradient of the robust loss, and its curvature up to the second derivatives of
        the residuals, where that is positive (Triggs et al. 2000).
        """
        if not self.is_robust:
            return jnp.ones_like(r), jnp.ones_like(r)
        z = (r / self.loss_scale) ** 2
        rho_prime, rho_double_prime = loss_derivatives(self.loss, z, jnp)
        a = jnp.sqrt(jnp.maximum(rho_prime + 2 * rho_double_prime * z, jnp.finfo(r.dtype).eps * rho_prime))
        return a, rho_prime / a

    @property
    def lower_bound(self) -> float:
        """A sum of squares is never negative."""
        return 0.0

    @property
    def magnitude(self) -> float:
        """The norm of the targets, weighted in the same way as the residuals. It is 0 without targets."""
        if self.targets is None:
            return 0.0
        weighted_targets = self._weight_targets()
        if self.loss == "poisson":  # A count k has the standard deviation √k, so that Σ (k / √k)² = Σ k.
            return float(np.sqrt(weighted_targets.sum()))
        return float(np.linalg.norm(weighted_targets))

    def _weight_targets(self) -> np.ndarray:
        """Return the flat targets y in units of their errors: y / sigma, or |L⁻¹| |y| for a covariance matrix L Lᵀ.

        The entrywise absolute values prevent cancellation, which would understate the size of the targets.
        """
        sigma = 1 if self.sigma is None else np.asarray(self.sigma)
        scaled_targets = np.ravel(np.asarray(self.targets) / sigma)
        inverse_cholesky = self.whitener
        if inverse_cholesky is None:
            return scaled_targets

        # Missing targets are stored as zeros, but L⁻¹ has no columns for them.
        observed_targets = scaled_targets if self.observed_indices is None else scaled_targets[self.observed_indices]
        return np.abs(inverse_cholesky) @ np.abs(observed_targets)

    @property
    def label(self) -> str:
        return f"Residuals({getattr(self.model, '__name__', type(self.model).__name__)})"

    def variants(self) -> Iterator[Self]:
        """Yield the problem, and then copies whose integer inputs are integers again, for a model that indexes by them.

        The inputs are converted back one array at a time, and at last all together.
        """
        yield self
        leaves, structure = jax.tree.flatten(self.inputs)
        integer_leaves = [i for i, was_integer in enumerate(self.is_integer_input) if was_integer]

        selections = [[i] for i in integer_leaves]
        if len(integer_leaves) > 1:
            selections.append(integer_leaves)
        for selection in selections:
            arrays = [leaf.astype(np.int32) if i in selection else leaf for i, leaf in enumerate(leaves)]
            yield self.replaced(inputs=structure.unflatten(arrays))

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Residuals:
        """The same problem with its model traced, so that a new function of the same program compiles nothing."""
        _check_squares(self.targets, self.sigma)
        errors = []
        for variant in self.variants():
            try:
                return variant._trace_model(x, rebuild)
            except IntegerOverflowError:
                raise
            except InputError as error:
                errors.append(error)
        raise errors[0]

    def _trace_model(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Residuals:
        """Return a copy of the problem whose model is a traced program, after checking the shapes that it returns.

        `rebuild(x)` converts the parameter arrays to the type that the model expects. The arrays that the model
        captures are stored apart from the program, so that equal models share compiled code.
        """

        def predict(x: PyTree, *inputs: PyTree) -> Any:
            return self.model(rebuild(x), *inputs)

        inputs = () if self.inputs is None else (self.inputs,)
        program, captured_arrays = call_or_raise_input_error(
            "model", self.label, lambda: trace_to_program(predict, x, *inputs)
        )

        if mixes_precisions(program, captured_arrays):
            got = f"{self.label}, which {MIXED_PRECISION_MESSAGE}"
            raise InputError("model", got, expected="one that captures a copy of it")
        check_no_nan("model", captured_arrays)
        self.check_predictions(program.output_types, x)
        check = IntegerCheck("model", self.label, lambda x, arguments: predict(x, *arguments), x)
        check(jax.tree.map(_widen_indices, inputs), traced=(program, captured_arrays))

        # Create the traced problem without its constructor, which would check the data again. Copy all fields into it,
        # but with the program as the model.
        traced = object.__new__(_Traced)
        vars(traced).update(vars(self), model=program, consts=captured_arrays)

        # JAX compiles again for each new value of these static fields, so reset them to fixed values.
        vars(traced).update(num_omitted=0, is_integer_input=())
        return traced

    def check_predictions(self, leaves: list[PyTree], x: PyTree) -> None:
        """Raise `InputError` if the model's output does not match the targets, or if the fit is underdetermined.

        `leaves` are the model's output arrays, or their shapes and dtypes, and `x` has the parameters.
        """
        got = f"{self.label} returning {', '.join(map(trees.describe_array, leaves)) or 'nothing'}"
        target_shape = np.shape(self.targets)
        if self.targets is not None and [leaf.shape for leaf in leaves] != [target_shape]:
            raise InputError("model", got, expected=f"the shape of targets, {target_shape}")
        if not leaves or not all(jnp.issubdtype(leaf.dtype, jnp.inexact) for leaf in leaves):
            raise InputError("model", got, expected="real or complex numbers")

        if self.targets is None or self.is_part:  # one part of a global fit may have fewer points than parameters
            return

        # A complex residual counts as two real ones.
        num_residuals = np.size(self.targets if self.observed_indices is None else self.observed_indices)
        if jnp.iscomplexobj(leaves[0]) or jnp.iscomplexobj(self.targets):
            num_residuals *= 2

        num_parameters = trees.flat_size(x)
        if num_residuals < num_parameters:
            got = f"{num_residuals} numbers"
            if self.num_omitted:
                got += f" after omitting {self.num_omitted}"
            raise InputError("targets", got, expected=f"at least as many as the model has parameters, {num_parameters}")


class _Traced(Residuals):
    """`Residuals` whose model is a program of arrays."""

    def predicted(self, x: PyTree, inputs: PyTree) -> Any:
        return self.model(self.consts, x) if inputs is None else self.model(self.consts, x, inputs)

    def kinks(self, x: PyTree) -> list[str]:
        kinks = set(self.model.nonsmooth_operations())  # type: ignore[attr-defined]
        if self.loss == "huber":  # its second derivative jumps
            kinks.add("where")
        return sorted(kinks)

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Residuals:
        return self

    @property
    def label(self) -> str:
        return "Residuals"


def _widen_indices(leaf: PyTree) -> PyTree:
    """Give the integer inputs of a variant NumPy's usual 64 bits again."""
    return leaf.astype(np.int64) if isinstance(leaf, np.ndarray) and leaf.dtype == np.int32 else leaf


def _scalar_sigma(sigma: Any, sigma_x: object) -> Any:
    """Check and return `sigma` for a model that returns its residuals: it must be one positive number, or None."""
    if sigma_x is not None:
        raise InputError("sigma_x", got=trees.describe_array(sigma_x), expected="None without inputs")
    if sigma is None:
        return None
    sigma = as_numeric_array("sigma", sigma, "a positive number")
    if np.ndim(sigma):
        raise InputError("sigma", got=f"shape {np.shape(sigma)}", expected="one number, or one for each target: none")
    check_positive("sigma", sigma)
    return sigma


def _check_counts(targets: Any, sigma: Any) -> None:
    """Check the data of a Poisson fit: the targets must be real and not negative, and have no `sigma`."""
    if sigma is not None:
        raise InputError(
            "sigma",
            got=trees.describe_array(sigma),
            expected="None with loss='poisson': counts have errors of their own",
        )
    if targets is None or np.iscomplexobj(targets) or (not is_traced(targets) and np.min(targets) < 0):
        got = "None" if targets is None else "negative or complex numbers"
        raise InputError("targets", got, expected="numbers of at least 0, for loss='poisson'")


def _check_squares(targets: Any, sigma: Any) -> None:
    """Raise `InputError` if the squares of `targets / sigma` would underflow or overflow in the targets' dtype."""
    if targets is None or is_traced((targets, sigma)):
        return
    weighted_targets = np.asarray(targets) / (1 if sigma is None else sigma)
    largest = np.max(np.abs(weighted_targets))

    # Both limits keep a margin of a factor eps, for residuals that are far smaller or larger than the data.
    limits = np.finfo(targets.dtype)
    underflows = 0 < largest < np.sqrt(limits.tiny / limits.eps)
    overflows = largest > np.sqrt(limits.max * limits.eps)
    if underflows or overflows:
        got = f"numbers up to {largest:.1e}, whose squares {targets.dtype} cannot hold"
        expected = "units in which they are nearer to 1"
        if limits.bits < 64:
            expected += ", or data and a start in float64"
        raise InputError("targets", got=got, expected=expected)
