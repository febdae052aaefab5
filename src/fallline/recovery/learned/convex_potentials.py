"""Convex functions ψ as small networks, dense or convolutional. Their gradients are proximal maps.

    z₁ = s(H₁u + b₁),   z_{k+1} = s(W_k z_k + H_{k+1}u + b_{k+1}),   ψ(u) = ⟨w, z_K⟩ + α‖u‖²

with the softplus s(t) = log(1 + e^{βt})/β, which is convex and rising. If all entries of W_k and w are at least 0, ψ is
convex, whatever H_k and b_k are. In the convolutional form the products are convolutions, every second layer halves the
resolution, and ⟨w, ·⟩ sums over the grid, so that one network serves grids of any size.

The gradient of a softplus network is bounded, so that it comes close to the identity only with many units. For
photographs there is one convolutional layer of squared ReLUs, whose gradient is soft thresholding of filter responses:

    ψ(u) = ½ ‖max(|W u| − b, 0)‖² + α‖u‖²,      ‖W‖² = 1 − 2α

With this norm ∇ψ is nonexpansive: its prior is convex, and ADMM converges at every strength.

Sources: B. Amos, L. Xu and J. Z. Kolter, *Input Convex Neural Networks*, ICML 2017; Z. Fang, S. Buchanan and J. Sulam,
*What's in a Prior? Learned Proximal Networks for Inverse Problems*, ICLR 2024 (arXiv 2310.14344).
"""

from __future__ import annotations

import functools
import math
from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import scipy.fft
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.objectives.problem import Problem
from ...core.running import loop
from ...core.running.stopping import gradient_norm
from ...parts.adam import decaying_adam
from ...parts.nets import convolve, halved

__all__ = ["ConvexPotential", "Potential", "RidgePotential", "adam_within_convex", "compute_convex_conjugates"]

_KNOTS = 4  # of each entry's spline, which is enough for a dead zone and a saturation
_MIN_GAIN = 0.05  # directions that the Wiener filter damps more cost time, and hold hardly any signal


class ConvexPotential(eqx.Module):
    """An input-convex network ψ, which maps one signal to a number.

    **Arguments:**
    - `rng`: draws the weights; `shape`, of a signal; `hidden`: the width of a layer, or its channels; `layers`: K.
    - `kernel`: the odd width of convolutions, or 0 for a dense network.
    - `sharpness`: β; `convexity`: α.
    """

    skips: list[np.ndarray]  # the weights H_k from the input to each layer
    biases: list[np.ndarray]
    mixing: list[np.ndarray]  # the weights W_k between layers, and last w; all must stay nonnegative
    sharpness: float = eqx.field(static=True)
    convexity: float = eqx.field(static=True)
    is_dense: bool = eqx.field(static=True)

    def __init__(
        self,
        rng: np.random.Generator,
        shape: tuple[int, ...],
        hidden: int,
        layers: int,
        kernel: int = 0,
        sharpness: float = 10.0,
        convexity: float = 0.01,
    ):
        """Draw the random weights of a network that is convex in its input, a signal of the given `shape`.

        The network has `layers` layers of `hidden` channels. `kernel` is the side of the convolution kernels, or 0 for
        dense layers.
        """
        self.is_dense = not kernel

        # A dense layer treats the whole signal as channels, and has no spatial window.
        window = (kernel,) * len(shape) if kernel else ()
        window_size = math.prod(window)
        input_channels = 1 if kernel else math.prod(shape)
        input_weight_shape = (*window, input_channels, hidden)
        layer_weight_shape = (*window, hidden, hidden)

        # Each layer receives the input directly, through weights of any sign.
        input_weights = [
            rng.standard_normal(input_weight_shape) / math.sqrt(window_size * input_channels) for _ in range(layers)
        ]
        biases = [rng.standard_normal(hidden) for _ in range(layers)]

        # The weights from one layer to the next are nonnegative, which keeps the network convex. They average 1 /
        # fan-in.
        layer_weights = [rng.uniform(0, 2, layer_weight_shape) / (window_size * hidden) for _ in range(layers - 1)]
        # The output weights come last. With this size, the gradient of ψ begins near a multiple of the identity.
        layer_weights.append(rng.uniform(0, 2, hidden) * input_channels / hidden)

        dtype = jax.dtypes.canonicalize_dtype(float)
        self.skips = [weights.astype(dtype) for weights in input_weights]
        self.biases = [bias.astype(dtype) for bias in biases]
        self.mixing = [weights.astype(dtype) for weights in layer_weights]
        self.sharpness = float(sharpness)
        self.convexity = float(convexity)

    def __call__(self, u: Float[Array, ...]) -> Float[Array, ""]:
        """Apply the layers, each of which also sees the input. On a grid, every second one halves the resolution."""
        v = u.reshape(-1) if self.is_dense else u[..., None]
        z = self._activate(convolve(v, self.skips[0]) + self.biases[0])
        for k, (skip, bias, mix) in enumerate(zip(self.skips[1:], self.biases[1:], self.mixing, strict=False)):
            if k % 2 == 0:
                v = halved(v)
                z = halved(z)
            z = self._activate(convolve(z, mix) + convolve(v, skip) + bias)
        return jnp.sum(z @ self.mixing[-1]) + self.convexity * jnp.sum(u**2)

    def _activate(self, t: Array) -> Array:
        return _softplus(self.sharpness * t) / self.sharpness


class RidgePotential(eqx.Module):
    """A convex function ψ of a periodic grid of any size, whose gradient soft-thresholds the responses of filters.

    The filters start as the cosine basis, so that ∇ψ(u) = u for thresholds of 0.

    **Arguments:** `dimensions` of the grid; `kernel`: the odd width of the filters; `noise`: its standard deviation,
    which sets the first thresholds; `convexity`: α.
    """

    filters: np.ndarray
    log_thresholds: np.ndarray
    convexity: float = eqx.field(static=True)
    is_dense: ClassVar[bool] = False

    def __init__(self, dimensions: int, kernel: int, noise: float, convexity: float):
        cosines = np.asarray(scipy.fft.dct(np.eye(kernel), norm="ortho")) * math.sqrt(kernel)  # near 1, for Adam
        basis = functools.reduce(np.kron, [cosines] * dimensions)
        thresholds = np.full(len(basis), noise / math.sqrt(len(basis)) / 2)
        thresholds[0] /= 100  # the first filter takes the local mean, which is signal rather than noise
        dtype = jax.dtypes.canonicalize_dtype(float)
        self.filters = basis.reshape(*[kernel] * dimensions, 1, -1).astype(dtype)
        self.log_thresholds = np.log(thresholds).astype(dtype)
        self.convexity = float(convexity)

    def __call__(self, u: Float[Array, ...]) -> Float[Array, ""]:
        """Return ½ ‖max(|W u| − thresholds, 0)‖² + α‖u‖², with the filters W scaled to ‖W‖² = 1 − 2α."""
        grid = [max(n, len(self.filters)) for n in u.shape]
        spectra = jnp.fft.rfftn(self.filters[..., 0, :], grid, range(u.ndim))
        squared_norm = jnp.max(jnp.sum(spectra.real**2 + spectra.imag**2, axis=-1))
        filters = self.filters * jnp.sqrt((1 - 2 * self.convexity) / squared_norm)
        excess = jnp.abs(convolve(u[..., None], filters, "wrap")) - jnp.exp(self.log_thresholds)
        return jnp.sum(jax.nn.relu(excess) ** 2) / 2 + self.convexity * jnp.sum(u**2)


class ColorPotential(eqx.Module):
    """A sum of potentials, one for the brightness of an image and one for each difference of its colors.

    These planes are the cosine transform along `color_axis`. It is orthogonal, so ∇ψ stays nonexpansive.
    """

    planes: list[RidgePotential]
    color_axis: int = eqx.field(static=True)
    is_dense: ClassVar[bool] = False

    def __call__(self, u: Float[Array, ...]) -> Float[Array, ""]:
        cosines = np.asarray(scipy.fft.dct(np.eye(len(self.planes)), norm="ortho"), u.dtype)
        planes = jnp.tensordot(cosines, u, (0, self.color_axis))
        return jnp.sum(jnp.stack([potential(plane) for potential, plane in zip(self.planes, planes, strict=True)]))


class WienerPotential(eqx.Module):
    """A dense network N with further convex terms, so that the gradient starts as the Wiener filter of some signals.

        ψ(u) = N(u) + ½ a Σ_k g_k ⟨v_k, u − μ⟩² + Σ_i h_i(u_i) + ⟨b, u⟩

    ∇N lies in the span of its input weights, so a narrow network cannot even copy a long signal. The signals' principal
    directions v_k do that, and the quadratic splines h_i learn which values each entry takes.
    """

    network: ConvexPotential
    mean: Float[np.ndarray, " n"]  # μ; this and the next two are not trained
    directions: Float[np.ndarray, "k n"]
    knots: Float[np.ndarray, " knots"]
    offset: Float[np.ndarray, " n"]  # b
    mixing: list[np.ndarray]  # a, g, and the splines' curvatures between the knots; all must stay nonnegative
    is_dense: ClassVar[bool] = True

    def __init__(self, network: ConvexPotential, signals: Float[np.ndarray, "count ..."], noise: float):
        """Set the gains g to those of the Wiener filter for this noise, and the network's output weights to 0."""
        rows = signals.reshape(len(signals), -1)
        self.network = eqx.tree_at(lambda tree: tree.mixing[-1], network, replace_fn=np.zeros_like)
        self.mean = rows.mean(axis=0)
        low, high = np.quantile(rows, [0.01, 0.99])  # so that an outlier does not spread the knots
        self.knots = np.linspace(low, high, _KNOTS).astype(rows.dtype)

        _, singular_values, directions = np.linalg.svd(rows - self.mean, full_matrices=False)
        gains = singular_values**2 / (singular_values**2 + len(rows) * noise**2)
        is_kept = gains > _MIN_GAIN
        self.directions = directions[is_kept]

        # The network's term α‖u‖² already passes the fraction 2α of each signal.
        self.offset = (1 - 2 * network.convexity) * self.mean
        gains = np.maximum(gains[is_kept] - 2 * network.convexity, 0)
        curvatures = np.zeros((_KNOTS - 1, len(self.mean)))
        self.mixing = [np.asarray(weights, rows.dtype) for weights in (1.0, gains, curvatures)]

    def __call__(self, u: Float[Array, ...]) -> Float[Array, ""]:
        entries = u.reshape(-1)
        mean, directions, knots = jax.lax.stop_gradient((self.mean, self.directions, self.knots))
        common_gain, gains, curvatures = self.mixing
        value = self.network(u) + entries @ self.offset
        value += common_gain * jnp.sum(gains * (directions @ (entries - mean)) ** 2) / 2

        # The derivative of each piece is a ramp. It is 0 at the mean, so that its weight does not shift the output.
        for k, curvature in enumerate(curvatures):
            clipped = jnp.clip(entries, knots[k], knots[k + 1])
            piece = clipped * (entries - clipped / 2) - jnp.clip(mean, knots[k], knots[k + 1]) * entries
            value += piece @ curvature
        return value


Potential = ConvexPotential | RidgePotential | ColorPotential | WienerPotential


@jax.custom_jvp
def _softplus(t: Array) -> Array:
    return jnp.maximum(t, 0) + jnp.log1p(jnp.exp(-jnp.abs(t)))


# With this rule the second derivative is that of the logistic function, which costs no further exponentials.
_softplus.defjvps(lambda tangent, _, t: jax.nn.sigmoid(t) * tangent)


def adam_within_convex(learning_rate: float, steps: int) -> optax.GradientTransformation:
    """Adam for a `ConvexPotential`: after each update negative entries of `mixing` become 0.

    The learning rate falls to 0 over `steps`, like half a period of a cosine.
    """
    return optax.chain(decaying_adam(learning_rate, steps), optax.masked(optax.keep_params_nonnegative(), _is_mixing))


def _is_mixing(network: PyTree) -> PyTree:
    """Return a tree that says for each array of the network whether it belongs to the field `mixing`."""
    return jax.tree_util.tree_map_with_path(lambda path, _: jax.tree_util.GetAttrKey("mixing") in path, network)


class Inversion(Problem):
    """The problem of inverting ∇ψ at the `points` pᵢ: minimize Σᵢ ψ(xᵢ) − ⟨pᵢ, xᵢ⟩, so that ∇ψ(xᵢ) = pᵢ."""

    potential: Potential
    points: Float[Array, "k ..."]

    def value(self, x: Float[Array, "k ..."]) -> Float[Array, ""]:
        return jnp.sum(jax.vmap(self.potential)(x)) - jnp.vdot(self.points, x)


def compute_convex_conjugates(potential: Potential, points: Float[Array, "k ..."]) -> tuple[Array, Array]:
    """Compute the convex conjugate ψ*(x) = max_y ⟨x, y⟩ − ψ(y) of the potential ψ at each point x, by L-BFGS.

    The second result says how exact each maximum is: the root mean square of ∇ψ(y) − x.
    """
    rule = gradient_norm(1e-4 * math.sqrt(points.size))
    solution = loop.run(Inversion(potential, points), points, optimizer(optax.lbfgs), steps=1000, stop=rule)
    return _evaluate_conjugates(potential, solution.x, points)


@eqx.filter_jit
def _evaluate_conjugates(potential: Potential, y: Array, x: Array) -> tuple[Array, Array]:
    """Return ⟨x, y⟩ − ψ(y) and the root mean square of ∇ψ(y) − x for each pair of `y` and `x`."""

    def evaluate_pair(y: Array, x: Array) -> tuple[Array, Array]:
        value, gradient = jax.value_and_grad(potential)(y)
        return jnp.vdot(x, y) - value, jnp.sqrt(jnp.mean((gradient - x) ** 2))

    return jax.vmap(evaluate_pair)(y, x)
