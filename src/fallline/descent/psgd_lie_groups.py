"""PSGD: SGD with a preconditioner P = QᵀQ that is fitted to curvature within a matrix Lie group.

Minimizes E f(x) from gradients g and, in each step, a pair (v, h) of a random vector v ~ N(0, I) and

    Newton:  h = H v, on the batch of g;      Fisher:  h = g + δ v

Q moves along the relative gradient of E[hᵀPh + vᵀP⁻¹v] (`fallline.descent.lie_groups` has the groups), and then

    x ← x − η clip(QᵀQ g)

so that P tends to |H|⁻¹ = (H²)^{−1/2} (Newton; with a noisy Hessian to (H² + E δH²)^{−1/2}), or to (F + δ²I)^{−1/2}
with F the second moment of g (Fisher).

| paper      | here                       |
|------------|----------------------------|
| μ          | `step`                     |
| N          | `normalizer`               |
| q₀         | `scale`: Q starts as q₀ I  |
| δ          | `damping`                  |
| group of Q | `group`                    |

Source: X.-L. Li, *Learning Preconditioners on Lie Groups*, ICLR 2019, published as *Preconditioner on Matrix Lie Group
for SGD* (arXiv 1809.10232); clipping, defaults and normalizers after the author's code.

Guarantee: Q stays in its group for μ < 1, and the fit does not depend on the coordinates: with B in the group,
(Q B^{−T}, B⁻¹v, Bᵀh) is fitted to Q' B^{−T} where (Q, v, h) is fitted to Q'. None on the minimization.

Departures: the fits move in the author's directions, but some divide by another N. Their spectral norms are estimated
with one product by the matrix, where the author's code takes two. `LowRank` moves U and V as for "second" whatever the
normalizer, and with "second" has a tighter bound for the gradient of d. The low-rank group is from a later paper. The
defaults N = "second" and μ = 0.1 are from the author's later code; the first code has "max" and 0.01. μ = 1 is
rejected, because it can make a diagonal entry zero.

With "newton" the steps are like Newton's: use learning rates of 0.02 to 0.1 (up to 1 without noise). With "fisher" they
are like Adam's: 0.002 to 0.01, since P is F^{−1/2}, not F⁻¹. The default group is `Kronecker` for matrices and
`Diagonal()` for all other arrays. A side of a matrix is dense unless it is longer than 1,024 and than twice the other,
as the vocabulary of an embedding is: then it is diagonal. The affine groups need a bias as the last row of its matrix,
in one array.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Int, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.algorithms.extra_arguments import check_extra_arguments
from ..core.arrays import trees
from ..core.errors import (
    InputError,
    check_choice,
    check_flag,
    check_fraction,
    check_nonnegative,
    check_positive,
    check_rate_or_schedule,
    is_traced,
)
from ..parts._transformations import make_extra_args_transformation
from ..parts.sampling import key_of
from ._leaves import at_least_float32_dtype, check_real_arrays
from .lie_groups import NORMALIZERS, Diagonal, Fit, Group, Kronecker, Normalizer

__all__ = ["psgd_lie_groups", "scale_by_psgd"]

Curvature = Literal["newton", "fisher"]
GroupChoice = Group | Callable[[Array], Group] | None

_ALWAYS_DENSE_LENGTH = 1024  # up to this length a side is dense by default, whatever the other one


class PSGDState(NamedTuple):
    """Steps so far, the key for the next step, and the preconditioner of each block, in at least float32."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    key: Array
    fits: tuple[Fit, ...]


def scale_by_psgd(
    curvature: Curvature = "newton",
    group: Group | Callable[[Array], Group] | None = None,
    step: float = 0.1,
    scale: float | None = 1.0,
    *,
    normalizer: Normalizer = "second",
    damping: float = 1e-3,
    clip: float | None = None,
    probability: float = 1.0,
    whole: bool = False,
    key: int | Array = 0,
) -> optax.GradientTransformation:
    """Multiply the gradient g by a preconditioner P = QᵀQ, and clip it. Chain it with a learning rate in `optax.chain`.

    In each step Q is fitted to a pair (v, h) of a random vector and its image: h = H v for "newton", and h = g + δ v
    for "fisher".

    **Arguments:**
    - `curvature`: "newton", whose `update` needs the extra arguments `vector` and `hvp`; or "fisher", which needs none.
    - `group`: a group of `fallline.descent.lie_groups`, or a function from a leaf to its group. Leaves with three or
      more axes are reshaped to matrices that keep the last axis. Leaves on which the group cannot act get `Diagonal()`.
    - `step`: μ, in (0, 1); `normalizer`: N.
    - `scale`: q₀ > 0, or None: (‖v‖²/‖h‖²)^{1/4} of the first pair.
    - `damping`: δ ≥ 0 for "fisher"; `clip`: the largest norm of P g over all leaves, or None.
    - `probability`: the probability that a step updates the preconditioner, in (0, 1]. Every step needs the pair.
    - `whole`: apply one group to all leaves as one vector.
    - `key`: an integer or a key, for the random vectors of "fisher" and for `probability`.

    **Raises:** `InputError` for values out of range; in `init`, for parameters that are not real, and where a group
    does not act on a leaf or is larger than memory; in `update`, for a pair that is missing.
    """
    check_choice("curvature", curvature, ("newton", "fisher"))
    check_choice("normalizer", normalizer, NORMALIZERS)
    check_flag("whole", whole)
    check_positive("step", step)
    check_fraction("step", step)
    check_nonnegative("damping", damping)
    check_positive("probability", probability)
    if not is_traced(probability) and float(probability) > 1:
        raise InputError("probability", got=probability, expected="a number above 0 and at most 1")
    if scale is not None:
        check_positive("scale", scale)
    if clip is not None:
        check_positive("clip", clip)
    _check_group(group, whole)
    key = key_of(key, "PSGD")

    # A probability that is an array may be traced, and so is not read.
    skips_some_fits = not isinstance(probability, int | float) or probability < 1

    def blocks(tree: PyTree) -> list[Array]:
        """Arrange a pytree as the arrays that have a preconditioner each, in at least float32."""
        leaves = jax.tree.leaves(tree)
        if whole:
            return [trees.flatten(tree)] if leaves else []
        return [_as_block(leaf.astype(at_least_float32_dtype(leaf))) for leaf in leaves]

    def init(params: PyTree) -> PSGDState:
        """Start the factor Q of each block as a multiple of the identity."""
        check_real_arrays("params", params)
        param_blocks = blocks(params)
        groups = _assign_groups(group, param_blocks, whole)
        keys = jax.random.split(key, len(param_blocks) + 1)
        initial_scale = 1.0 if scale is None else scale

        fits: list[Fit] = []
        for block_group, block, block_key in zip(groups, param_blocks, keys[1:], strict=True):
            block_group.check(block.shape, block.dtype)
            fits.append(block_group.init(block.shape, initial_scale, block.dtype, block_key))
        return PSGDState(count=jnp.zeros((), jnp.int32), key=keys[0], fits=tuple(fits))

    def apply(updates: PyTree, state: PSGDState, vector: PyTree | None, hvp: PyTree | None) -> tuple[PyTree, PSGDState]:
        """Fit the preconditioners to random vectors and their images, and precondition the gradient."""
        gradients = blocks(updates)
        groups = _assign_groups(group, gradients, whole)
        next_key, vector_key, coin_key, fit_key = jax.random.split(state.key, 4)

        # The Fisher type draws v and uses the image g + δ v. The Newton type receives v and H v from the caller.
        if vector is None:
            vectors = trees.normal_like(vector_key, gradients)
            images = [g + jnp.asarray(damping, g.dtype) * v for g, v in zip(gradients, vectors, strict=True)]
        else:
            vectors = blocks(vector)
            images = blocks(hvp)

        # A fit holds the factor Q of one block. Without a given scale, the first step chooses the scale of Q.
        fits = list(state.fits)
        if scale is None:
            fits = _scale_first_fits(groups, fits, vectors, images, state.count)

        def refit(fits: list[Fit]) -> list[Fit]:
            return _update_fits(groups, fits, vectors, images, step, normalizer, fit_key)

        if fits and skips_some_fits:
            fits = jax.lax.cond(jax.random.uniform(coin_key) < probability, refit, lambda fits: fits, fits)
        elif fits:
            fits = refit(fits)

        directions = [
            block_group.precondition(fit, g) for block_group, fit, g in zip(groups, fits, gradients, strict=True)
        ]
        if clip is not None and directions:
            directions = _clip_by_norm(directions, clip)

        count = jnp.asarray(optax.safe_increment(state.count))
        return _join_blocks(directions, updates, whole), PSGDState(count, next_key, tuple(fits))

    def newton(
        updates: PyTree,
        state: PSGDState,
        params: PyTree | None = None,
        *,
        vector: PyTree | None = None,
        hvp: PyTree | None = None,
        **extra_args: object,
    ) -> tuple[PyTree, PSGDState]:
        del params, extra_args
        check_extra_arguments(updates, vector=vector, hvp=hvp)
        return apply(updates, state, vector, hvp)

    def fisher(
        updates: PyTree, state: PSGDState, params: PyTree | None = None, **extra_args: object
    ) -> tuple[PyTree, PSGDState]:
        del params, extra_args
        return apply(updates, state, None, None)

    return make_extra_args_transformation(init, newton if curvature == "newton" else fisher)


def psgd_lie_groups(
    learning_rate: optax.ScalarOrSchedule,
    curvature: Curvature = "newton",
    group: Group | Callable[[Array], Group] | None = None,
    step: float = 0.1,
    scale: float | None = 1.0,
    *,
    normalizer: Normalizer = "second",
    damping: float = 1e-3,
    clip: float | None = None,
    probability: float = 1.0,
    whole: bool = False,
    key: int | Array = 0,
) -> optax.GradientTransformation:
    """PSGD (Li 2019): a preconditioner in a matrix Lie group, of Newton or Fisher type.

    **Arguments:** `learning_rate` η, a number or a schedule; `curvature`, `group`, `step`, `scale`, `normalizer`,
    `damping`, `clip`, `probability`, `whole` and `key` as for `scale_by_psgd`.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` as `scale_by_psgd`.

    **Example:** A quadratic with condition number 10⁴. The preconditioner learns the scales.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda x: jnp.sum(jnp.array([0.01, 1.0, 100.0]) * (x - 1) ** 2) / 2
    >>> solver = fl.optimizer(fl.descent.psgd_lie_groups, learning_rate=0.1, clip=1.0)
    >>> print(fl.minimize(loss, jnp.zeros(3), solver, key=0).x.round(2))
    [1. 1. 1.]
    ```
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    preconditioning = scale_by_psgd(
        curvature,
        group,
        step,
        scale,
        normalizer=normalizer,
        damping=damping,
        clip=clip,
        probability=probability,
        whole=whole,
        key=key,
    )
    return with_algorithm(optax.chain(preconditioning, optax.scale_by_learning_rate(learning_rate)), "psgd-lie-groups")


def _check_group(group: GroupChoice, whole: bool) -> None:
    """Require a group, or a function that chooses one for each leaf. With `whole`, only a group will do."""
    if group is not None and not isinstance(group, Group) and not callable(group):
        raise InputError(
            "group", got=type(group).__name__, expected="a group such as Kronecker(), or a function of a leaf"
        )
    if whole and not isinstance(group, Group):
        raise InputError("group", got=group, expected="a group of vectors such as LowRank(10), with whole=True")


def _as_block(leaf: Array) -> Array:
    """Reshape a scalar to a vector, and an array of more than two axes to a matrix that keeps the last one."""
    if leaf.ndim == 0:
        return leaf.reshape(1)
    if leaf.ndim > 2:
        return leaf.reshape(-1, leaf.shape[-1])
    return leaf


def _assign_groups(group: GroupChoice, blocks: list[Array], whole: bool) -> list[Group]:
    """Return the group of each block. A block on which the user's group cannot act gets the diagonal one."""
    if group is None:
        return [default_group(block.shape) for block in blocks]
    if not isinstance(group, Group):
        return [group(block) for block in blocks]
    if whole or isinstance(group, Diagonal):
        return [group] * len(blocks)

    axes = 2 if isinstance(group, Kronecker) else 1
    return [group if block.ndim == axes else Diagonal() for block in blocks]


def default_group(shape: tuple[int, ...]) -> Group:
    """Choose a group for an array of this shape, whose state is at most a few times as large if the array is large."""
    if len(shape) != 2:
        return Diagonal()
    rows, columns = shape
    max_dense_length = max(_ALWAYS_DENSE_LENGTH, 2 * min(shape))
    return Kronecker(
        left="dense" if rows <= max_dense_length else "diagonal",
        right="dense" if columns <= max_dense_length else "diagonal",
    )


def _scale_first_fits(
    groups: list[Group], fits: list[Fit], vectors: list[Array], images: list[Array], count: Array
) -> list[Fit]:
    """In the first step, multiply each factor Q by (‖v‖²/‖h‖²)^{1/4}, the best scale for its pair (v, h)."""
    scaled_fits = []
    for group, fit, v, h in zip(groups, fits, vectors, images, strict=True):
        v_squared = jnp.sum(v**2)
        h_squared = jnp.sum(h**2)
        best_scale = (v_squared / jnp.maximum(h_squared, jnp.finfo(h.dtype).tiny)) ** 0.25
        should_scale = (count == 0) & (h_squared > 0)
        scaled_fits.append(group.rescaled(fit, jnp.where(should_scale, best_scale, 1).astype(h.dtype)))
    return scaled_fits


def _update_fits(
    groups: list[Group],
    fits: list[Fit],
    vectors: list[Array],
    images: list[Array],
    step: float,
    normalizer: Normalizer,
    key: Array,
) -> list[Fit]:
    """Move the factor Q of each block one step toward its pair of a vector v and an image h."""
    keys = jax.random.split(key, len(fits))
    new_fits = []
    for group, fit, v, h, block_key in zip(groups, fits, vectors, images, keys, strict=True):
        new_fits.append(trees.cast_like(group.update(fit, v, h, step, normalizer, block_key), fit))
    return new_fits


def _clip_by_norm(blocks: list[Array], max_norm: float) -> list[Array]:
    """Scale all blocks down by one factor, so that their joint norm is at most `max_norm`."""
    norm = trees.norm(blocks)
    factor = jnp.where(norm > max_norm, max_norm / norm, 1.0)
    return [factor.astype(block.dtype) * block for block in blocks]


def _join_blocks(blocks: list[Array], template: PyTree, whole: bool) -> PyTree:
    """Arrange the blocks as a pytree again, with the shapes and dtypes of `template`."""
    leaves, structure = jax.tree.flatten(template)
    if not leaves:
        return template
    if whole:
        return trees.unflatten(blocks[0], template)
    new_leaves = [block.reshape(jnp.shape(leaf)).astype(leaf.dtype) for block, leaf in zip(blocks, leaves, strict=True)]
    return jax.tree.unflatten(structure, new_leaves)
