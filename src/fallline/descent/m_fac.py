"""M-FAC: multiply the gradient by the inverse Fisher matrix of the last m gradients, in time and memory O(dm).

Minimizes E f(x) from gradients g, of a minibatch each. F is never formed; with the last m gradients as the rows of G

    F = λ I + (1/m) Gᵀ G,      u = F⁻¹ g  where g has already replaced the oldest row,
    b ← μ b + (1 − μ) u,   x ← x − η b            (b = u for μ = 0)

and u = m Gᵀ M⁻¹ e with M = m λ I + G Gᵀ and e the unit vector of the row of g (`fallline.descent.gram`).

| paper      | here                                    |
|------------|-----------------------------------------|
| η          | `learning_rate`                         |
| m, λ       | `m`, `lam`                              |
| momentum μ | `momentum`                              |
| G, G Gᵀ    | `window.rows`, `window.gram`, the state |

Source: E. Frantar, E. Kurtic and D. Alistarh, *M-FAC: Efficient Matrix-Free Approximations of Second-Order
Information*, NeurIPS 2021 (arXiv 2107.03356), the dynamic algorithm and the optimizer; defaults of the official code.

Guarantee: exact algebra, u is the dense F⁻¹ g. A step costs two passes over the window, O(dm), and O(m³).

Departures: the paper's recursion over D and B (no-pivot LU) is replaced by a Cholesky factor of M, at the same cost;
both give the same u, but with λ = 1e-5 the recursion loses 20% and more of it in float32. In floating point λ is
raised where M has no Cholesky factor (`damped_cholesky`). In the sparse mode all d variables are stored.

F is divided by m even while some rows are still zero. So the first u is m g/(mλ + |g|²), with a length of up to m/|g|;
learning rate and λ must be tuned together. From 10,000 parameters on, the default λ is 1e-4 of the first gradient's
square for η up to 1e-3, near the official code's 1e-5 for minibatches of large networks. That diverges at larger rates
and on small problems. So it rises to a tenth of that square at η = 1e-2, and is a tenth for fewer parameters or a
schedule; then F hardly acts. It also rises toward that tenth where the first step would change the parameters by more
than 3% of their norm, as it does for a small loss. On small networks λ = 1e-3 with η = 1e-2 worked well. If the loss is
multiplied by c, the steps are divided by c, so η depends on the units of the loss.

Use it where a few hundred gradients fit into memory and curvature matters. On two cores the Cholesky factor takes 0.1
ms for m = 128, 0.4 for 256, 2 for 512 and 10 for 1024. Below about 10⁴ parameters (10⁵ for m = 1024) that is more than
the two passes over the window. Hence the default m is √(12 d), where both take equally many operations, and from 87,382
parameters on the paper's 1024. In float32 keep λ above 1e-6 |g|²: otherwise rounding errors dominate for nearly
parallel gradients.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Bool, Float, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.arrays import trees
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import (
    InputError,
    check_count,
    check_flag,
    check_fraction,
    check_nonnegative,
    check_positive,
    check_rate_or_schedule,
    is_traced,
)
from ..parts._number_types import Scalar
from ..parts._transformations import make_transformation, may_be_positive
from ..parts.tuning.tuned import Default, are_defaults, plain
from ..parts.tuning.variables import Suits, tunable
from ._leaves import check_real_arrays, flatten_or_empty
from .gram import GramWindow, inverse_of_newest, start_window, write

__all__ = ["m_fac", "scale_by_m_fac"]

_DEFAULT_LEARNING_RATE = Default(1e-3)
_ASSUMED_SCALES = Suits(distance=1.0, curvature=0.05)  # η/λ is then a fifth of Newton's step
_MAX_DEFAULT_WINDOW = 1024  # the paper's window
_MAX_DEFAULT_WINDOW_BYTES = 2**30  # the default must fit beside the model on an ordinary machine

# The default λ, relative to the squared norm of the first gradient. The small one lets F act, and suits the official
# learning rate. At ten times that rate it ruined a pretrained BERT, as did 2.5e-3.
_SAFE_DAMPING = 0.1
_SMALL_DAMPING = 1e-4
_MIN_NETWORK_SIZE = 10_000  # smaller problems often have exact gradients, with which the small λ diverges

# The default λ limits the first step to this length, relative to the parameters. A small loss has small gradients, for
# which the small λ alone gives steps that ruin a pretrained network.
_MAX_RELATIVE_STEP = 0.03
_TINY = 1e-30  # stands for a norm of 0 in a division, and is a normal number in float32


class MFacState(NamedTuple):
    """The state of M-FAC, with all d parameters as one vector.

    `window` has the last gradients. `average` is the moving average of the updates, or None without momentum. `mask`
    marks the coordinates that are updated, or is None if all are. `default_damping` is 0 until the first nonzero
    gradient sets it; it is None if the user has given λ.
    """

    window: GramWindow
    average: Float[Array, " d"] | None
    mask: Bool[Array, " d"] | None
    default_damping: Float[Array, ""] | None = None


def scale_by_m_fac(
    m: int | None = None, lam: float | None = None, momentum: float = 0.0, *, sparse: bool = False
) -> optax.GradientTransformation:
    """Multiply the gradient by F⁻¹, where F is the Fisher matrix of the last m gradients plus λ I.

    Chain it with a learning rate in `optax.chain`.

    **Arguments:**
    - `m`: the number of gradients in the window, at most the number of parameters d. The state has m (d + m) numbers in
      at least float32. By default √(12 d), but at most 1024, and at most 1 GiB.
    - `lam`: λ, above 0, by default a tenth of the first gradient's squared norm.
    - `momentum`: the decay μ of the average of the updates, in [0, 1).
    - `sparse`: parameters that are zero in `init` stay zero, and are left out of F.

    **Raises:** `InputError` for values out of range; in `init`, for parameters that are not real, fewer than `m`, or so
    many that the window does not fit in memory; in `update`, for a gradient of another size.
    """
    return _make_scaling(m, lam, momentum, sparse, learning_rate=None)


def _make_scaling(
    m: int | None, lam: float | None, momentum: float, sparse: bool, learning_rate: Scalar | None
) -> optax.GradientTransformation:
    """Build the transformation that multiplies the gradient by the inverse Fisher matrix F⁻¹ of recent gradients.

    **Arguments:**
    - `m`: the number of recent gradients, which form the window; None chooses a default.
    - `lam`: the damping λ of F; None derives λ from the first nonzero gradient.
    - `sparse`: whether the parameters that are zero at the start are left out.
    - `learning_rate`: the constant learning rate that will be applied to the result, or None. Only the default λ uses
      it.
    """
    if m is not None:
        check_count("m", m, 1)
    if lam is not None:
        check_positive("lam", lam)
    check_fraction("momentum", momentum)
    check_flag("sparse", sparse)
    averaged = may_be_positive(momentum)  # without momentum, no average is stored

    def init(params: PyTree) -> MFacState:
        """Start with a window of zero gradients. With `sparse`, only parameters that are nonzero now are updated."""
        check_real_arrays("params", params)
        d = trees.flat_size(params)
        dtype = trees.real_dtype(params)
        return MFacState(
            window=start_window(resolve_window_size(m, d, dtype.itemsize), d, dtype),
            average=jnp.zeros(d, dtype) if averaged else None,
            mask=flatten_or_empty(params) != 0 if sparse else None,
            # The state stores λ only if it is derived from a gradient, and 0 means that it is not set yet.
            default_damping=jnp.zeros((), dtype) if lam is None else None,
        )

    def update(updates: PyTree, state: MFacState, params: PyTree | None = None) -> tuple[PyTree, MFacState]:
        """Replace the window's oldest gradient by the new one g, compute F⁻¹ g, and average it with momentum."""
        state = _record_gradient(state, updates, params, learning_rate)

        direction = inverse_of_newest(state.window, _choose_damping(state, lam))
        if averaged:
            assert state.average is not None
            decay = jnp.asarray(momentum, direction.dtype)
            direction = decay * state.average + (1 - decay) * direction
            state = state._replace(average=direction)
        return trees.unflatten(direction, updates), state

    return make_transformation(init, update)


def m_fac(
    learning_rate: optax.ScalarOrSchedule = _DEFAULT_LEARNING_RATE,
    m: int | None = None,
    lam: float | None = None,
    momentum: float = 0.0,
    *,
    weight_decay: float = 0.0,
    sparse: bool = False,
) -> optax.GradientTransformation:
    """M-FAC (Frantar, Kurtic and Alistarh 2021). The official code's defaults are m = 1024 and λ = 1e-5.

    **Arguments:**
    - `learning_rate`: η, a number or a schedule.
    - `m`, `lam`, `momentum`, `sparse`: as for `scale_by_m_fac`. `m` is the number of stored gradients, and `lam` is the
      damping λ.
    - `weight_decay`: this multiple of the parameters is added to the gradient before the gradient is stored, as in the
      official code.

    With 10,000 parameters or more and a constant η, the default damping depends on η. For the first gradient g it is
    0.1 ‖g‖² at η = 1e-2, and falls to 1e-4 ‖g‖² at η = 1e-3.

    If you keep the defaults of `learning_rate`, `lam`, `weight_decay` and `sparse`, and the problem has few variables,
    `minimize` measures the curvature and rescales the variables to match the default learning rate.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` as `scale_by_m_fac`.

    **Example:** A quadratic in 20 variables with curvatures from 1 to 100, preconditioned by the last 10 gradients.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda x: jnp.sum(jnp.logspace(0, 2, 20) * (x - 1) ** 2) / 2
    >>> solver = fl.optimizer(fl.descent.m_fac(10.0, m=10))
    >>> solution = fl.minimize(loss, jnp.zeros(20), solver, steps=3000)
    >>> print(f"{loss(jnp.zeros(20)):.0f} -> {solution.value:.2f}")
    230 -> 0.00
    ```
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    check_nonnegative("weight_decay", weight_decay)

    has_default_rate = are_defaults(learning_rate)
    constant_rate = None if callable(learning_rate) else plain(learning_rate)

    # Without weight decay, `update` can be called without the parameters.
    has_weight_decay = may_be_positive(weight_decay)
    transformation = optax.chain(
        optax.add_decayed_weights(weight_decay) if has_weight_decay else optax.identity(),
        _make_scaling(m, lam, momentum, sparse, learning_rate=constant_rate),
        optax.scale_by_learning_rate(plain(learning_rate)),
    )

    if has_default_rate and lam is None and not has_weight_decay and not sparse:
        # This mark asks `minimize` to rescale the problem to the scales for which the defaults were chosen.
        return with_algorithm(tunable(transformation, _ASSUMED_SCALES), "m-fac")
    return with_algorithm(transformation, "m-fac")


def resolve_window_size(m: int | None, d: int, bytes_per_entry: int) -> int:
    """Check the number m of gradients in the window, or choose it for d parameters of `bytes_per_entry` bytes each."""
    if m is None:
        # At this size the Cholesky factorization takes as many operations as the passes over the window.
        balanced_size = math.isqrt(12 * d)
        affordable_size = _MAX_DEFAULT_WINDOW_BYTES // (bytes_per_entry * max(d, 1))
        return max(1, min(_MAX_DEFAULT_WINDOW, d, balanced_size, affordable_size))

    if d and m > d:  # with `optax.masked` there may be no parameters at all
        raise InputError(
            "m", got=m, expected=f"at most the number of parameters, {d}: a larger window costs more than F itself"
        )
    check_fits_in_memory("m", m, m * (d + m) * bytes_per_entry, "a smaller m")
    return int(m)


def _relative_damping(learning_rate: Scalar, d: int) -> Scalar:
    """Return the usual ratio of the default λ to the first gradient's squared norm, for d parameters."""
    if d < _MIN_NETWORK_SIZE:
        return _SAFE_DAMPING

    # With the cube, ten times the default rate leads from the small damping to the safe one.
    damping = _SMALL_DAMPING * (learning_rate / _DEFAULT_LEARNING_RATE) ** 3
    if is_traced(damping):
        return jnp.clip(damping, _SMALL_DAMPING, _SAFE_DAMPING)
    return float(np.clip(damping, _SMALL_DAMPING, _SAFE_DAMPING))


def default_damping(squared_gradient_norm: Array, parameter_norm: Array, learning_rate: Scalar, d: int) -> Array:
    """Return the default λ for the first gradient g, at the d parameters x. The norms may be tensors of PyTorch too.

    The first step has a length of at most η |g| / λ. So λ is raised from its usual value until that length is
    `_MAX_RELATIVE_STEP` · |x|, but not beyond the safe damping.
    """
    min_damping = _relative_damping(learning_rate, d) * squared_gradient_norm
    max_damping = _SAFE_DAMPING * squared_gradient_norm
    max_step = (_MAX_RELATIVE_STEP * parameter_norm).clip(min=_TINY)
    limiting_damping = learning_rate * squared_gradient_norm**0.5 / max_step
    return limiting_damping.clip(min=min_damping, max=max_damping)


def _record_gradient(
    state: MFacState, gradient: PyTree, params: PyTree | None, learning_rate: Scalar | None
) -> MFacState:
    """Return the state with a gradient written over the oldest one in the window, and with the damping initialized.

    If the state has a mask of the unpruned coordinates, the other coordinates of the gradient are set to 0.
    """
    parameter_count = state.window.rows.shape[1]
    if trees.flat_size(gradient) != parameter_count:
        raise InputError(
            "state",
            got=f"a window of {parameter_count} parameters",
            expected=f"one of the gradient's {trees.flat_size(gradient)}",
        )

    flat_gradient = flatten_or_empty(gradient).astype(state.window.rows.dtype)
    if state.mask is not None:
        flat_gradient = jnp.where(state.mask, flat_gradient, 0)
    window = write(state.window, flat_gradient)
    if state.default_damping is None:  # the user has given the damping
        return state._replace(window=window)

    def compute_first_damping() -> Array:
        squared_norm = jnp.vdot(flat_gradient, flat_gradient, precision="highest")
        if params is None or learning_rate is None:
            damping = _SAFE_DAMPING * squared_norm
        else:
            damping = default_damping(squared_norm, trees.norm(params), learning_rate, parameter_count)
        return damping.astype(jnp.result_type(state.default_damping))

    # A damping of 0 is not set yet, and the first nonzero gradient sets it.
    damping = jax.lax.cond(state.default_damping > 0, lambda: state.default_damping, compute_first_damping)
    return state._replace(window=window, default_damping=damping)


def _choose_damping(state: MFacState, lam: float | None) -> Scalar:
    """Return the user's damping `lam`, or the default one. While all gradients are zero, any positive number serves."""
    if state.default_damping is not None:
        return jnp.where(state.default_damping > 0, state.default_damping, 1)
    assert lam is not None
    return lam
