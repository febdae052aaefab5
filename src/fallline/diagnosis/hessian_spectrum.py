"""`spectrum`: both ends, the trace and the density of the eigenvalues of a network's Hessian."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, cast

import numpy as np
from jaxtyping import PRNGKeyArray, PyTree

from ..core.errors import InputError, check_count, check_counts, check_positive
from ..core.models.model import Vector
from ..core.results._outcome import Outcome
from ..core.results._plots import LINE_COLORS, hide_frame, open_figure
from ..core.running.progress import ProgressBar, check_progress_option
from ..parts.lanczos_in_place import inner
from ._hessian_lanczos import HessianLanczos
from ._landscape import Landscape
from .measurements import Estimate

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_MIN_STEPS = 30  # with fewer, the density is crude, and the many zeros of a network can pose as the lower end
_MAX_HALVINGS = 24  # of a step as long as the weights, after which it is lost in float32


@dataclasses.dataclass(frozen=True, eq=False)
class Spectrum(Outcome):
    """The eigenvalues of the Hessian of the mean `loss`, for a model with `size` trained weights.

    - `largest`, `smallest`: eigenvalues, from each end inward. A multiple one may appear only once.
    - `largest_errors`, `smallest_errors`: an eigenvalue lies within this distance of each.
    - `largest_vectors`, `smallest_vectors`: lists of unit eigenvectors in the shape of a gradient; in PyTorch, tensors
      by name. If `is_preconditioned`, they are eigenvectors of R H, and so directions of the weights.
    - `trace`: its `value` and its standard `error`.
    - `density`, `bin_edges`: an estimated histogram of all eigenvalues, with the integral 1.
    - `decrease`: how far the loss falls if `step` times `smallest_vectors[0]` is added to the weights. Both are None
      unless the lowest eigenvalue is negative.
    - `converged`: whether both ends met the tolerance; `products`: the number of products with the Hessian.
    """

    largest: np.ndarray
    largest_errors: np.ndarray
    largest_vectors: list[PyTree]
    smallest: np.ndarray
    smallest_errors: np.ndarray
    smallest_vectors: list[PyTree]
    trace: Estimate
    density: np.ndarray
    bin_edges: np.ndarray
    loss: float
    step: float | None
    decrease: float | None
    converged: bool
    products: int
    size: int
    is_preconditioned: bool

    def __str__(self) -> str:
        matrix = "preconditioned Hessian" if self.is_preconditioned else "Hessian"
        describe = "{:.4g} ± {:.2g}".format
        lines = [
            f"{matrix} of {self.size:,} weights, from {self.products} products",
            f"largest   {', '.join(map(describe, self.largest, self.largest_errors))}",
            f"smallest  {', '.join(map(describe, self.smallest, self.smallest_errors))}",
            f"trace     {describe(*self.trace)}",
        ]
        if self.step is not None:
            lines.append(f"loss      {self.loss:.4g}, and {self.decrease:.2g} less along the lowest eigenvector")
        if not self.converged:
            lines.append("not converged: the true ends may lie further out, so raise `max_steps`")
        return "\n".join(lines)

    def plot(self, ax: Axes | None = None) -> Figure:
        """Draw the density on a logarithmic scale, with both ends marked, into `ax` or a new figure."""
        ax = ax or open_figure(6.4, 3.4).subplots()
        ax.stairs(self.density, self.bin_edges, fill=True, color=LINE_COLORS[0])
        ax.axvline(self.smallest[0], color=LINE_COLORS[1], linestyle=":", label=f"smallest: {self.smallest[0]:.3g}")
        ax.axvline(self.largest[0], color=LINE_COLORS[2], linestyle=":", label=f"largest: {self.largest[0]:.3g}")
        density_of_one = 1 / (self.size * (self.bin_edges[1] - self.bin_edges[0]))
        ax.set(xlabel="eigenvalue", ylabel="density", yscale="log", ylim=(density_of_one / 10, 3 * self.density.max()))
        ax.legend(frameon=False, loc="upper center")
        hide_frame(ax)
        return cast("Figure", ax.figure)


def spectrum(
    loss: Callable[..., PyTree],
    model: PyTree,
    batches: Iterable[PyTree],
    optimizer: object = None,
    optimizer_state: PyTree = None,
    *,
    count: int | tuple[int, int] = 1,
    tolerance: float = 0.02,
    min_steps: int | None = None,
    max_steps: int = 100,
    probes: int = 20,
    max_bytes: float = 2**31,
    key: PRNGKeyArray | int = 0,
    progress: bool | str = "auto",
) -> Spectrum:
    """Both ends of the spectrum of the loss's Hessian H, its trace and its density, from one run of Lanczos' method.

    With an optimizer, the matrix is R^½ H R^½. All products use the same batches and dropout masks.

    **Arguments:**
    - `loss`, `model`, `batches`, `optimizer`, `optimizer_state`: as for `top_eigenvalues`. None of them is changed.
    - `count`: how many eigenvalues at each end, or a pair for the upper and the lower end.
    - `tolerance`: the bound on the error of each, relative to its size, or to 1% of the largest size if that is more.
    - `min_steps`, `max_steps`: the limits on Lanczos steps, by default 30 and 100. More give a finer density.
    - `probes`: the number of random vectors for the trace. Each step, probe and eigenvector costs one product.
    - `max_bytes`: the memory for Lanczos vectors, by default 2 GiB. If `max_steps` of them need more, only three are
      held. Then each step costs two products, and the trace is less precise.
    - `key`: a JAX PRNG key or an integer seed, for dropout and the random vectors.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Spectrum`: `print` it, or call its `plot()`.

    **Raises:** `InputError` as `top_eigenvalues` does.

    **Example:** A saddle point.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda w, curvatures: curvatures * w**2 / 2 + w**4 / 4
    >>> result = fl.diagnosis.spectrum(loss, jnp.zeros(2), [jnp.array([-1.0, 6.0])])
    >>> print(result.largest.round(2), result.smallest.round(2), round(result.decrease, 3))
    [3.] [-0.5] 0.125
    ```
    """
    counts = count if isinstance(count, tuple | list) else (count, count)
    if len(counts) != 2:
        raise InputError("count", got=count, expected="a whole number, or a pair for the upper and the lower end")
    check_counts("count", counts, 1)
    num_largest, num_smallest = map(int, counts)
    check_positive("tolerance", tolerance)
    check_count("min_steps", 1 if min_steps is None else min_steps, 1)
    check_count("max_steps", max_steps, max(num_largest, num_smallest, min_steps or 1))
    check_count("probes", probes, 2)
    check_positive("max_bytes", max_bytes)
    check_progress_option(progress)
    landscape = Landscape(loss, model, batches, optimizer, optimizer_state, key)

    pass_numbers = itertools.count(1)
    with contextlib.closing(ProgressBar("spectrum", None, progress)) as bar:
        landscape.before_each_pass = lambda: bar.update(next(pass_numbers), "passes")
        with landscape.hessian(landscape.indices) as product:
            lanczos = HessianLanczos(landscape, product, int(max_steps), max_bytes)
            converged = lanczos.run(num_largest, num_smallest, tolerance, min_steps or _MIN_STEPS)
            ascending = range(len(lanczos.values))
            upper, lower = ascending[::-1][:num_largest], ascending[:num_smallest]
            pairs = lanczos.compute_eigenpairs(sorted({*upper, *lower}))
            trace = lanczos.estimate_trace(list(pairs.values()), int(probes))

        directions = {index: _to_direction(pair.vector, landscape.sqrt_rates) for index, pair in pairs.items()}
        is_negative = pairs[0].value < -lanczos.rounding_error
        decrease, step = _search_line(landscape, directions[0]) if is_negative else (None, None)

    density, bin_edges = lanczos.estimate_density()
    return Spectrum(
        largest=np.array([pairs[index].value for index in upper]),
        largest_errors=np.array([pairs[index].error for index in upper]),
        largest_vectors=[landscape.to_model_shape(directions[index]) for index in upper],
        smallest=np.array([pairs[index].value for index in lower]),
        smallest_errors=np.array([pairs[index].error for index in lower]),
        smallest_vectors=[landscape.to_model_shape(directions[index]) for index in lower],
        trace=trace,
        density=density,
        bin_edges=bin_edges,
        loss=landscape.value,
        step=step,
        decrease=decrease,
        converged=converged,
        products=lanczos.products,
        size=landscape.size,
        is_preconditioned=landscape.sqrt_rates is not None,
    )


def _to_direction(vector: Vector, sqrt_rates: Vector | None) -> Vector:
    """Turn a unit eigenvector u of S H S, with S = diag(sqrt_rates), into the unit direction S u, in place."""
    if sqrt_rates is not None and (vector * sqrt_rates).any():  # S u is 0 among weights that are not optimized
        vector *= sqrt_rates
        vector /= inner(vector, vector) ** 0.5
    return vector


def _search_line(landscape: Landscape, direction: Vector) -> tuple[float, float]:
    """Halve a step to either side until the loss's decrease stops growing. Return that decrease and its signed step."""
    weights = landscape.flatten(landscape.x)
    longest = max(inner(weights, weights) ** 0.5, 1.0)
    best = 0.0, 0.0
    for length in (longest / 2**k for k in range(_MAX_HALVINGS)):
        trials = [(landscape.value - landscape.mean_loss(landscape.x, t * direction), t) for t in (length, -length)]
        if best[0] > 0 and max(trials) < best:
            break
        best = max(best, *trials, key=lambda trial: trial[0])
    return best
