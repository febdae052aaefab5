"""Dynamical stability: at which minima can SGD stay, for a given step size and batch size?

Squared loss L(θ) = (1/2n) Σᵢ (f(zᵢ; θ) − yᵢ)² at an interpolating minimum, gᵢ = ∇f(zᵢ; θ), H = (1/n) Σᵢ gᵢ gᵢᵀ,
which is the Hessian there. Linearized SGD on batches of B moves a deviation d ↦ d − (η/B) Σ_{i in batch} gᵢ (gᵢᵀd).
Its second moment S = E d dᵀ moves by the self-adjoint map

    T(S) = S − η (HS + SH) + η² N(S),   N(S) = (1 − c) HSH + (c/n) Σᵢ (gᵢᵀS gᵢ) gᵢ gᵢᵀ

with c = 1/B with replacement, (n − B) / (B(n − 1)) without. The minimum is linearly stable where ρ(T) ≤ 1. Then

    λ_max(H) ≤ 2/η,    η [(1 − c) ‖H‖²_F + (c/n) Σᵢ ‖gᵢ‖⁴] ≤ 2 tr H   (S = I),    hence  tr H ≤ 2/(cη)

T keeps the cone of positive semidefinite matrices, so that ρ(T) ≤ 1 exactly where ηN ⪯ M, M(S) = HS + SH: the largest
stable step is 1/λ_max(M^{-1/2} N M^{-1/2}), an eigenvalue problem of matrices as large as the rank of H.

| paper        | here                            |
|--------------|---------------------------------|
| η, B         | `step_size`, `batch_size`       |
| Tr H, ‖H‖_F  | `trace`, `frobenius`            |
| λ_max(H)     | `largest`                       |
| μ            | `alignment`                     |

Source: L. Wu and W. J. Su, *The Implicit Regularization of Dynamical Stability in Stochastic Gradient Descent*, ICML
2023 (arXiv 2305.17490), the necessary conditions of linear stability. The proofs of the conditions above are our own
(⟨S, T(S)⟩ at S = I, and Jensen). The form with the noise's alignment, ‖H‖_F ≤ √(B/μ)/η, is from memory, and so is
the alignment's definition.

Guarantee: if SGD can stay at a minimum, all conditions are met. So with a larger step or a smaller batch it can stay
only at flatter minima. For gradient descent only λ_max matters. The conditions are necessary; only the one on the
largest stable step is also sufficient.

Departures: the largest stable step is computed as an eigenvalue instead of by bisection on ρ(T).

Use it during or after the training of a network with one output and squared loss that reaches (nearly) zero residuals.
The conditions do not apply to cross-entropy, which has no interpolating minimum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree, Scalar

from ..core.arrays import trees
from ..core.arrays.inputs import as_arrays, as_floats, refuse_torch_modules
from ..core.compilation.compiling import jit_run_once
from ..core.errors import (
    InputError,
    call_or_raise_input_error,
    check_count,
    check_flag,
    check_positive,
    is_traced,
    warn_user,
)
from ..core.models.entry import on_parameters, takes_modules
from ..core.models.tensors import without_tensors
from ..core.objectives._narrowed_integers import IntegerCheck
from ..core.results._outcome import Outcome
from ..core.running.setup import as_random_key
from ..core.tracing.example_gradients import example_gradients
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts.curvature import Estimate, hutchinson, lanczos_quadrature, per_example_squared_norms

__all__ = ["Condition", "Stability", "dynamical_stability", "largest_stable_step", "propagate_second_moment"]

_MAX_DENSE_ENTRIES = 2**24  # of the matrix of per-example gradients (64 MB), up to which everything is exact
_MAX_RANK = 256  # of H, up to which the largest stable step is computed; each Lanczos vector has its square in entries
_GRADIENT_BATCH_SIZE = 64  # examples whose gradients are in memory at once
_MAX_RELATIVE_RESIDUAL = 1e-3  # mean square, over that of the targets, up to which a point interpolates
_DEFAULT_PROBES = 32
_DEFAULT_LANCZOS_STEPS = 20

Predict = Callable[[PyTree, PyTree], Array]


class Condition(NamedTuple):
    """One necessary condition: `value` ≤ `limit`, as scalars.

    `error` is the standard error of value − limit, 0 if it is exact.
    """

    value: Float[Array, ""]
    limit: Float[Array, ""]
    error: Float[Array, ""]

    @property
    def violated(self) -> bool | None:
        """Whether the value exceeds the limit. It is None if they differ by at most two standard errors, or are NaN."""
        excess = float(self.value - self.limit)
        if np.isnan(excess) or abs(excess) <= 2 * float(self.error):
            return None
        return excess > 0


class Stability(eqx.Module, Outcome):
    """Properties of the Hessian H at a point, and the conditions of stability for a step size and a batch size.

    **Fields**, each a real scalar, or an `Estimate` (value and standard error, which is 0 if it is exact):
    - `trace`, `squared_frobenius`: tr H, ‖H‖²_F; `fourth`: (1/n) Σ ‖gᵢ‖⁴, exact.
    - `largest`: λ_max(H), or the largest Ritz value, which is a lower bound of it; there is an eigenvalue within
      `largest_residual` of it.
    - `residual`: the mean squared residual; `relative_residual`: the same divided by the targets' mean square.
    - `largest_step`: the largest step size at which (S)GD with this batch size is linearly stable; NaN if not computed.
    - `alignment`: tr(ΣH)/(2L‖H‖²_F) with the covariance Σ of one example's gradient noise; NaN if not computed.
    - `conditions`: by name.
    """

    trace: Estimate
    squared_frobenius: Estimate
    fourth: Float[Array, ""]
    largest: Float[Array, ""]
    largest_residual: Float[Array, ""]
    residual: Float[Array, ""]
    relative_residual: Float[Array, ""]
    largest_step: Float[Array, ""]
    alignment: Float[Array, ""]
    conditions: dict[str, Condition]

    @property
    def frobenius(self) -> Float[Array, ""]:
        """‖H‖_F."""
        return jnp.sqrt(self.squared_frobenius.value)

    @property
    def violated(self) -> tuple[str, ...]:
        """The conditions that are violated by more than two standard errors."""
        return tuple(name for name, condition in self.conditions.items() if condition.violated)

    def __str__(self) -> str:
        """List the Hessian's properties, and each condition that could be computed with its verdict."""
        trace = _format_estimate(self.trace)
        squared_frobenius = _format_estimate(self.squared_frobenius)
        lines = [
            f"trace {trace}, squared Frobenius norm {squared_frobenius}",
            f"largest eigenvalue {float(self.largest):.4g} (residual {float(self.largest_residual):.1e})",
        ]
        if not np.isnan(float(self.largest_step)):
            lines.append(f"largest stable step {float(self.largest_step):.4g}")

        verdicts = {True: "violated", False: "met", None: "undecided"}
        for name, condition in self.conditions.items():
            limit = float(condition.limit)
            if not np.isnan(limit):
                lines.append(f"  {name}: {float(condition.value):.4g} <= {limit:.4g}, {verdicts[condition.violated]}")
        return "\n".join(lines)


def _format_estimate(estimate: Estimate) -> str:
    text = f"{float(estimate.value):.4g}"
    return f"{text} ± {float(estimate.error):.2g}" if float(estimate.error) else text


@takes_modules("params", functions=["predict"])
def dynamical_stability(
    predict: Predict,
    params: PyTree,
    inputs: PyTree,
    targets: Float[Array, " n"],
    *,
    step_size: float | Array,
    batch_size: int | None = None,
    replacement: bool = True,
    key: Array | int = 0,
    probes: int = _DEFAULT_PROBES,
    lanczos_steps: int = _DEFAULT_LANCZOS_STEPS,
    exact: bool | None = None,
) -> Stability:
    """Test whether (S)GD is linearly stable at the minimum `params` (Wu and Su 2023). It can be used inside `jit`.

    Let gᵢ be the gradient of the prediction for example i. At a minimum that interpolates the n examples, the Hessian
    of the squared loss is H = (1/n) Σ gᵢgᵢᵀ.

    **Arguments:**
    - `predict`: `predict(params, inputs) -> outputs` of shape `(n,)`, one real number for each example; `params`: a
      model, or any pytree of real arrays; `inputs`: with a leading axis of n examples; `targets`: shape
      `(n,)`.
    - `step_size`: η.
    - `batch_size`: B, or None for gradient descent.
    - `replacement`: whether a batch is drawn with replacement.
    - `key`, `probes`, `lanczos_steps`: for Hutchinson's estimates and Lanczos' method, if `exact` is False.
    - `exact`: store the n × p per-example gradients and compute everything exactly; the default is True if they have at
      most 2²⁴ entries. Otherwise `trace` and `squared_frobenius` are estimates with standard errors, `largest` comes
      from Lanczos' method, and `largest_step` and `alignment` are NaN. In both cases ‖gᵢ‖ is exact.

    The conditions apply to interpolating minima. There is a warning if the mean square of the residuals is above 1e-3
    times that of the targets.

    **Returns:** a `Stability` with the properties of H and the conditions.

    **Raises:** `InputError` for a step size that is not positive, a batch size outside 1 … n, data without examples or
    of two lengths, or outputs of another shape.

    **Example:** The largest step size at which (S)GD can stay at an interpolating minimum falls with the batch size.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> X, w = rng.normal(size=(20, 30)), rng.normal(size=30)
    >>> for size in [None, 4, 1]:
    ...     result = fl.landscape.dynamical_stability(lambda w, X: X @ w, w, X, X @ w, step_size=0.01, batch_size=size)
    ...     print(f"batch size {size}: {result.largest_step:.2f}")
    batch size None: 0.36
    batch size 4: 0.16
    batch size 1: 0.05
    ```
    """
    check_flag("replacement", replacement)
    check_positive("step_size", step_size)
    refuse_torch_modules("predict", predict)
    if callable(predict):
        predict, params = on_parameters(predict, params, "params")
    params = without_tensors(params)
    inputs = as_arrays(inputs)
    targets = as_arrays(targets)
    example_count = _check_model_and_data(predict, params, inputs, targets)
    IntegerCheck("predict", trees.describe_array(predict), predict, params)(inputs)
    _check_batch_size(batch_size, example_count, replacement=replacement)
    check_count("probes", probes, 2)
    check_count("lanczos_steps", lanczos_steps, 1)

    # By default the Hessian's properties are exact if all per-example gradients fit in memory, and else estimated.
    parameter_count = trees.flat_size(params)
    if exact is None:
        exact = example_count * parameter_count <= _MAX_DENSE_ENTRIES
    check_flag("exact", exact)
    key = as_random_key(key, "dynamical_stability")
    warn_of_ignored_options("without a `batch_size`", replacement=batch_size is None and not replacement)
    if exact:
        warn_of_ignored_options(
            "unless exact=False",
            probes=differs_from_default(probes, _DEFAULT_PROBES),
            lanczos_steps=differs_from_default(lanczos_steps, _DEFAULT_LANCZOS_STEPS),
        )

    # The noise weight is the variance of a batch's mean gradient, relative to the variance of one example's gradient.
    # The weight and the step size are passed as arrays, so that new values need no new compilation.
    noise_weight = jnp.asarray(_noise_weight(example_count, batch_size, replacement))
    step_size = jnp.asarray(step_size)
    lanczos_steps = min(lanczos_steps, parameter_count)
    stability = _measure_stability(
        predict, params, inputs, targets, step_size, noise_weight, key, batch_size, probes, lanczos_steps, exact
    )

    relative_residual = stability.relative_residual
    if not is_traced(relative_residual) and float(relative_residual) > _MAX_RELATIVE_RESIDUAL:
        warn_user(
            f"the mean squared residual is {float(relative_residual):.2g} of the targets' mean square: the "
            "conditions of dynamical stability hold at interpolating minima"
        )
    return stability


def _check_batch_size(batch_size: int | None, example_count: int, *, replacement: bool) -> None:
    """Raise an `InputError` unless `batch_size` is None, or a batch of that size can be drawn from the examples."""
    if batch_size is None:
        return
    check_count("batch_size", batch_size, 1)
    if batch_size > example_count and not replacement:
        raise InputError("batch_size", got=batch_size, expected=f"at most the number of examples, {example_count}")


class _HessianProperties(NamedTuple):
    """The fields of `Stability` that are either computed exactly or estimated."""

    trace: Estimate
    squared_frobenius: Estimate
    largest: Scalar
    largest_residual: Scalar
    largest_step: Scalar
    alignment: Scalar


@jit_run_once
def _measure_stability(
    predict: Predict,
    params: PyTree,
    inputs: PyTree,
    targets: Array,
    step_size: Array,
    noise_weight: Array,
    key: Array,
    batch_size: int | None,
    num_probes: int,
    lanczos_steps: int,
    exact: bool,
) -> Stability:
    """Measure the Hessian of a least-squares loss at `params`, and evaluate the conditions for the stability of SGD.

    **Arguments:**
    - `noise_weight`: the ratio Var(gradient of a batch) / Var(gradient of one example).
    - `exact`: whether the Hessian's properties are computed exactly, or estimated by randomized methods.
    - `key`, `num_probes`, `lanczos_steps`: the settings of the randomized methods. A probe is a random vector.
    """
    residuals = predict(params, inputs) - targets
    noise_weight = noise_weight.astype(residuals.dtype)
    if exact:
        properties = _compute_hessian_properties(predict, params, inputs, residuals, noise_weight)
    else:
        properties = _estimate_hessian_properties(predict, params, inputs, key, num_probes, lanczos_steps)

    mean_squared_residual = jnp.mean(residuals**2)

    # This is the mean of ‖gᵢ‖⁴, where gᵢ is the gradient of the prediction for example i.
    gradient_fourth_moment = jnp.mean(_squared_gradient_norms(predict, params, inputs) ** 2)
    return Stability(
        **properties._asdict(),
        fourth=gradient_fourth_moment,
        residual=mean_squared_residual,
        relative_residual=mean_squared_residual / jnp.mean(targets**2),
        conditions=_list_stability_conditions(properties, gradient_fourth_moment, step_size, batch_size, noise_weight),
    )


def _check_model_and_data(predict: Predict, params: PyTree, inputs: PyTree, targets: Array) -> int:
    """Check that the model predicts one real number for each example, and return the number of examples."""
    targets = as_floats("targets", targets, "real numbers, one for each of at least one example", requires_finite=False)

    example_count = _count_examples([*jax.tree.leaves(inputs), targets])

    for path, leaf in jax.tree_util.tree_leaves_with_path(params):
        if not trees.is_floating(leaf) or jnp.iscomplexobj(leaf):
            raise InputError(
                "params" + jax.tree_util.keystr(path), got=trees.describe_array(leaf), expected="a real floating array"
            )

    if not callable(predict):
        raise InputError("predict", got=repr(predict), expected="a function of params and inputs")
    function_name = getattr(predict, "__name__", "a function")

    output = call_or_raise_input_error("predict", function_name, lambda: jax.eval_shape(predict, params, inputs))
    if getattr(output, "shape", None) != (example_count,) or jnp.shape(targets) != (example_count,):
        shapes = f"{jax.tree.map(trees.describe_array, output)} for targets {trees.describe_array(targets)}"
        raise InputError(
            "predict",
            got=shapes,
            expected=f"one real number for each of the {example_count} examples: shape ({example_count},)",
        )
    return example_count


def _count_examples(arrays: list[PyTree]) -> int:
    """Return the common length of the inputs and the targets. Raise an `InputError` if it is 0 or does not exist."""
    lengths = {jnp.shape(array)[0] if jnp.ndim(array) > 0 else 0 for array in arrays}
    if len(lengths) != 1 or 0 in lengths:
        shapes = ", ".join(trees.describe_array(array) for array in arrays)
        raise InputError(
            "inputs and targets", got=shapes, expected="arrays that share one leading axis of at least one example"
        )
    return lengths.pop()


def _noise_weight(n: int, batch_size: int | None, replacement: bool) -> float:
    """Compute c, the variance of a batch's mean relative to that of one of the n examples."""
    if batch_size is None:
        return 0.0
    return 1 / batch_size if replacement else (n - batch_size) / (batch_size * max(n - 1, 1))


def _squared_gradient_norms(predict: Predict, params: PyTree, inputs: PyTree) -> Float[Array, " n"]:
    """Compute the squared norm of each prediction's gradient, a few examples at a time."""

    def squared_norm(row: PyTree) -> Array:
        batch = jax.tree.map(lambda leaf: leaf[None], row)
        return per_example_squared_norms(example_gradients(predict, params, batch))[0]

    return jax.lax.map(squared_norm, inputs, batch_size=_GRADIENT_BATCH_SIZE)


def _compute_hessian_properties(
    predict: Predict, params: PyTree, inputs: PyTree, residuals: Array, noise_weight: Array
) -> _HessianProperties:
    """Compute the quantities of H = (1/n) Σ gᵢgᵢᵀ that decide whether SGD is stable, from the exact Gram matrix.

    Here gᵢ is the gradient of prediction i. The result holds:
    - the trace, the squared Frobenius norm, and the `largest` eigenvalue of H;
    - the largest step size at which SGD is stable, or NaN if H can have a rank above `_MAX_RANK`;
    - the alignment, which measures how much of the gradient noise lies in the sharp directions of H.

    `noise_weight` is the factor by which averaging over a batch reduces the gradient's variance, about 1 / batch size.
    """
    gradients = jax.vmap(trees.flatten)(example_gradients(predict, params, inputs))
    n, parameter_count = gradients.shape
    gram = gradients @ gradients.T / n  # The Gram matrix has the same nonzero eigenvalues as H.
    squared_frobenius = jnp.sum(gram**2)
    alignment = _compute_noise_alignment(gram, residuals, squared_frobenius)

    # The eigenvalues are in ascending order, and only the last `rank` of them can be nonzero.
    eigenvalues, eigenvectors = jnp.linalg.eigh(gram)
    rank = min(n, parameter_count)
    largest_step = jnp.full((), jnp.nan, gram.dtype)
    if rank <= _MAX_RANK:
        # These are the coordinates of the gᵢ in the eigenvectors of H.
        coordinates = jnp.sqrt(n) * eigenvectors[:, -rank:] * jnp.sqrt(jnp.maximum(eigenvalues[-rank:], 0))
        largest_step = largest_stable_step(coordinates, eigenvalues[-rank:], noise_weight)

    no_error = jnp.zeros((), gram.dtype)
    return _HessianProperties(
        trace=Estimate(jnp.trace(gram), no_error),
        squared_frobenius=Estimate(squared_frobenius, no_error),
        largest=eigenvalues[-1],
        largest_residual=no_error,  # the error bound of the largest eigenvalue
        largest_step=largest_step,
        alignment=alignment,
    )


def _compute_noise_alignment(gram: Float[Array, "n n"], residuals: Array, squared_frobenius: Array) -> Array:
    """Measure how strongly the gradient noise of SGD is aligned with the sharp directions of the Hessian H.

    Example i has the residual rᵢ, and its prediction has the gradient gᵢ. `gram` has the entries gᵢᵀgⱼ / n, and
    `squared_frobenius` is ‖H‖²_F. For the covariance Σ of the loss gradients rᵢgᵢ,

        alignment = tr(ΣH) / (mean rᵢ² · ‖H‖²_F).
    """
    n = len(gram)

    # With the mean ḡ of the loss gradients, tr(ΣH) = mean rᵢ² gᵢᵀHgᵢ − ḡᵀHḡ.
    second_moment_term = jnp.mean(residuals**2 * jnp.sum(gram**2, axis=1)) * n
    products_with_mean = gram @ residuals  # gᵢᵀḡ
    mean_term = products_with_mean @ products_with_mean / n
    return (second_moment_term - mean_term) / (jnp.mean(residuals**2) * squared_frobenius)


def _estimate_hessian_properties(
    predict: Predict, params: PyTree, inputs: PyTree, key: Array, probes: int, lanczos_steps: int
) -> _HessianProperties:
    """Estimate the properties of H = JᵀJ/n, for the Jacobian J of the n predictions, from products with vectors.

    Hutchinson's method with `probes` random vectors estimates the trace and the squared Frobenius norm. Lanczos' method
    estimates the largest eigenvalue. The remaining fields of the result need H as a matrix, and are NaN.
    """
    _, jacobian_product = jax.linearize(lambda params: predict(params, inputs), params)
    transposed_product = jax.linear_transpose(jacobian_product, params)

    def hessian_product(v: PyTree) -> PyTree:
        """Compute JᵀJv / n. The transpose returns a tuple with one entry for each argument, here only one."""
        prediction_changes = jacobian_product(v)
        return transposed_product(prediction_changes / prediction_changes.shape[0])[0]

    probe_key, lanczos_key = jax.random.split(key)
    moments = hutchinson(hessian_product, params, probe_key, probes)

    largest_eigenvalue, ritz_residual = lanczos_quadrature(hessian_product, params, lanczos_key, lanczos_steps).largest
    not_computed = jnp.full((), jnp.nan, largest_eigenvalue.dtype)
    return _HessianProperties(
        trace=moments.trace,
        squared_frobenius=moments.squared_frobenius,
        largest=largest_eigenvalue,
        largest_residual=ritz_residual,
        largest_step=not_computed,  # the maximum step size at which SGD is stable
        alignment=not_computed,  # of the gradient noise with the sharp directions of H
    )


def _list_stability_conditions(
    properties: _HessianProperties, fourth_moment: Array, step_size: Array, batch_size: int | None, noise_weight: Array
) -> dict[str, Condition]:
    """List the necessary conditions for the linear stability of SGD, by name.

    Each condition has the form value ≤ limit, with a standard error for the difference of the two sides.

    **Arguments:**
    - `properties`: the trace, the norm and the other properties of the Hessian H.
    - `fourth_moment`: the mean of ‖gᵢ‖⁴ over the gradients gᵢ of the predictions.
    - `step_size`: η.
    - `batch_size`: None for full-batch gradient descent.
    - `noise_weight`: the variance c of a batch's mean gradient, relative to the variance of one example's gradient.
    """
    trace = properties.trace
    squared_frobenius = properties.squared_frobenius
    no_error = jnp.zeros_like(fourth_moment)

    conditions = {"largest eigenvalue": Condition(properties.largest, 2 / step_size, no_error)}
    if batch_size is not None:
        conditions["trace"] = Condition(trace.value, 2 / (noise_weight * step_size), trace.error)

    # A step must not enlarge a random perturbation whose covariance is the identity:
    #     η ((1 − c) ‖H‖²_F + c mean ‖gᵢ‖⁴) ≤ 2 tr H.
    growth = step_size * ((1 - noise_weight) * squared_frobenius.value + noise_weight * fourth_moment)
    error = jnp.hypot(step_size * (1 - noise_weight) * squared_frobenius.error, 2 * trace.error)
    conditions["identity"] = Condition(growth, 2 * trace.value, error)

    if batch_size is not None:
        # The more the gradient noise is aligned with the sharp directions of H, the smaller ‖H‖_F must be.
        limit = jnp.sqrt(batch_size / properties.alignment) / step_size
        conditions["aligned noise"] = Condition(jnp.sqrt(squared_frobenius.value), limit, no_error)
    conditions["largest stable step"] = Condition(step_size, properties.largest_step, no_error)
    return conditions


def propagate_second_moment(
    prediction_gradients: Float[Array, "n p"],
    moment: Float[Array, "p p"],
    step_size: float | Array,
    noise_weight: float | Array,
) -> Float[Array, "p p"]:
    """Map the second moment S of the deviation from a minimum through one step of linearized SGD, to T(S).

    `prediction_gradients` are the gradients gᵢ of the predictions, and `noise_weight` is the weight c of the noise,
    such as 1 / batch size.
    """
    n = prediction_gradients.shape[0]
    hessian = prediction_gradients.T @ prediction_gradients / n
    product = hessian @ moment
    quadratic_forms = jnp.sum((prediction_gradients @ moment) * prediction_gradients, axis=1)
    second_order = (1 - noise_weight) * product @ hessian + noise_weight / n * (
        prediction_gradients * quadratic_forms[:, None]
    ).T @ prediction_gradients
    return moment - step_size * (product + moment @ hessian) + step_size**2 * second_order


def largest_stable_step(
    coordinates: Float[Array, "n r"], eigenvalues: Float[Array, " r"], noise_weight: float | Array, steps: int = 64
) -> Float[Array, ""]:
    """Compute the largest step size at which linearized SGD is stable in mean square. It can be used inside `jit`.

    A step of size η maps the deviation's second moment S to S − η M(S) + η² N(S), with M(S) = HS + SH and
    N(S) = (1 − c) HSH + (c/n) Σᵢ (gᵢᵀSgᵢ) gᵢgᵢᵀ. The result is 1/λ_max(M^{-1/2} N M^{-1/2}).

    **Arguments:**
    - `coordinates`: the predictions' gradients gᵢ, in the basis of the eigenvectors of the Hessian H.
    - `eigenvalues`: those of H in ascending order. Those at the level of rounding errors are ignored.
    - `noise_weight`: the weight c of the noise, such as 1 / batch size, or 0 for gradient descent.
    - `steps`: the number of Lanczos steps, on r × r matrices.
    """
    n, r = coordinates.shape

    # In the eigenbasis of H, M multiplies entry (j, k) by λ_j + λ_k. So M^{-1/2} is an elementwise product with
    # `inverse_root`, which is 0 on the null space of H.
    is_nonzero = eigenvalues > r * jnp.finfo(eigenvalues.dtype).eps * eigenvalues[-1]
    both_nonzero = is_nonzero[:, None] & is_nonzero
    eigenvalue_sums = jnp.where(both_nonzero, eigenvalues[:, None] + eigenvalues, 1)
    inverse_root = jnp.where(both_nonzero, jax.lax.rsqrt(eigenvalue_sums), 0)

    def apply_operator(moment: Array) -> Array:
        """Apply M^{-1/2} N M^{-1/2} to a second moment. `noise_weight` is the weight c of the noise."""
        moment = inverse_root * moment
        quadratic_forms = jnp.sum((coordinates @ moment) * coordinates, axis=1)
        mean_term = (1 - noise_weight) * (eigenvalues[:, None] * moment * eigenvalues)
        noise_term = noise_weight / n * (coordinates * quadratic_forms[:, None]).T @ coordinates
        return inverse_root * (mean_term + noise_term)

    # Lanczos' method finds the largest eigenvalue. The template only gives it the shape of the operator's arguments.
    template = jnp.zeros((r, r), coordinates.dtype)
    largest_eigenvalue, _ = lanczos_quadrature(apply_operator, template, jax.random.key(0), min(steps, r * r)).largest
    return 1 / largest_eigenvalue
