"""`loss_surface`: the loss of a network along one or two directions, or along the line to another model."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, cast

import numpy as np
from jaxtyping import PRNGKeyArray, PyTree
from numpy.typing import ArrayLike

from ..core.errors import InputError
from ..core.results._outcome import Outcome
from ..core.results._plots import LINE_COLORS, add_grid, open_figure
from ._directions import connect_models, read_directions
from ._landscape import Landscape

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_NUM_POINTS = 21  # along each direction by default: odd, so that the middle is among them
_NUM_LEVELS = 16  # of the contours
_MIN_LOGARITHMIC_RATIO = 10  # of the highest loss to the lowest; above it, even levels would hide the valley


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class LossSurface(Outcome):
    """The mean loss around a model whose own is `loss`.

    - `losses[i, j]`: the loss at the coordinates `grid[0][i]` and `grid[1][j]`; infinite where it is not finite.
    - `barrier`: the greatest height of these losses above the chord to another model; None for directions.
    """

    grid: tuple[np.ndarray, ...]
    losses: np.ndarray
    loss: float
    barrier: float | None

    def __str__(self) -> str:
        text = f"loss {self.loss:.4g}; from {self.losses.min():.4g} to {self.losses.max():.4g} on the grid"
        return text if self.barrier is None else f"{text}; barrier {self.barrier:.4g}"

    __repr__ = __str__

    def plot(self, ax: Axes | None = None) -> Figure:
        """Draw a curve for one direction, or contours for two, into `ax` or a new figure. A dot marks the model."""
        ax = ax or open_figure(5.2, 3.8).subplots()
        losses = np.ma.masked_invalid(self.losses)
        if losses.ndim == 1:
            ax.plot(self.grid[0], losses, ".-", color=LINE_COLORS[0])
            label = "step" if self.barrier is None else f"way to the other model; barrier {self.barrier:.3g}"
            ax.set(xlabel=label, ylabel="loss")
            add_grid(ax)
        else:
            is_logarithmic = 0 < _MIN_LOGARITHMIC_RATIO * losses.min() < losses.max()
            levels = np.geomspace(losses.min(), losses.max(), _NUM_LEVELS) if is_logarithmic else _NUM_LEVELS
            contours = ax.contourf(*self.grid, losses.T, levels=levels, norm="log" if is_logarithmic else None)
            ax.figure.colorbar(contours, ax=ax, label="loss", format="%.3g")
            ax.set(xlabel="first direction", ylabel="second direction")
        ax.plot(0, self.loss if losses.ndim == 1 else 0, "o", color=LINE_COLORS[1], markeredgecolor="white")
        return cast("Figure", ax.figure)


def loss_surface(
    loss: Callable[..., PyTree],
    model: PyTree,
    batches: Iterable[PyTree],
    directions: PyTree = None,
    *,
    to: PyTree = None,
    grid: ArrayLike | tuple[ArrayLike, ArrayLike] | None = None,
    key: PRNGKeyArray | int = 0,
    progress: bool | str = "auto",
) -> LossSurface:
    """The loss at the weights x + a d₁ + b d₂ for a grid of coordinates a and b, or on the line to another model.

    **Arguments:**
    - `loss`, `model`, `batches`, `key`, `progress`: as for `spectrum`. All points use the same dropout masks.
    - `directions`: a list of one or two directions in the shape of a gradient, such as the vectors of a `Spectrum`. Or
      the number of random directions, by default 2. In these, each filter or unit has the norm of its weights, and
      biases and normalization layers stay fixed (H. Li et al., 2018, arXiv 1712.09913).
    - `to`: in place of directions, another model of the same form, or its `state_dict`. It lies at the coordinate 1.
      Running statistics and frozen weights are interpolated too.
    - `grid`: the coordinates, or a pair with those of each direction. By default 21 from −1 to 1, or with `to` from 0.

    **Returns:** a `LossSurface`: `print` it, or call its `plot()`.

    **Raises:** `InputError` as `top_eigenvalues` does, and for a direction or a model of another shape.

    **Example:** Two minima with a hill between them.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda w, targets: (w**2 - targets) ** 2
    >>> print(fl.diagnosis.loss_surface(loss, jnp.ones(3), [jnp.ones(3)], to=-jnp.ones(3)).barrier)
    1.0
    ```
    """
    if to is not None and directions is not None:
        raise InputError("directions", got="some, together with `to`", expected="only one of the two")
    landscape = Landscape(loss, model, batches, None, None, key)
    vectors = read_directions(landscape, 2 if directions is None else directions) if to is None else []
    default_grid = np.linspace(-1 if to is None else 0, 1, _NUM_POINTS)
    axes = _read_grid(default_grid if grid is None else grid, num_directions=len(vectors) or 1)

    def loss_along_vectors(*coordinates: float) -> float:
        return landscape.loss_along(sum(a * vector for a, vector in zip(coordinates, vectors, strict=True)))

    compute_loss = loss_along_vectors if to is None else connect_models(landscape, to)
    other_loss = None if to is None else compute_loss(1.0)
    if other_loss == np.inf:
        raise InputError("to", got="a model whose loss is not finite", expected="one with a finite loss")

    points = list(itertools.product(*(axis.tolist() for axis in axes)))
    with landscape.showing_progress("loss_surface", len(points) * len(landscape.batches), progress):
        losses = np.reshape([compute_loss(*point) for point in points], [len(axis) for axis in axes])

    barrier = None
    if other_loss is not None:
        (t,) = axes
        heights = losses - ((1 - t) * landscape.value + t * other_loss)
        barrier = float(np.max(heights[(t > 0) & (t < 1)], initial=0))
    return LossSurface(grid=axes, losses=losses, loss=landscape.value, barrier=barrier)


def _read_grid(grid: PyTree, num_directions: int) -> tuple[np.ndarray, ...]:
    """Return an array of coordinates for each direction."""
    try:
        axes = tuple(np.array(axis, np.float64) for axis in (grid if np.ndim(grid[0]) else [grid] * num_directions))
    except (TypeError, ValueError, LookupError):
        axes = ()
    if len(axes) != num_directions or not all(a.ndim == 1 and len(a) > 1 and np.isfinite(a).all() for a in axes):
        raise InputError("grid", got=repr(grid), expected="two or more finite coordinates, or such for each direction")
    return axes
