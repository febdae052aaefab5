"""The singular values of a convolutional layer: all of them, from the Fourier transform of its kernel.

A kernel K of shape (h, w, a, b) takes maps of n₁ × n₂ with a channels to maps with b channels; with circular padding
and stride 1 that is a linear map of n₁n₂a numbers to n₁n₂b. Its matrix is never formed. At each frequency (u, v)

    P⁽ᵘᵛ⁾_ab = Σ_pq K[p, q, a, b] e^{−2πi (up/n₁ + vq/n₂)},      σ(layer) = ∪_uv σ(P⁽ᵘᵛ⁾)

A layer with stride s is one with stride 1 on the s₁s₂ interleaved submaps, taken as channels (its polyphase form).
Dilation spreads the kernel, and each group is a layer of its own.

To clip the layer's norm to c the singular values of every P⁽ᵘᵛ⁾ are clipped to c and the transform is inverted. That
gives a kernel of n₁ × n₂; cut to h × w it is one for the layer, whose norm is then a little above c again.

| paper      | here                         |
|------------|------------------------------|
| K, n       | `kernel`, `input_shape`      |
| c          | `bound`                      |

Source: H. Sedghi, V. Gupta and P. M. Long, *The Singular Values of Convolutional Layers*, ICLR 2019 (arXiv 1805.10408),
the theorem on multi-channel convolutions and the projection onto the ball of the operator norm.

Guarantee: exact for circular padding, in O(n₁n₂ ab (min(a, b) + log n₁n₂)) operations in place of O((n₁n₂)³ ab min(a,
b)). With zeros around the map the layer's norm is at most that of the circular one on (n₁ + h − 1) × (n₂ + w − 1).
Before the kernel is cut, clipping is the projection onto the layers of norm at most c.

Departures: half of the frequencies suffice for a real kernel. `steps`, `dykstra` and `enforce` are ours: the paper
clips once, and accepts the norm that cutting leaves. The paper's test errors on CIFAR-10 are not measured here.

Use it to see how much a layer can amplify its input, and to limit that during training, for example every hundred
steps. Layers for spectral normalization use the norm of the kernel reshaped to a matrix, which is neither equal to this
norm nor a bound on it. In float32 small singular values are inaccurate.
"""

from __future__ import annotations

import math
from typing import NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Complex, Float, Int, PyTree

from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import InputError, check_choice, check_count, check_counts, check_flag, check_positive, warn_user
from ...core.models import as_tensor, is_tensor, is_torch_module, without_tensors
from ...parts._ignored import warn_of_ignored_options
from ...parts._transformations import make_transformation

__all__ = ["clip_conv_norm", "conv_singular_values", "project_conv_norm"]

_Option = TypeVar("_Option")
_Pair = tuple[int, int]

_SPATIAL_AXES = {"HWIO": (0, 1), "OIHW": (2, 3)}
_MAX_USUAL_KERNEL_WIDTH = 7  # kernels are rarely wider


def conv_singular_values(
    kernel: Float[Array, "h w a b"],
    input_shape: tuple[int, int],
    *,
    layout: str | None = None,
    stride: int | tuple[int, int] | None = None,
    dilation: int | tuple[int, int] | None = None,
    groups: int | None = None,
) -> Float[Array, " n"]:
    """Compute all singular values of a convolutional layer with circular padding, the largest first.

    **Arguments:**
    - `kernel`: the layer's weights, or a `torch.nn.Conv2d`.
    - `input_shape`: the height and width of the layer's input, at least those of the kernel.
    - `layout`: `"HWIO"`, as Flax and Keras keep kernels, or `"OIHW"`, as Equinox and PyTorch do. By default
      `"OIHW"` for a PyTorch tensor, and otherwise `"HWIO"`, with a warning if the shape suggests the other.
    - `stride`, `dilation`, `groups`: by default those of the `Conv2d`, and 1 for an array.

    **Returns:** a vector with as many singular values as the layer has input entries or output entries, whichever is
    fewer.

    **Raises:** `InputError` for a kernel that lacks four axes or is larger than the input, for a transposed
    convolution, and for an input whose sides are no multiples of the stride.

    **Example:** A 3 × 3 kernel of ones amplifies a constant image nine times, although the kernel has norm 3.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> values = fl.networks.conv_singular_values(np.ones((3, 3, 1, 1)), (8, 8))
    >>> print(values.shape, values[:3].round(2))
    (64,) [9.   7.24 7.24]
    ```
    """
    weights, layout = _read_kernel(kernel, layout)
    hwio_kernel = _to_hwio(weights, layout, input_shape)
    geometry = _read_geometry(kernel, hwio_kernel.shape[3], input_shape, stride, dilation, groups)
    return _singular_values(hwio_kernel, *geometry)


class _Geometry(NamedTuple):
    """How a kernel moves over its input."""

    output_shape: _Pair
    stride: _Pair
    dilation: _Pair
    groups: int


def _read_geometry(
    layer: object,
    output_channels: int,
    input_shape: _Pair,
    stride: int | _Pair | None,
    dilation: int | _Pair | None,
    groups: int | None,
) -> _Geometry:
    """Check the user's options, whose defaults are those of a PyTorch `layer`."""
    stride = _as_pair("stride", _read_option(layer, "stride", stride))
    dilation = _as_pair("dilation", _read_option(layer, "dilation", dilation))
    group_count = _read_option(layer, "groups", groups)
    check_count("groups", group_count, 1)
    if output_channels % group_count:
        raise InputError("groups", got=group_count, expected=f"a divisor of the {output_channels} output channels")

    # With circular padding, the stride must divide the sides of the input.
    output_shape = math.ceil(input_shape[0] / stride[0]), math.ceil(input_shape[1] / stride[1])
    if any(side % step for side, step in zip(input_shape, stride, strict=True)):
        next_valid_shape = tuple(side * step for side, step in zip(output_shape, stride, strict=True))
        raise InputError(
            "input_shape", got=input_shape, expected=f"multiples of the stride {stride}, such as {next_valid_shape}"
        )
    return _Geometry(output_shape, stride, dilation, int(group_count))


def _to_hwio(weights: Array, layout: str, input_shape: _Pair) -> Array:
    spatial_first = _move_spatial_axes_first(weights, layout, input_shape)
    return spatial_first.mT if layout == "OIHW" else spatial_first


def _read_option(layer: object, name: str, value: _Option | None) -> _Option | int:
    """Return the user's `value`; by default the attribute of a PyTorch layer, or 1 for a plain kernel."""
    if value is not None:
        return value
    return getattr(layer, name, 1) if is_torch_module(layer) else 1


def _as_pair(argument: str, value: int | tuple[int, int]) -> tuple[int, int]:
    pair = value if isinstance(value, tuple | list) else (value, value)
    check_counts(argument, pair, 1)
    if len(pair) != 2:
        raise InputError(argument, got=value, expected="one number or two, for a convolution of two axes")
    return int(pair[0]), int(pair[1])


@jit_adaptive_effort
def _singular_values(kernel: Array, output_shape: _Pair, stride: _Pair, dilation: _Pair, groups: int) -> Array:
    """Compute all singular values of a circular convolution, in descending order.

    The Fourier transform makes the convolution block diagonal, with one small matrix over the channels for each
    frequency. The singular values of these matrices are those of the layer. `kernel` has the axes (height, width,
    inputs, outputs), and `output_shape` is the height and width of the layer's output.
    """
    # The polyphase kernel describes the same layer without stride and dilation.
    polyphase = _to_polyphase(kernel, output_shape, stride, dilation, groups)
    height, width = output_shape
    if polyphase.shape[:2] == (1, 1):  # A 1 × 1 kernel has the same matrix at all frequencies.
        shared_values = jnp.linalg.svd(polyphase, compute_uv=False)
        return jnp.repeat(jnp.sort(shared_values.ravel(), descending=True), height * width)

    # For a real kernel, the frequencies v and width − v have the same singular values, so only half are computed.
    half_values = jnp.linalg.svd(_fourier_transform(polyphase, output_shape), compute_uv=False)
    multiplicities = np.array([1 if v in (0, width - v) else 2 for v in range(width // 2 + 1)])
    all_values = jnp.repeat(half_values, multiplicities, axis=1, total_repeat_length=width)
    return jnp.sort(all_values.ravel(), descending=True)


def _to_polyphase(
    kernel: Float[Array, "h w a b"], output_shape: _Pair, stride: _Pair, dilation: _Pair, groups: int
) -> Float[Array, "h2 w2 groups inputs outputs"]:
    """Rewrite the kernel of a strided and dilated circular convolution as an equivalent kernel with stride 1.

    This is the polyphase decomposition. With a stride s, the input splits into s interleaved parts along each axis,
    which are called phases. Each phase becomes a further input channel. A kernel entry at the position p = q s + r then
    acts at the position q on the phase r.
    """
    height, width, inputs, outputs = kernel.shape
    rows, row_phases = np.divmod(np.arange(height)[:, None] * dilation[0], stride[0])
    columns, column_phases = np.divmod(np.arange(width) * dilation[1], stride[1])

    # The convolution is circular, so positions wrap around. Entries that land on the same position add up.
    wrapped_rows = rows % output_shape[0]
    wrapped_columns = columns % output_shape[1]
    spatial_shape = (wrapped_rows.max() + 1, wrapped_columns.max() + 1)
    zeros = jnp.zeros((*spatial_shape, *stride, inputs, outputs), kernel.dtype)
    by_phase = zeros.at[wrapped_rows, wrapped_columns, row_phases, column_phases].add(kernel)

    # Merge the phases with the input channels, split the outputs into groups, and move the groups before the inputs.
    return by_phase.reshape(*spatial_shape, -1, groups, outputs // groups).swapaxes(2, 3)


def clip_conv_norm(
    kernel: Float[Array, "h w a b"],
    input_shape: tuple[int, int],
    bound: float,
    *,
    steps: int = 1,
    dykstra: bool = False,
    enforce: bool = False,
    layout: str | None = None,
    stride: int | tuple[int, int] | None = None,
    dilation: int | tuple[int, int] | None = None,
    groups: int | None = None,
) -> Float[Array, "h w a b"]:
    """Change a kernel so that its layer has a spectral norm of about `bound`, or less.

    A step clips the layer's singular values at `bound`. That gives a kernel as large as the input image, which is then
    cropped to the original kernel size. The cropping may raise the norm again.

    **Arguments:**
    - `kernel`: the layer's weights, or a `torch.nn.Conv2d`. For PyTorch the result is a tensor.
    - `input_shape`, `layout`, `stride`, `dilation`, `groups`: as for `conv_singular_values`.
    - `bound`: the largest allowed norm, above 0.
    - `steps`: the number of steps. More steps bring the norm closer to the bound.
    - `dykstra`: whether to use Dykstra's algorithm, which converges to the nearest kernel that meets the bound.
    - `enforce`: whether the result is scaled down at the end, so that the bound holds.

    **Raises:** `InputError` as `conv_singular_values`, for values out of range, and for a dilated kernel that is
    larger than the input.
    """
    check_positive("bound", bound)
    check_count("steps", steps, 1)
    check_flag("dykstra", dykstra)
    check_flag("enforce", enforce)

    # Dykstra's correction acts only from the second step on.
    is_single_step = isinstance(steps, int) and steps == 1
    warn_of_ignored_options("with steps=1", dykstra=dykstra and is_single_step)

    weights, layout = _read_kernel(kernel, layout)
    hwio_kernel = _to_hwio(weights, layout, input_shape)
    geometry = _read_geometry(kernel, hwio_kernel.shape[3], input_shape, stride, dilation, groups)
    span = (np.array(hwio_kernel.shape[:2]) - 1) * geometry.dilation + 1
    if np.any(span > input_shape):
        raise InputError("input_shape", got=input_shape, expected=f"at least the dilated kernel's size, {span}")

    # The polyphase form only moves the entries of the kernel, so its transpose moves them back.
    polyphase, move_back = jax.vjp(lambda kernel: _to_polyphase(kernel, *geometry), hwio_kernel)
    support = _to_polyphase(jnp.ones_like(hwio_kernel), *geometry)
    (clipped,) = move_back(_project_alternately(polyphase, support, geometry.output_shape, bound, steps, dykstra))

    # The cropping may have raised the norm, which is the first singular value, above the bound.
    if enforce:
        clipped = clipped * jnp.minimum(1, bound / _singular_values(clipped, *geometry)[0])

    clipped = jnp.moveaxis(clipped.mT if layout == "OIHW" else clipped, (0, 1), _SPATIAL_AXES[layout])
    return as_tensor(clipped).to(weights, copy=True) if is_tensor(weights) else clipped


def _project_alternately(
    kernel: Float[Array, "h w groups a b"], support: Array, input_shape: _Pair, bound: float, steps: int, dykstra: bool
) -> Array:
    """Bring a convolution's spectral norm toward `bound` by alternating projections, and return the new kernel.

    Each of the `steps` steps makes two projections:
    1. Clip the singular values of the channel matrix at each Fourier frequency. This enlarges the kernel to the size
       `input_shape` of the input image.
    2. Crop the kernel to its original height and width, and to the entries where `support` is 1.

    With `dykstra`, each step first adds back what the previous clipping removed. The steps then converge to the nearest
    kernel that meets the bound.
    """
    height, width = kernel.shape[:2]

    def step(_: Array, carry: tuple[Array, Array]) -> tuple[Array, Array]:
        kernel, correction = carry

        # Pad the kernel to the size of the image and add Dykstra's correction, by adding the kernel to the top left
        # corner of the image-sized correction. Without `dykstra` the correction stays 0.
        full_kernel = correction.at[:height, :width].add(kernel)
        u, singular_values, vh = jnp.linalg.svd(_fourier_transform(full_kernel, input_shape), full_matrices=False)
        clipped_spectrum = jnp.matmul(u * jnp.minimum(singular_values, bound)[..., None, :], vh, precision="highest")
        clipped = jnp.fft.irfft2(clipped_spectrum, s=input_shape, axes=(0, 1))
        if dykstra:
            correction = full_kernel - clipped
        return support * clipped[:height, :width], correction

    no_correction = jnp.zeros((*input_shape, *kernel.shape[2:]), kernel.dtype)
    clipped, _ = jax.lax.fori_loop(0, steps, step, (kernel, no_correction))
    return clipped


class _Steps(NamedTuple):
    steps: Int[Array, ""]


def project_conv_norm(
    bound: float,
    input_shape: tuple[int, int],
    *,
    every: int = 100,
    steps: int = 1,
    dykstra: bool = False,
    enforce: bool = False,
    layout: str | None = None,
) -> optax.GradientTransformation:
    """Build an Optax transformation that periodically clips the spectral norms of all convolutions to `bound`.

    Chain it after the optimizer: `optax.chain(optax.adam(1e-3), project_conv_norm(1.0, (32, 32)))`. The convolutions
    are the parameters with four axes. Each is clipped by `clip_conv_norm`.

    **Arguments:**
    - `input_shape`: the height and width of the largest input of any convolution. The bound then also holds for inputs
      whose height and width divide these numbers. For other inputs it holds approximately.
    - `every`: the number of training updates between two clippings.
    - `steps`: the number of alternating projections in one clipping.
    - `dykstra`: whether to use Dykstra's algorithm, which converges to the nearest kernel that meets the bound.
    - `enforce`: whether each clipped kernel is finally scaled down, so that the bound holds exactly.
    - `layout`: the order of a kernel's axes. By default it is `"OIHW"` for arrays that are named `weight`, as in
      Equinox, and `"HWIO"` for all other arrays.
    """
    check_count("every", every, 1)

    def clipped(kernel: Array, path: jax.tree_util.KeyPath = ()) -> Array:
        """Return the clipped kernel of the parameter at `path`."""
        kernel_layout = _guess_layout(path) if layout is None else layout
        return clip_conv_norm(
            kernel, input_shape, bound, steps=steps, dykstra=dykstra, enforce=enforce, layout=kernel_layout
        )

    # A trial call refuses bad arguments now, instead of in the middle of a training.
    clipped(jnp.zeros((1, 1, 1, 1), jnp.float32))

    def init(params: PyTree) -> _Steps:
        return _Steps(jnp.zeros((), jnp.int32))

    def update(updates: PyTree, state: _Steps, params: PyTree | None = None) -> tuple[PyTree, _Steps]:
        """Count the training update. If a clipping is due, change the updates so that they lead to clipped kernels."""
        if params is None:
            raise ValueError("project_conv_norm needs the parameters: call update(updates, state, params)")

        def project_leaf(path: jax.tree_util.KeyPath, change: Array, weights: Array) -> Array:
            """Return the change that takes a kernel to the clipped `weights + change`. Other arrays keep `change`."""
            is_kernel = jnp.ndim(weights) == 4
            return clipped(weights + change, path) - weights if is_kernel else change

        def project(updates: PyTree) -> PyTree:
            return jax.tree.map_with_path(project_leaf, updates, params)

        update_count = state.steps + 1
        is_due = update_count % every == 0
        new_updates = jax.lax.cond(is_due, project, lambda updates: updates, updates)
        return new_updates, _Steps(steps=update_count)

    return make_transformation(init, update)


def _guess_layout(path: jax.tree_util.KeyPath) -> str:
    """Return Equinox's layout for a parameter that is named `weight`, and else that of Flax."""
    name = jax.tree_util.keystr(path[-1:], simple=True).split(".")[-1]
    return "OIHW" if name == "weight" else "HWIO"


def _fourier_transform(kernel: Float[Array, "h w a b"], input_shape: tuple[int, int]) -> Complex[Array, "n1 half a b"]:
    """Compute the channel matrix at each frequency, except for those of the second axis that are conjugates."""
    return jnp.fft.rfft2(kernel, s=input_shape, axes=(0, 1))


def _read_kernel(kernel: PyTree, layout: str | None) -> tuple[Array, str]:
    """Return the weights of a convolution, given as an array or a PyTorch layer, and the layout of their axes.

    The letters of a layout stand for height, width, input channels and output channels. If `layout` is None, it is
    "OIHW" for PyTorch and otherwise "HWIO", with a warning if the shape looks like the former.
    """
    if is_torch_module(kernel):
        # Only convolutions have this attribute, so the default refuses all other modules too.
        if getattr(kernel, "transposed", True):
            raise InputError("kernel", got=repr(kernel)[:120], expected="a Conv2d")
        kernel = kernel.weight
    if layout is not None:
        return kernel, layout
    if is_tensor(kernel):
        return kernel, "OIHW"

    # A shape such as (64, 32, 3, 3) is probably "OIHW", since kernels are small and square.
    shape: tuple[int, ...] = getattr(kernel, "shape", ())
    ends_in_small_square = len(shape) == 4 and shape[2] == shape[3] <= _MAX_USUAL_KERNEL_WIDTH
    if ends_in_small_square and max(shape[:2]) > _MAX_USUAL_KERNEL_WIDTH:
        height, width = list(shape)[:2]
        warn_user(f"a kernel of shape {shape} is read as {height} × {width} pixels; say layout='OIHW' or layout='HWIO'")
    return kernel, "HWIO"


def _move_spatial_axes_first(kernel: Array, layout: str, input_shape: _Pair) -> Array:
    """Convert a kernel to a JAX array that begins with height and width, and check that the maps are as large."""
    check_choice("layout", layout, _SPATIAL_AXES)
    kernel = as_floats("kernel", without_tensors(kernel), "a real array of four axes", ndim=4)
    kernel = jnp.moveaxis(jnp.asarray(kernel), _SPATIAL_AXES[layout], (0, 1))

    check_counts("input_shape", input_shape, 1)
    if len(input_shape) != 2 or input_shape[0] < kernel.shape[0] or input_shape[1] < kernel.shape[1]:
        raise InputError(
            "input_shape", got=input_shape, expected=f"two numbers, at least those of the kernel, {kernel.shape[:2]}"
        )
    return kernel
