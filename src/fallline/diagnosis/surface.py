"""`loss_surface`: the loss of a network along one or two directions, or along the line to another model."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Callable, Iterable
from numbers import Integral
from typing import TYPE_CHECKING, cast

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PRNGKeyArray, PyTree
from numpy.typing import ArrayLike

from ..core.arrays.inputs import split_parameters
from ..core.errors import InputError
from ..core.models import adapt, is_tensor, is_torch_module
from ..core.models.model import Vector, is_weight
from ..core.models.torch_model import TorchModel
from ..core.models.torch_state import preserving_module
from ..core.results._outcome import Outcome
from ..core.results._plots import LINE_COLORS, add_grid, open_figure
from ..core.running.progress import check_progress_option, iterate_with_progress
from ._landscape import Landscape

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_NUM_POINTS = 21  # along each direction by default: odd, so that the middle is among them
_NUM_LEVELS = 16  # of the contours
_MIN_LOGARITHMIC_RATIO = 10  # of the highest loss to the lowest; above it, even levels would hide the valley


@dataclasses.dataclass(frozen=True, eq=False)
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
    check_progress_option(progress)
    if to is not None and directions is not None:
        raise InputError("directions", got="some, together with `to`", expected="only one of the two")
    landscape = Landscape(loss, model, batches, None, None, key)
    vectors = _read_directions(landscape, 2 if directions is None else directions) if to is None else []
    default_grid = np.linspace(-1 if to is None else 0, 1, _NUM_POINTS)
    axes = _read_grid(default_grid if grid is None else grid, num_directions=len(vectors) or 1)

    def loss_along_vectors(*coordinates: float) -> float:
        return landscape.mean_loss(landscape.x, sum(a * vector for a, vector in zip(coordinates, vectors, strict=True)))

    compute_loss = loss_along_vectors if to is None else _connect_models(landscape, to)
    other_loss = None if to is None else compute_loss(1.0)
    if other_loss == np.inf:
        raise InputError("to", got="a model whose loss is not finite", expected="one with a finite loss")

    points = list(itertools.product(*(axis.tolist() for axis in axes)))
    values = [compute_loss(*point) for point in iterate_with_progress("loss_surface", points, len(points), progress)]
    losses = np.reshape(values, [len(axis) for axis in axes])

    barrier = None
    if other_loss is not None:
        (t,) = axes
        heights = losses - ((1 - t) * landscape.value + t * other_loss)
        barrier = float(np.max(heights[(t > 0) & (t < 1)], initial=0))
    return LossSurface(grid=axes, losses=losses, loss=landscape.value, barrier=barrier)


def _read_grid(grid: PyTree, num_directions: int) -> tuple[np.ndarray, ...]:
    """Return an array of coordinates for each direction."""
    try:
        axes = tuple(np.asarray(a, np.float64).copy() for a in (grid if np.ndim(grid[0]) else [grid] * num_directions))
    except TypeError, ValueError, LookupError:
        axes = ()
    if len(axes) != num_directions or not all(a.ndim == 1 and len(a) > 1 and np.isfinite(a).all() for a in axes):
        raise InputError("grid", got=repr(grid), expected="two or more finite coordinates, or such for each direction")
    return axes


def _read_directions(landscape: Landscape, directions: PyTree) -> list[Vector]:
    """Return the argument `directions` of `loss_surface` as one or two flat vectors."""
    if landscape.layers[-1].flat_slice.stop != landscape.size:
        raise InputError("model", got="complex parameters", expected="real ones")
    if isinstance(directions, Integral) and int(directions) in (1, 2):
        return [_draw_filter_normalized(landscape, landscape.seed + i) for i in range(int(directions))]
    listed = directions if isinstance(directions, list | tuple) else [directions]
    if isinstance(directions, Integral) or len(listed) not in (1, 2):
        raise InputError("directions", got=f"{directions!r:.50}", expected="1, 2, or a list of one or two directions")
    return [_flatten_by_name(landscape, direction, f"directions[{i}]") for i, direction in enumerate(listed)]


def _draw_filter_normalized(landscape: Landscape, seed: int) -> Vector:
    """Draw a Gaussian direction whose filters have the norms of the model's. Without matrices, arrays are filters."""
    direction = landscape.draw_random_vector(seed)
    weights = landscape.flatten(landscape.x)
    matrices = [a for a in landscape.layers if is_weight(a.name, a.shape) and a.role != "normalization"]
    for layer in landscape.layers:
        filters = direction[layer.flat_slice].reshape(layer.shape if layer in matrices else (1, -1))
        unit_axis = layer.units % filters.ndim if layer in matrices and layer.role != "embedding" else 0
        axes = tuple(axis for axis in range(filters.ndim) if axis != unit_axis)
        squared_norms = (weights[layer.flat_slice].reshape(filters.shape) ** 2).sum(axes, keepdims=True)
        is_fixed = matrices and layer not in matrices
        filters *= 0 if is_fixed else (squared_norms / (filters**2).sum(axes, keepdims=True)) ** 0.5
    if not direction.any():
        raise InputError("directions", got="random ones, which are 0 as the weights are", expected="your own")
    return direction


def _flatten_by_name(landscape: Landscape, arrays: PyTree, argument: str) -> Vector:
    """Join the arrays that are named like the trained parameters into a vector. A loaded file names them by paths."""

    def split_path(path: str) -> tuple[str, ...]:
        return tuple(re.findall(r"[^.\[\]']+", path.removesuffix(".value"))) or ("x",)

    leaves = jax.tree.leaves_with_path(arrays)
    by_name = {split_path(jax.tree_util.keystr(path, simple=True, separator=".")): leaf for path, leaf in leaves}
    vector = landscape.zeros()
    for layer in landscape.layers:
        array = by_name.get(split_path(layer.name))
        if array is None or tuple(np.shape(array)) != layer.shape:
            got = f"a {type(arrays).__name__} without it" if array is None else f"the shape {tuple(np.shape(array))}"
            raise InputError(argument, got, expected=f"an array of shape {layer.shape} for {layer.name}")
        vector[layer.flat_slice] = landscape.to_device(array.detach() if is_tensor(array) else array).reshape(-1)
    return vector


def _connect_models(landscape: Landscape, other: PyTree) -> Callable[[float], float]:
    """Return the loss as a function of the coordinate on the line from the model, at 0, to the `other`, at 1."""
    if isinstance(landscape.model, TorchModel):
        return _connect_modules(landscape, landscape.model, other)

    # The second part of a split model has its other arrays, such as the running statistics of Flax.
    first, structure = jax.tree.flatten_with_path(split_parameters(landscape.user_model, training=True))
    last = jax.tree.leaves_with_path(split_parameters(other, name="to", training=True))
    if [(path, np.shape(a)) for path, a in first] != [(path, np.shape(b)) for path, b in last]:
        raise InputError("to", got="a model with other arrays", expected="one of the same form as `model`")

    def compute_loss(t: float) -> float:
        pairs = ((a, b) for (_, a), (_, b) in zip(first, last, strict=True))
        x, rebuild = structure.unflatten((1 - t) * a + t * b if eqx.is_inexact_array(a) else a for a, b in pairs)
        adapter = adapt(rebuild(x), landscape.user_loss, landscape.key)
        return landscape.with_model(adapter).mean_loss(adapter.x)

    return compute_loss


def _connect_modules(landscape: Landscape, model: TorchModel, other: PyTree) -> Callable[[float], float]:
    """Connect modules of PyTorch, whose buffers and frozen parameters lie outside the flat vector."""
    other = other.module if type(other).__name__ == "DistributedDataParallel" else other
    state = other.state_dict() if is_torch_module(other) else other
    last_x = _flatten_by_name(landscape, state, "to")
    if unmatched := state.keys() ^ model.module.state_dict().keys():
        raise InputError("to", got=f"a model that differs in {min(unmatched)}", expected="one of the same form")

    def compute_loss(t: float) -> float:
        with preserving_module(model.module):
            for name, tensor in (*model.module.named_parameters(), *model.module.named_buffers()):
                is_other_array = name in state and name not in model.parameters and tensor.is_floating_point()
                if is_other_array and not tensor.equal(last := state[name].to(tensor)):  # a mask may hold infinities
                    tensor.data = (1 - t) * tensor.data + t * last
            return landscape.mean_loss((1 - t) * landscape.x + t * last_x)

    return compute_loss
