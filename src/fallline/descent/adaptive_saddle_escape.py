"""Adaptive saddle escape: RMSProp with a matrix, whose preconditioner makes the gradients' noise isotropic.

Finds a point with |∇f| ≤ τ and λ_min(∇²f) ≥ −√(ρτ) of min E f(x, z), from stochastic gradients g. With A = (E ggᵀ)^(−½)
the noise has variance one in every direction, also in the one that leads out of a saddle, where that of plain SGD may
be tiny. `scale_by_preconditioner` takes A from the user; `scale_by_full_matrix_rms` estimates it:

    Ĝ ← β Ĝ + (1 − β) g gᵀ,   A = (Ĝ / (1 − βᵗ) + ε I)^(−½)        with Ĝ updated first: g is in its own A
    x ← x − η A g,   but x stays for the first W gradients, which only Ĝ sees (burn-in)
    every t_thresh steps one big step, x ← x − r A g with r > η, which the small ones then amplify

| paper             | here                                             |
|-------------------|--------------------------------------------------|
| η, r, t_thresh    | `learning_rate`, `big_learning_rate`, `t_thresh` |
| β, ε, W           | `beta`, `eps`, `burn_in`                         |
| Ĝ                 | `second_moment`, in the state                    |
| ν, Γ              | `nu`, `gamma` of `noise_isotropy`                |

Source: M. Staib, S. J. Reddi, S. Kale, S. Kumar and S. Sra, *Escaping Saddle Points with Adaptive Gradient Methods*,
ICML 2019 (arXiv 1901.09149): preconditioned SGD, RMSProp, its burn-in; the big and small steps are reconstructed.

Guarantee: with E|Ag|² ≤ Γ and A ⪰ λI, η = τ²λ/(LΓ) finds |∇f| ≤ τ in 2LΓ(f(x₀) − f*)/(τ⁴λ²) steps. With the big steps,
a second-order stationary point with high probability, sooner the larger ν = λ_min(A E[ggᵀ] Aᵀ) is: for A = (E ggᵀ)^(−½)
ν = 1 and Γ = d. The paper's exponents were not verified. Ĝ errs by √(1 − β) + η/(1 − β), up to constants and logs;
1 − β = η^(2/3) balances the two at η^(1/3), after W of order η^(−2/3).

Departures: ε, W and t_thresh have no numbers in the paper, the defaults are ours. Ĝ is divided by 1 − βᵗ also without
burn-in, or the first steps are too long by up to 1/√(1 − β), which looks like a fast escape. Also blocks for each leaf.

`blocks="full"` needs d² numbers and an eigendecomposition in each step: use it for up to about a thousand parameters.
`"diag"` is RMSProp, which can scale the noise only along the coordinate axes; noise along a diagonal does not change.
Very small eigenvalues of Ĝ are raised to the size of rounding errors. Near a minimum the noise is as large as at the
saddle, so let the learning rate decay at the end. For a fair comparison of methods, use steps of equal length.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, ArrayLike, Float, Int, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.arrays import trees
from ..core.arrays.inputs import as_arrays, as_floats
from ..core.arrays.trees import promote_to_float32
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_fraction,
    check_nonnegative,
    check_positive,
    is_traced,
    warn_user,
)
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Count, Scalar
from ..parts._transformations import make_transformation
from ..parts.linalg import least_singular_value
from ..parts.tuning.tuned import Default, are_defaults, plain
from ..parts.tuning.variables import Suits, tunable
from ._leaves import check_real_arrays, flatten_or_empty

__all__ = [
    "Isotropy",
    "adaptive_saddle_escape",
    "balanced_beta",
    "balanced_burn_in",
    "big_small_steps",
    "inverse_square_root",
    "noise_isotropy",
    "scale_by_full_matrix_rms",
    "scale_by_preconditioner",
]

_BLOCK_KINDS = ("full", "leaf", "diag")
_MAX_STATE_BYTES = 2 * 2**30  # for all matrices together; their eigendecompositions need several times as much
_MAX_BURN_IN = 10_000  # steps; the default would grow without bound as the learning rate falls
_DEFAULT_T_THRESH = 100
_DEFAULT_LEARNING_RATE = Default(1e-3)
_DEFAULT_EPS = Default(1e-8)
_ASSUMED_SCALES = Suits(distance=0.03, curvature=0.05)  # near the minimum, ε then damps the steps to half of Newton's


# ---- Algorithm 1: a preconditioner that the user knows ------------------------------------------------------


def scale_by_preconditioner(preconditioner: Callable[[PyTree], PyTree]) -> optax.GradientTransformation:
    """Multiply the gradient by a known preconditioner A(x). Chain it with a learning rate in `optax.chain`.

    **Arguments:**
    - `preconditioner`: a traceable function from the parameters x to A. For the paper's choice see
      `inverse_square_root`.

    The function can return A in two forms:

    - One matrix (d, d) for all d parameters, which are ordered leaf after leaf.
    - A pytree like the parameters. For a leaf of n entries, it has a matrix (n, n), or a diagonal in the leaf's shape.

    **Raises:** `InputError` if `preconditioner` is not callable. `init` raises it if the parameters are not real, or if
    A has any other shape.
    """
    if not callable(preconditioner):
        raise InputError("preconditioner", got=type(preconditioner).__name__, expected="a function of the parameters")

    def init(params: PyTree) -> optax.EmptyState:
        check_real_arrays("params", params)
        jax.eval_shape(lambda x: _apply_preconditioner(preconditioner(x), x), params)  # checks the shapes
        return optax.EmptyState()

    def update(
        updates: PyTree, state: optax.EmptyState, params: PyTree | None = None
    ) -> tuple[PyTree, optax.EmptyState]:
        if params is None:
            raise InputError("params", got=None, expected="the parameters, of which the preconditioner is a function")
        return _apply_preconditioner(preconditioner(params), updates), state

    return make_transformation(init, update)


def inverse_square_root(matrix: Float[Array, "n n"], eps: float = 0.0) -> Float[Array, "n n"]:
    """Compute (G + ε I)^(−½) of a symmetric matrix G, whose negative eigenvalues count as zero."""
    check_nonnegative("eps", eps)
    matrix = as_floats("matrix", matrix, "a real symmetric matrix", ndim=2)
    eigenvalues, eigenvectors = jnp.linalg.eigh(matrix)
    return (eigenvectors / jnp.sqrt(jnp.maximum(eigenvalues, 0) + eps)) @ eigenvectors.T


def _apply_preconditioner(preconditioner: PyTree, gradient: PyTree) -> PyTree:
    """Multiply a gradient by one matrix for all parameters, or by a pytree with a block for each leaf."""
    if jax.tree.structure(preconditioner) == jax.tree.structure(gradient):
        return jax.tree.map(_apply_block, preconditioner, gradient)

    d = trees.flat_size(gradient)
    if getattr(preconditioner, "shape", None) != (d, d):
        got = ", ".join(trees.describe_array(leaf) for leaf in jax.tree.leaves(preconditioner)) or "nothing"
        raise InputError("preconditioner", got, expected=f"a matrix [{d},{d}], or a pytree like the parameters")
    return trees.unflatten(preconditioner @ trees.flatten(gradient), gradient)


def _apply_block(block: Array, leaf: Array) -> Array:
    """Multiply one leaf of a gradient by a diagonal in its shape, or by a matrix on its flattened entries."""
    if jnp.shape(block) == leaf.shape:
        return (block * leaf).astype(leaf.dtype)
    if jnp.shape(block) == (leaf.size, leaf.size):
        return (block @ leaf.ravel()).reshape(leaf.shape).astype(leaf.dtype)

    expected = (
        f"for a leaf {trees.describe_array(leaf)} its diagonal, of that shape, or a matrix [{leaf.size},{leaf.size}]"
    )
    raise InputError("preconditioner", got=trees.describe_array(block), expected=expected)


# ---- Algorithm 2: the preconditioner from the gradients seen so far -----------------------------------------


class FullMatrixRmsState(NamedTuple):
    """The number of gradients so far, and the moving average Ĝ of their outer products.

    Ĝ is one matrix (d, d), or a matrix (n, n) for each leaf of n entries, or a diagonal like the parameters.
    """

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    second_moment: PyTree


def scale_by_full_matrix_rms(
    beta: float = 0.99, eps: float = 1e-8, burn_in: int = 0, blocks: str = "full", *, bias_correction: bool = True
) -> optax.GradientTransformation:
    """Whiten the gradient g: multiply it by (Ĝ + ε I)^(−½), where Ĝ is a moving average of g gᵀ.

    Chain it with a learning rate in `optax.chain`.

    **Arguments:**
    - `beta`: the decay β of Ĝ, in [0, 1); `eps`: ε, above 0.
    - `burn_in`: the number W of first gradients that only enter Ĝ, and whose update is zero.
    - `blocks`: `"full"`, one matrix on all parameters; `"leaf"`, one for each array; `"diag"`, squares only.
    - `bias_correction`: whether Ĝ is divided by 1 − βᵗ in step t.

    Ĝ is held in at least float32. With `blocks="diag"` this is `optax.scale_by_rms` with bias correction, which also
    adds `eps` inside the square root.

    **Raises:** `InputError` for values out of range; in `init`, for parameters that are not real, and where the
    matrices would take more than 2 GiB.
    """
    check_fraction("beta", beta)
    check_positive("eps", eps)
    check_count("burn_in", burn_in, 0)
    check_choice("blocks", blocks, _BLOCK_KINDS)
    check_flag("bias_correction", bias_correction)

    def init(params: PyTree) -> FullMatrixRmsState:
        """Start each block's second moment at zero: a vector for the diagonal, or else a square matrix."""
        check_real_arrays("params", params)
        vectors = _split_into_blocks(params, blocks)
        if blocks == "diag":
            second_moment = jax.tree.map(jnp.zeros_like, vectors)
        else:
            _check_memory(vectors, blocks)
            second_moment = jax.tree.map(lambda v: jnp.zeros((v.size, v.size), v.dtype), vectors)
        return FullMatrixRmsState(jnp.zeros((), jnp.int32), second_moment)

    def update(
        updates: PyTree, state: FullMatrixRmsState, params: PyTree | None = None
    ) -> tuple[PyTree, FullMatrixRmsState]:
        """Add g gᵀ to the moving average, and whiten g by it. During the burn-in the updates are zero."""
        del params
        count = jnp.asarray(optax.safe_increment(state.count))
        gradients = _split_into_blocks(updates, blocks)
        second_moment = jax.tree.map(lambda G, g: _update_second_moment(G, g, beta), state.second_moment, gradients)

        # The average starts at 0, and dividing it by 1 − βᵗ removes that bias.
        bias_divisor = _compute_bias(beta, count) if bias_correction else jnp.ones(())
        is_warmed_up = count > burn_in
        whitened = jax.tree.map(lambda G, g: _whiten(G, g, bias_divisor, eps, is_warmed_up), second_moment, gradients)
        return _join_blocks(whitened, updates, blocks), FullMatrixRmsState(count, second_moment)

    return make_transformation(init, update)


def _update_second_moment(G: Array, g: Array, beta: Scalar) -> Array:
    """Return the moving average β G + (1 − β) g gᵀ, or its diagonal if G has the shape of the gradient g."""
    square = jnp.square(g) if G.shape == g.shape else jnp.outer(g, g)
    return jnp.asarray(beta, G.dtype) * G + jnp.asarray(1 - beta, G.dtype) * square


def _compute_bias(beta: Scalar, count: Array) -> Array:
    """Compute the total weight 1 − βᵗ of t = `count` terms in a moving average, from the rounded 1 − β that it uses."""
    return -jnp.expm1(count * jnp.log1p(-jnp.asarray(1 - beta, float)))


def _whiten(G: Array, g: Array, bias: Array, eps: Scalar, is_warmed_up: Array) -> Array:
    """Multiply a gradient g by (G / bias + ε I)^(−½).

    G is a moving average of g gᵀ, or the diagonal of that average. Dividing by `bias` corrects for the average's start
    at zero. Until `is_warmed_up` the result is 0 · g, so that a NaN in the gradient remains visible.
    """
    correction = (1 / bias).astype(G.dtype)
    eps = jnp.asarray(eps, G.dtype)
    is_diagonal = G.shape == g.shape
    if is_diagonal:
        return g * (is_warmed_up * jax.lax.rsqrt(correction * G + eps))

    def apply_inverse_root(G: Array, g: Array) -> Array:
        eigenvalues, eigenvectors = jnp.linalg.eigh(G)
        # Smaller eigenvalues of a nearly singular G are only rounding errors, which a small ε would amplify.
        rounding_level = len(g) * jnp.finfo(G.dtype).eps * jnp.max(eigenvalues, initial=0)
        roots = jnp.sqrt(correction * jnp.maximum(eigenvalues, rounding_level) + eps)
        return eigenvectors @ ((g @ eigenvectors) / roots)

    return jax.lax.cond(is_warmed_up, apply_inverse_root, lambda G, g: 0 * g, G, g)


def _split_into_blocks(tree: PyTree, blocks: str) -> PyTree:
    """Arrange a pytree as the arrays that have a second moment each, in at least float32."""
    if blocks == "full":
        return flatten_or_empty(tree)
    if blocks == "leaf":
        return jax.tree.map(jnp.ravel, promote_to_float32(tree))
    return promote_to_float32(tree)


def _join_blocks(vectors: PyTree, template: PyTree, blocks: str) -> PyTree:
    """Undo `_split_into_blocks`, with the shapes and dtypes of `template`."""
    if blocks == "full":
        return trees.unflatten(vectors, template)
    return jax.tree.map(lambda v, leaf: v.reshape(jnp.shape(leaf)).astype(jnp.result_type(leaf)), vectors, template)


# ---- steps and defaults -------------------------------------------------------------------------------------


def balanced_beta(step_size: Scalar) -> Scalar:
    """Return the decay β = 1 − η^(2/3), which balances the noise of Ĝ against its delay at the step size η."""
    return 1 - step_size ** (2 / 3)


def balanced_burn_in(beta: Scalar) -> Count:
    """Return W = ⌈ln 100 / (1 − β)⌉, at most 10,000. After so many steps the initial value has a weight of 1% in Ĝ."""
    steps = math.log(100) / (1 - beta)
    if is_traced(beta):
        return jnp.minimum(jnp.ceil(steps), _MAX_BURN_IN)
    return min(math.ceil(steps), _MAX_BURN_IN)


def big_small_steps(eta: optax.ScalarOrSchedule, r: optax.ScalarOrSchedule, t_thresh: int) -> optax.Schedule:
    """Return the schedule of the second-order theorem: r at counts 0, t_thresh, 2 t_thresh, …, and η at all others.

    **Arguments:** `eta` and `r` are numbers above 0, or schedules; `t_thresh` is at least 1.

    **Raises:** `InputError` for values out of range. Warns if r is not larger than η.
    """
    _check_step_sizes("eta", eta, "r", r, t_thresh)
    return _alternate_step_sizes(eta, r, t_thresh)


def _alternate_step_sizes(eta: optax.ScalarOrSchedule, r: optax.ScalarOrSchedule, t_thresh: Count) -> optax.Schedule:
    """Build the schedule that takes the big step r once in `t_thresh` steps, and else the small step `eta`."""

    def schedule(count: ArrayLike) -> Array:
        small_step = jnp.asarray(eta(count) if callable(eta) else eta)
        big_step = jnp.asarray(r(count) if callable(r) else r)
        is_big = jnp.remainder(count, jnp.asarray(t_thresh, jnp.int32)) == 0
        return jnp.where(is_big, big_step, small_step)

    return schedule


def adaptive_saddle_escape(
    learning_rate: optax.ScalarOrSchedule = _DEFAULT_LEARNING_RATE,
    big_learning_rate: optax.ScalarOrSchedule | None = None,
    t_thresh: int = _DEFAULT_T_THRESH,
    beta: float | None = None,
    eps: float = _DEFAULT_EPS,
    burn_in: int | None = None,
    blocks: str = "full",
    *,
    bias_correction: bool = True,
) -> optax.GradientTransformation:
    """Full-matrix RMSProp with burn-in (Staib et al. 2019), and with big steps if `big_learning_rate` is given.

    **Arguments:** `eps`, `blocks` and `bias_correction` as for `scale_by_full_matrix_rms`, and
    - `learning_rate`: η. `big_learning_rate`: r, above η. Each is a number or a schedule. A schedule counts its steps
      from the end of the burn-in.
    - `t_thresh`: the number of steps from one big step to the next. It should be about the time to escape a saddle,
      which is 1/(η |λ_min|) up to a logarithmic factor, for the most negative curvature λ_min.
    - `beta`: the decay rate β of the running average of the gradients' outer products. The default is 1 − η^(2/3).
    - `burn_in`: the number of initial steps in which that average is built up. The default is ⌈ln 100 / (1 − β)⌉, at
      most 10,000.

    If you give neither a learning rate nor `eps`, and the problem has few variables, `minimize` measures the curvature
    and rescales the variables to match the default learning rate.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` for values out of range, and for a schedule without `beta`. Warns if r is not above η.

    **Example:** Start on the saddle of x₀² + (x₁² − 1)², with almost no gradient noise in the direction of negative
    curvature. The run ends at a minimum, where |x₁| = 1.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> noise = np.random.default_rng(0).normal(size=(500, 2)) * [1, 1e-3]
    >>> loss = lambda x, z: x[0] ** 2 + (x[1] ** 2 - 1) ** 2 + z @ x
    >>> problem = fl.FiniteSum(loss, np.concatenate([noise, -noise]), batch_size=1)
    >>> solver = fl.optimizer(fl.descent.adaptive_saddle_escape, learning_rate=0.003)
    >>> solution = fl.minimize(problem, np.zeros(2), solver, steps=3000, stop=None, key=0)
    >>> print(f"{abs(solution.x[1]):.1f}")
    1.0
    ```
    """
    may_rescale_variables = are_defaults(learning_rate, eps)
    learning_rate = plain(learning_rate)
    _check_step_sizes("learning_rate", learning_rate, "big_learning_rate", big_learning_rate, t_thresh)

    if beta is None:
        beta = _choose_beta(learning_rate)
    check_fraction("beta", beta)
    wait = cast(int, balanced_burn_in(beta)) if burn_in is None else burn_in  # the number of burn-in steps
    preconditioning = scale_by_full_matrix_rms(beta, plain(eps), wait, blocks, bias_correction=bias_correction)

    has_constant_steps = big_learning_rate is None and not callable(learning_rate)
    if has_constant_steps:
        # Without big steps, `t_thresh` has no effect.
        warn_of_ignored_options(
            "without `big_learning_rate`", t_thresh=differs_from_default(t_thresh, _DEFAULT_T_THRESH)
        )
        transformation = optax.chain(preconditioning, optax.scale_by_learning_rate(learning_rate))
        if may_rescale_variables:
            # This mark asks `minimize` to rescale the problem to the scales for which the defaults were chosen.
            return with_algorithm(tunable(transformation, _ASSUMED_SCALES), "adaptive-saddle-escape")
        return with_algorithm(transformation, "adaptive-saddle-escape")

    # The schedule `steps` gives the big learning rate once in `t_thresh` steps, and otherwise the ordinary rate.
    # If the user gave no big learning rate, the two rates are equal.
    big_rate = learning_rate if big_learning_rate is None else big_learning_rate
    steps = _alternate_step_sizes(learning_rate, big_rate, t_thresh)

    def after_burn_in(count: ArrayLike) -> ArrayLike:
        """Evaluate the schedule of step sizes, whose count starts when the burn-in ends."""
        count_since_burn_in = jnp.maximum(count - jnp.asarray(wait, jnp.int32), 0)
        return steps(count_since_burn_in)

    return with_algorithm(
        optax.chain(preconditioning, optax.scale_by_learning_rate(after_burn_in)), "adaptive-saddle-escape"
    )


def _choose_beta(learning_rate: optax.ScalarOrSchedule) -> float:
    """Return the default decay 1 − η^(2/3), which needs a constant learning rate η of at most 1."""
    if callable(learning_rate):
        raise InputError("beta", got=None, expected="a number, where the learning rate is a schedule")
    rate = cast(float, learning_rate)
    if not is_traced(rate) and rate > 1:
        raise InputError("beta", got=None, expected=f"a number: 1 − η^(2/3) is negative at the learning rate {rate}")
    return cast(float, balanced_beta(rate))


# ---- the noise ----------------------------------------------------------------------------------------------


class Isotropy(NamedTuple):
    """Measures of the noise of preconditioned gradients A g, as in the paper's theorem.

    `nu` is ν = λ_min(A E[ggᵀ] Aᵀ), `gamma` is Γ = E|Ag|², and `along` is E⟨v, Ag⟩² for a given unit vector v.
    """

    nu: Float[Array, ""]
    gamma: Float[Array, ""]
    along: Float[Array, ""] | None

    @property
    def share(self) -> Float[Array, ""] | None:
        """The fraction E⟨v, Ag⟩²/E|Ag|² of the noise along v. It does not depend on the step size; 1/d if isotropic."""
        return None if self.along is None else self.along / self.gamma


def noise_isotropy(
    gradients: PyTree, preconditioner: PyTree | None = None, direction: PyTree | None = None
) -> Isotropy:
    """Measure how isotropic stochastic gradients at one point are, with or without a preconditioner.

    **Arguments:**
    - `gradients`: a pytree like the parameters with a leading axis of samples: `FiniteSum.per_example_gradients`, or
      many minibatch gradients.
    - `preconditioner`: A at this point, in a form that `scale_by_preconditioner` accepts; None for plain SGD.
    - `direction`: v, a pytree like the parameters, such as `Certificate.direction` at a saddle.

    **Returns:** an `Isotropy` with three measures of the preconditioned gradients A g:
    - `nu`: the smallest eigenvalue ν of their second moment A E[ggᵀ] Aᵀ. It is 0 with fewer samples than variables.
    - `gamma`: their mean squared norm E|Ag|².
    - `along`: their mean squared component E⟨v, Ag⟩² along the direction, or None without a direction.

    **Raises:** `InputError` for shapes that do not fit, a direction of norm zero, and where the matrix of all variables
    would take more than 2 GiB.
    """
    gradients = as_arrays(gradients)
    check_real_arrays("gradients", gradients)
    _check_sample_axis(gradients)

    # For d variables the second moment is a full d × d matrix. Check from the shapes alone that it fits in memory.
    one_gradient = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), gradients)
    flat_gradient = jax.eval_shape(trees.flatten, one_gradient)
    error_advice = "of fewer variables"  # the end of the error message
    _check_memory(flat_gradient, blocks="full", argument="gradients", remedy=error_advice)

    check_real_arrays("preconditioner", preconditioner)
    check_real_arrays("direction", direction)
    unit_vector = None if direction is None else _as_unit_vector(direction, one_gradient)
    return _measure_isotropy(gradients, preconditioner, unit_vector)


@jax.jit
def _measure_isotropy(gradients: PyTree, preconditioner: PyTree | None, unit_vector: Array | None) -> Isotropy:
    """Compute the fields of `Isotropy` from samples of the gradient on a leading axis."""
    if preconditioner is not None:
        gradients = jax.vmap(lambda g: _apply_preconditioner(preconditioner, g))(gradients)
    samples = jax.vmap(trees.flatten)(gradients)

    gamma = jnp.mean(jnp.sum(samples**2, axis=1))
    nu = jnp.where(jnp.isnan(gamma), jnp.nan, least_singular_value(samples) ** 2 / len(samples))
    along = None if unit_vector is None else jnp.mean((samples @ unit_vector) ** 2)
    return Isotropy(nu, gamma, along)


def _as_unit_vector(direction: PyTree, template: PyTree) -> Array:
    """Flatten and normalize a direction, which must be nonzero and have the shapes and dtypes of `template`."""
    leaves = jax.tree.leaves(direction)
    expected_types = [(leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(template)]
    if [(jnp.shape(leaf), jnp.result_type(leaf)) for leaf in leaves] != expected_types:
        raise InputError(
            "direction",
            got=[trees.describe_array(leaf) for leaf in leaves],
            expected="a pytree like one of the gradients",
        )

    vector = trees.flatten(direction)
    norm = jnp.linalg.norm(vector)
    if not is_traced(norm) and not norm > 0:
        raise InputError("direction", got=f"norm {norm}", expected="a direction of positive norm")
    return vector / norm


# ---- checks of the arguments --------------------------------------------------------------------------------


def _check_sample_axis(gradients: PyTree) -> None:
    """Require all leaves to have a leading axis of the same, positive length."""
    leaves = jax.tree.leaves(gradients)
    leading_axes = {jnp.shape(leaf)[:1] for leaf in leaves}
    if len(leading_axes) != 1 or () in leading_axes:
        got = [trees.describe_array(leaf) for leaf in leaves]
        raise InputError("gradients", got, expected="arrays with one leading axis of samples")
    if not len(leaves[0]):
        raise InputError("gradients", got=trees.describe_array(leaves[0]), expected="at least one sample")


def _check_memory(
    vectors: PyTree,
    blocks: str,
    argument: str = "params",
    remedy: str = 'with blocks="diag", or with blocks="leaf" where every array is small',
) -> None:
    """Refuse vectors whose square matrices would exceed the memory limit, before any of them is allocated."""
    leaves = jax.tree.leaves(vectors)
    total_bytes = sum(vector.size**2 * vector.dtype.itemsize for vector in leaves)
    if total_bytes > _MAX_STATE_BYTES:
        largest_size = max(vector.size for vector in leaves)
        got = f'{largest_size:,} variables in one block of blocks="{blocks}", {total_bytes / 2**30:.3g} GiB of matrices'
        raise InputError(argument, got, expected=f"at most {_MAX_STATE_BYTES / 2**30:g} GiB: {remedy}")


def _check_step_sizes(
    small_name: str,
    small: optax.ScalarOrSchedule,
    big_name: str,
    big: optax.ScalarOrSchedule | None,
    t_thresh: int,
) -> None:
    """Require positive step sizes or schedules, and warn if the big step is not larger than the small one."""
    if not callable(small):
        check_positive(small_name, small)
    if big is not None and not callable(big):
        check_positive(big_name, big)
    check_count("t_thresh", t_thresh, 1)

    if big is None or callable(small) or callable(big) or is_traced((small, big)):
        return
    if float(np.asarray(big)) <= float(np.asarray(small)):
        warn_user(f"{big_name}: got {big}; expected more than {small_name} = {small} to leave saddles")
