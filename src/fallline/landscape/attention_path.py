"""Training of softmax attention, and its regularization path: the best W of each norm R, for R → ∞.

With labels Yᵢ = ±1 and a head h, a vector or any function, that reads what attention returns,

    L(W) = mean log (1 + exp(−Yᵢ h(Xᵢᵀ softmax(XᵢWzᵢ))))          path:  argmin L(W)  over ‖W‖ ≤ R

The path has the same limits in direction as training without regularization: see `transformers_as_svm`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..core import trees
from ..core.errors import InputError, check_choice, check_flag, check_positive, guard
from ..core.result import Quality, Result
from ..core.status import Ending, Status
from ..parts.endings import ended
from ..parts.scaling import column_scales, warn_if_unscaled
from .attention_inputs import read_samples

__all__ = ["AttentionPath", "attention_loss", "attention_path"]

_CLOSE = 0.05  # the largest gap of a stationary point, as a share of what it has gained
_STEPS = 1000  # for each radius
_SHARES = 0.5 ** np.arange(24)  # of the way to the corner of the ball that are tried


def attention_loss(W: Any, tokens: Any, queries: Any, labels: Any, head: Any) -> Float[Array, ""]:
    """The mean logistic loss of one attention layer with one query a sample.

    **Arguments:** `W` of shape (d, e), or a pair (K, Q) with W = KQᵀ; `tokens` of shape (n, T, d), `queries` (n, e),
    `labels` (n,), 1 or −1; `head`: a vector of length d, or a function from such a vector to a number.
    """
    matrix = W[0] @ W[1].T if isinstance(W, tuple) else W
    weights = jax.nn.softmax(jnp.einsum("ntd,de,ne->nt", tokens, matrix, queries), axis=1)
    read = jnp.einsum("nt,ntd->nd", weights, tokens)
    outputs = jax.vmap(head)(read) if callable(head) else read @ head
    return jnp.mean(jax.nn.softplus(-labels * outputs))


@dataclasses.dataclass(frozen=True, eq=False)
class AttentionPath(Result):
    """For each norm in `radii` the matrix in `weights` and its loss in `losses`; a `Result` whose `x` are the weights.

    `gaps`: by how much the linearized loss falls in each ball; `baseline`: the loss of W = 0; `steps`: of all radii.
    """

    radii: Float[np.ndarray, " r"]
    weights: Float[np.ndarray, "r d e"]
    losses: Float[np.ndarray, " r"]
    gaps: Any = 0.0
    baseline: float = math.nan
    steps: int = 0
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> Float[np.ndarray, "r d e"]:
        return self.weights

    @property
    def status(self) -> Status:
        is_stationary = np.all(self.gaps <= _CLOSE * (self.baseline - self.losses) + 1e-12)
        return ended("attention_path", Ending.CONVERGED if is_stationary else Ending.STEP_LIMIT, self.steps)

    @property
    def quality(self) -> Quality:
        return Quality("last loss", float(self.losses[-1]), self.baseline, "even attention")

    def correlations(self, W: Any) -> Float[np.ndarray, " r"]:
        """The cosine of the angle between each matrix and `W`, such as that of a `TokenSVM`."""
        other = np.asarray(W, float)
        sizes = np.linalg.norm(self.weights, axis=(1, 2)) * np.linalg.norm(other)
        return np.sum(self.weights * other, axis=(1, 2)) / sizes

    def __str__(self) -> str:
        rows = zip(self.radii, self.losses, strict=True)
        return self.summary("norm      loss", *(f"{radius:<10.4g}{loss:.6g}" for radius, loss in rows))


def attention_path(
    tokens: Any,
    queries: Any,
    labels: Any,
    head: Array | Callable[[Array], Array],
    radii: Sequence[float] | None = None,
    norm: str = "frobenius",
    *,
    standardize: bool = False,
) -> AttentionPath:
    """Minimize `attention_loss` over W of norm at most R, for growing R, each from the solution before.

    It takes steps toward the point of the ball that the gradient points to (Frank and Wolfe 1956), in float64. The
    loss is not convex: what is found is a local minimum.

    **Arguments:**
    - `tokens`, `queries`, `labels`, `head`: as for `attention_loss`; labels may also be 1 and 0.
    - `radii`: by default 1, 2, 4, … 64, where tokens and queries of norm 1 on average are the unit.
    - `norm`: "frobenius" or "nuclear".
    - `standardize`: whether norms and default radii are those for standardized tokens. The weights are in the units
      of `tokens` either way. Without it there is a warning where those decide the answer.

    **Raises:** `InputError` for data of another kind.
    """
    check_choice("norm", norm, ("frobenius", "nuclear"))
    x, z, _, shape = read_samples(tokens, queries, None)
    if len(shape) > 1:
        raise InputError("queries", f"shape {np.shape(queries)}", f"({len(x)}, e): one for each sample")
    try:
        signs = np.asarray(labels, float)
    except (TypeError, ValueError):
        signs = np.zeros(0)
    signs = 2 * signs - 1 if np.all((signs == 0) | (signs == 1)) and signs.any() else signs
    if signs.shape != shape or not np.all(np.abs(signs) == 1):
        raise InputError(
            "labels", trees.describe(labels), f"an array of shape {shape} with entries 1 and −1, or 1 and 0"
        )
    check_flag("standardize", standardize)
    rows, units, warnings = x.reshape(-1, x.shape[2]), np.ones((x.shape[2], 1)), ()
    if standardize:  # attention does not change when all tokens move
        scales = column_scales(rows)
        rows, units = scales.standardize(rows), scales.scale[:, None]
    else:
        warnings = warn_if_unscaled("tokens", rows, origin_matters=radii is None)
    if radii is None:
        sizes = np.mean(np.linalg.norm(rows, axis=1)) * np.mean(np.linalg.norm(z, axis=1))
        radii = (2.0 ** np.arange(7) / sizes).tolist()
    sizes = [] if isinstance(radii, str) or not np.iterable(radii) else list(radii)
    if not sizes:
        raise InputError("radii", repr(radii), "a sequence of numbers above 0")
    for radius in sizes:
        check_positive("radii", radius)
    with jax.enable_x64(True):
        reads = head if callable(head) else jnp.asarray(_vector(head, x.shape[2]))
        data = jnp.asarray(x), jnp.asarray(z), jnp.asarray(signs), reads
        start = jnp.zeros((x.shape[2], z.shape[1]))
        guard("head", "a function", lambda: jax.eval_shape(lambda W: attention_loss(W, *data), start))
        ordered = np.sort(np.asarray(sizes, float))
        *found, steps = map(np.asarray, _follow(data, start, units, jnp.asarray(ordered), norm == "nuclear"))
        baseline = float(attention_loss(start, *data))
        return AttentionPath(ordered, found[0] / units, found[1], found[2], baseline, int(steps.sum()), warnings)


def _vector(head: Any, d: int) -> Float[np.ndarray, " d"]:
    try:
        v = np.asarray(head, float)
    except (TypeError, ValueError):
        v = np.zeros(0)
    if v.shape != (d,) or not np.all(np.isfinite(v)):
        raise InputError("head", trees.describe(head), f"a finite vector of length {d}, or a function of such vectors")
    return v


@eqx.filter_jit
def _follow(data: Any, start: Array, units: Any, radii: Float[Array, " r"], nuclear: bool) -> tuple[Array, ...]:
    def loss(W: Array) -> Array:
        return attention_loss(W / units, *data)

    def corner(gradient: Array, radius: Array) -> Array:
        """The point of the ball with the least inner product with the gradient."""
        if nuclear:
            left, _, right = jnp.linalg.svd(gradient, full_matrices=False)
            return -radius * jnp.outer(left[:, 0], right[0])
        return -radius * gradient / jnp.maximum(jnp.linalg.norm(gradient), jnp.finfo(gradient.dtype).tiny)

    def minimize(start: Array, radius: Array) -> tuple[Array, tuple[Array, ...]]:
        def step(carry: tuple[Array, Array, Array, Array]) -> tuple[Array, Array, Array, Array]:
            W, value, _, steps = carry
            way = corner(jax.grad(loss)(W), radius) - W
            values = jax.vmap(lambda share: loss(W + share * way))(jnp.asarray(_SHARES))
            best = jnp.argmin(values)
            better = values[best] < value
            return (
                jnp.where(better, W + jnp.asarray(_SHARES)[best] * way, W),
                jnp.minimum(value, values[best]),
                better,
                steps + 1,
            )

        begun = (start, loss(start), jnp.bool_(True), jnp.int32(0))
        found, value, _, steps = jax.lax.while_loop(lambda carry: carry[2] & (carry[3] < _STEPS), step, begun)
        gradient = jax.grad(loss)(found)
        return found, (found, value, jnp.vdot(gradient, found - corner(gradient, radius)), steps)

    return jax.lax.scan(minimize, start, radii)[1]
