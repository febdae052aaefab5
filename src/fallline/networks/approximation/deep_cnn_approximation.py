"""Write a network with one hidden layer as a deep convolutional one that computes the same.

The wanted network is f(x) = Σ_k β_k max(ξ_kᵀx − t_k, 0). Put all ξ_k, reversed, one after the other into a long filter
W. Then W ∗ x has ξ_kᵀx at the place kd − 1. As a polynomial W is a product of short factors:

    W = w⁽ᵖ⁾ ∗ ⋯ ∗ w⁽¹⁾,    h⁽ʲ⁾ = max(w⁽ʲ⁾ ∗ h⁽ʲ⁻¹⁾ − b⁽ʲ⁾, 0),    h⁽⁰⁾ = x

With P_j = w⁽ʲ⁾ ∗ ⋯ ∗ w⁽¹⁾ the biases keep every layer but the last linear for |x_i| ≤ B: its outputs are P_j ∗ x + B
‖P_j‖₁. The last one subtracts t_k at the places of the units.

| paper   | here                                   |
|---------|----------------------------------------|
| s       | `filter_length` − 1                    |
| w⁽ʲ⁾    | `ExpandingConvNet.filters`             |
| J       | their number                           |

Source: D.-X. Zhou, *Universality of Deep Convolutional Neural Networks*, Applied and Computational Harmonic Analysis,
2020 (arXiv 1805.10769). The abstract was at hand; the construction is recalled, and derived again.

Guarantee: the two functions are the same for |x_i| ≤ B, with fewer than (md − 1)/(s − 1) + 1 layers for m units. So
deep convolutional networks approximate every continuous function.

Departures: the factors are in Leja's order and each partial product is scaled to a largest entry of 1. Without these
rounding errors ruin the function from some 60 entries of W on. The paper's biases use the product of all ‖w‖₁, which is
far larger than ‖P_j‖₁.

It demonstrates a theorem: the deep network is larger than the shallow one.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Complex, Float, PyTree

from ...core.errors import InputError, call_or_raise_input_error, check_count, check_positive
from ...core.models.entry import takes_modules
from ...core.results._outcome import Outcome
from ...core.running.setup import as_random_key
from ...parts.dense import DenseNetwork, as_network, dense_network
from ...parts.layers import dense_layers

__all__ = ["ConvolutionalTwin", "ExpandingConvNet", "ridge_network", "shallow_to_cnn"]

_MAX_RELATIVE_ERROR = 1e-6  # in 64 bits; a larger one shows that the long filter was not factored accurately
_MAX_FLOAT32_DIFFERENCE = 1e-3  # above it the user is advised to use 64 bits
_NUM_TEST_POINTS = 256  # at which the two networks are compared
_LEAST_SQUARES_CUTOFF = 1e-7  # relative singular values below the precision of the float32 features are noise
_TINY = 1e-300  # keeps the logarithm of a zero distance finite

_Filter = Float[np.ndarray, " n"]


class ExpandingConvNet(eqx.Module):
    """Convolutions of one channel with zeros on both sides, so that each layer is longer than the one before.

    All layers are kept at the width of the last one: what a layer does not reach yet has the bias 0 and stays 0.
    """

    filters: Float[Array, "layers s"]
    biases: Float[Array, "layers width"]
    out: Float[Array, "outputs width"]
    offset: Float[Array, " outputs"]

    def __call__(self, x: Float[Array, " d"]) -> Float[Array, " outputs"]:
        """Evaluate the network at one input."""
        width = self.out.shape[1]

        def apply_layer(hidden: Array, layer: tuple[Array, Array]) -> tuple[Array, None]:
            taps, bias = layer
            return jax.nn.relu(jnp.convolve(hidden, taps, precision="highest")[:width] - bias), None

        hidden, _ = jax.lax.scan(apply_layer, jnp.pad(x, (0, width - x.size)), (self.filters, self.biases))
        return self.out @ hidden + self.offset


@dataclasses.dataclass(frozen=True, eq=False)
class ConvolutionalTwin(Outcome):
    """The deep network `model`, with its largest `difference` to the given one in the precision of the run."""

    model: ExpandingConvNet
    difference: float

    @property
    def warnings(self) -> tuple[str, ...]:
        """Advice to use 64 bits, if rounding makes the two networks differ."""
        if self.difference > _MAX_FLOAT32_DIFFERENCE and self.model.filters[0].dtype != np.float64:
            return ("the precision of float32 is too low: call shallow_to_cnn within jax.enable_x64(True)",)
        return ()

    def __str__(self) -> str:
        size = sum(leaf.size for leaf in jax.tree.leaves(self.model))
        headline = f"{len(self.model.filters)} convolutional layers; outputs differ by at most {self.difference:.1e}"
        return "; ".join([headline, *self.warnings, f"{size:,} numbers"])


@takes_modules("model", form="layers")
def shallow_to_cnn(model: PyTree, filter_length: int = 4, radius: float = 1.0) -> ConvolutionalTwin:
    """Convert a network with one hidden layer to a deep convolutional network that computes the same function.

    **Arguments:**
    - `model`: a network with one hidden layer of ReLUs: `[(weights, bias), (weights, bias)]`, or an Equinox or Flax
      NNX model that takes a vector.
    - `filter_length`: entries of each filter, at least 3.
    - `radius`: B, the largest absolute value of an input.

    It computes in float64. **Raises:** `InputError` for another network, and where rounding errors are too large.

    **Returns:** a `ConvolutionalTwin` with the deep `model`.

    **Example:**

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> shallow = [(np.array([[1.0, -2.0], [0.5, 1.0]]), np.zeros(2)), (np.array([[1.0, 3.0]]), np.zeros(1))]
    >>> deep = fl.networks.shallow_to_cnn(shallow, filter_length=3).model
    >>> print(len(deep.filters), "layers", deep(np.array([1.0, 0.25])).round(2))  # max(0.5, 0) + 3 max(0.75, 0)
    2 layers [2.75]
    ```
    """
    check_count("filter_length", filter_length, 3)
    check_positive("radius", radius)

    with jax.enable_x64(True):
        shallow = jax.tree.map(lambda leaf: jnp.asarray(leaf, jnp.float64), _read_shallow_network(model))
        deep = _build_deep_network(shallow, int(filter_length), float(radius))

        # The construction factors a long filter by its roots, which may be inaccurate. So the two networks are compared
        # at random points.
        dimension = shallow.weights[0].shape[1]
        points = radius * np.random.default_rng(0).uniform(-1, 1, (_NUM_TEST_POINTS, dimension))
        output_scale = float(jnp.max(jnp.abs(shallow(points)))) or 1.0
        error = _max_difference(deep, shallow, points) / output_scale
        if not error <= _MAX_RELATIVE_ERROR:
            got = f"{shallow.weights[0].size} weights in the hidden layer, which give an error of {error:.1e}"
            raise InputError(
                "model", got, expected="fewer units or inputs: the long filter cannot be factored so exactly"
            )

    # Outside the context, convert the result to the precision that JAX is set to, and measure what that costs.
    deep = jax.tree.map(lambda leaf: jnp.asarray(np.asarray(leaf)), deep)
    return ConvolutionalTwin(deep, _max_difference(deep, shallow, points))


def ridge_network(
    fn: Callable[[Array], Array], dimension: int, units: int = 40, *, radius: float = 1.0, key: Array | int = 0
) -> DenseNetwork:
    """Approximate a smooth function by one hidden layer of random ReLU units.

    Each unit is max(ξᵀx − t, 0), with a random direction ξ and a random threshold t. Only the output weights are
    fitted, by least squares at random points.

    **Arguments:**
    - `fn`: a function from a vector of `dimension` entries, each within ±`radius`, to a number.
    - `units`: the number of hidden units.
    - `key`: a JAX PRNG key or an integer seed.

    **Raises:** `InputError` for a function that fails or does not return one number.
    """
    check_count("dimension", dimension, 1)
    check_count("units", units, 1)
    check_positive("radius", radius)
    direction_key, threshold_key, point_key = jax.random.split(as_random_key(key, "ridge_network"), 3)

    # With ‖ξ‖₁ = 1, the product ξᵀx ranges over ±radius. The thresholds are drawn from that same range.
    directions = jax.random.normal(direction_key, (units, dimension))
    directions /= jnp.sum(jnp.abs(directions), axis=1, keepdims=True)
    thresholds = jax.random.uniform(threshold_key, (units,), minval=-radius, maxval=radius)

    point_count = 20 * units + 100  # far more than unknowns, so that least squares does not overfit
    points = jax.random.uniform(point_key, (point_count, dimension), minval=-radius, maxval=radius)
    values = call_or_raise_input_error("fn", getattr(fn, "__name__", "a function"), lambda: jax.vmap(fn)(points))
    if jnp.shape(values) != (len(points),):
        raise InputError(
            "fn", got=f"an array of shape {jnp.shape(values)[1:]}", expected="a function that returns one number"
        )

    # Fit the output weights by least squares. The column of ones makes the solution's last entry the output's bias.
    hidden = jax.nn.relu(points @ directions.T - thresholds)
    features = np.column_stack([hidden, np.ones(len(points))]).astype(np.float64)
    solution, *_ = np.linalg.lstsq(features, np.asarray(values, np.float64), rcond=_LEAST_SQUARES_CUTOFF)
    solution = solution.astype(np.float32)
    return dense_network([(directions, -thresholds), (solution[None, :-1], solution[-1:])])


def _read_shallow_network(model: PyTree) -> DenseNetwork:
    """Return the layers of the user's model, which must have one hidden layer of ReLUs."""
    network = as_network(model)
    if not isinstance(network, DenseNetwork):
        network = dense_layers(network, _find_example_input(network))
    if network.activations != ("relu", "identity"):
        got = f"layers with the activations {', '.join(network.activations)}"
        raise InputError("model", got, expected="one hidden layer of ReLUs, and outputs without activation")
    return network


def _find_example_input(model: PyTree) -> Array:
    """Find a vector that the model accepts, by trying the side lengths of its matrices."""
    side_lengths = {length for leaf in jax.tree.leaves(model) if np.ndim(leaf) == 2 for length in np.shape(leaf)}
    for length in sorted(side_lengths, reverse=True):
        with contextlib.suppress(Exception):
            jax.eval_shape(lambda length=length: model(jnp.zeros(length)))
            return jnp.zeros(length)
    expected = "[(weights, bias), (weights, bias)], or a model that takes a vector"
    raise InputError("model", got=type(model).__name__, expected=expected)


def _max_difference(deep: ExpandingConvNet, shallow: DenseNetwork, points: np.ndarray) -> float:
    """Return the largest difference of the two networks at the points, in the precision that JAX is set to."""
    dtype = jax.dtypes.canonicalize_dtype(np.float64)
    deep, shallow, inputs = jax.tree.map(lambda leaf: np.asarray(leaf).astype(dtype), (deep, shallow, points))
    return float(jnp.max(jnp.abs(jax.jit(jax.vmap(deep))(inputs) - shallow(inputs))))


def _build_deep_network(shallow: DenseNetwork, filter_length: int, radius: float) -> ExpandingConvNet:
    """Build a deep convolutional network that equals the `shallow` network for all inputs with |x_i| ≤ `radius`.

    With the directions ξ_k, the thresholds t_k and the outer weights β_k, the shallow network is

        f(x) = Σ_k β_k max(ξ_kᵀx − t_k, 0) + offset.

    One long convolution computes all ξ_kᵀx. This convolution is factored into filters of at most `filter_length`
    entries, one for each layer. The biases keep the ReLUs of all layers but the last in their linear range.
    """
    directions, outer_weights = map(np.asarray, shallow.weights)
    hidden_bias, output_bias = shallow.biases
    unit_count, dimension = directions.shape
    thresholds = np.zeros(unit_count) if hidden_bias is None else -np.asarray(hidden_bias)
    offset = np.zeros(len(outer_weights)) if output_bias is None else np.asarray(output_bias)

    # A convolution reverses its filter, so the long filter concatenates the reversed directions. Its output has ξ_kᵀx
    # at the index where direction k ends. Zeros at the back of the filter are trimmed.
    long_filter = np.trim_zeros(directions[:, ::-1].ravel(), trim="b")
    unit_positions = dimension * np.arange(1, unit_count + 1) - 1

    # The short filters, applied in turn, give the long filter divided by the number `filter_scale`.
    filters, filter_scale = _factor_filter(long_filter, max_degree=filter_length - 1)
    biases = _make_linearizing_biases(filters, dimension, radius)
    width = biases.shape[1]

    # If the last units have zero directions, the trimming has dropped them. Their constant outputs go into the offset.
    is_dropped = unit_positions >= width
    dropped_outputs = np.maximum(-thresholds[is_dropped], 0)
    total_offset = offset + outer_weights[:, is_dropped] @ dropped_outputs

    # A layer computes max(filter ∗ h − bias, 0), so the last bias applies the thresholds. The output layer applies β.
    kept_positions = unit_positions[~is_dropped]
    biases[-1, kept_positions] += thresholds[~is_dropped] / filter_scale
    output_weights = np.zeros((len(outer_weights), width))
    output_weights[:, kept_positions] = outer_weights[:, ~is_dropped] * filter_scale

    padded_filters = np.stack([np.pad(taps, (0, filter_length - len(taps))) for taps in filters])
    return ExpandingConvNet(
        filters=jnp.asarray(padded_filters),
        biases=jnp.asarray(biases),
        out=jnp.asarray(output_weights),
        offset=jnp.asarray(total_offset),
    )


def _make_linearizing_biases(
    filters: list[_Filter], dimension: int, radius: float
) -> Float[np.ndarray, "layers width"]:
    """Choose biases with which no ReLU before the last layer clips, for inputs of length `dimension` within ±`radius`.

    Layer j computes h_j = max(w_j ∗ h_(j−1) − b_j, 0), with the filter w_j. Let P_j be the convolution of the first j
    filters. The shift s_j = radius ‖P_j‖₁ bounds |P_j ∗ x|, so that

        b_j = w_j ∗ s_(j−1) − s_j    gives    h_j = P_j ∗ x + s_j ≥ 0.

    The last layer gets no shift. Return a row of biases for each layer, padded with zeros to the width of the last.
    """
    width = dimension + sum(len(taps) - 1 for taps in filters)
    biases = np.zeros((len(filters), width))
    combined_filter = np.ones(1)
    shift = np.zeros(dimension)

    for layer, taps in enumerate(filters):
        combined_filter = np.convolve(combined_filter, taps)
        convolved_old_shift = np.convolve(shift, taps)
        shift = np.full(len(convolved_old_shift), radius * np.sum(np.abs(combined_filter)))
        biases[layer, : len(shift)] = convolved_old_shift - shift

    # The loop has subtracted a shift from the last bias too. Undo that.
    biases[-1] += shift
    return biases


def _factor_filter(long_filter: _Filter, max_degree: int) -> tuple[list[_Filter], float]:
    """Factor a long filter into a convolution of short filters, by finding the roots of a polynomial.

    A filter holds the coefficients of a polynomial, with the constant first. Convolving filters multiplies their
    polynomials. An empty filter stands for 0.

    Return the short filters, each of degree at most `max_degree`, and a positive gain such that

        long_filter = gain · (filters[0] ∗ filters[1] ∗ …).
    """
    if not long_filter.size:
        return [np.zeros(1)], 1.0
    factors = _find_real_factors(long_filter, max_degree)

    # Scale each partial product to a largest entry of 1, so that rounding errors do not grow.
    filters = []
    product = np.ones(1)
    for factor in factors:
        unscaled_product = np.convolve(product, factor)
        largest_entry = np.max(np.abs(unscaled_product))
        filters.append(factor / largest_entry)
        product = unscaled_product / largest_entry

    # The full product is a multiple of the long filter. The sign of that multiple goes into the last filter.
    peak_index = np.argmax(np.abs(product))
    signed_gain = long_filter[peak_index] / product[peak_index]
    filters[-1] = filters[-1] * np.sign(signed_gain)
    return filters, abs(float(signed_gain))


def _find_real_factors(coefficients: _Filter, max_degree: int) -> list[_Filter]:
    """Factor a real polynomial, up to a constant, into real polynomials of degree at most `max_degree`.

    The argument and the results list the constant coefficient first, whereas NumPy lists it last.
    """
    # Each real root and each conjugate pair gives a real factor. Leja's order keeps the partial products well scaled.
    root_groups = _sort_in_leja_order(np.roots(coefficients[::-1]))
    if not root_groups:
        return [np.ones(1)]
    first_factor, *later_factors = [np.real(np.poly(roots))[::-1] for roots in root_groups]

    merged_factors = [first_factor]
    for factor in later_factors:
        merged_degree = len(merged_factors[-1]) + len(factor) - 2
        if merged_degree <= max_degree:
            merged_factors[-1] = np.convolve(merged_factors[-1], factor)
        else:
            merged_factors.append(factor)
    return merged_factors


def _sort_in_leja_order(roots: Complex[np.ndarray, " n"]) -> list[Complex[np.ndarray, " pair"]]:
    """Group the roots of a real polynomial into single real roots and conjugate pairs, and sort these in Leja's order.

    The largest root comes first. Each later one maximizes the product of its distances from all earlier ones.
    """
    # The root in the upper half-plane stands for its pair. The products of distances are kept as logarithms.
    candidates = roots[np.imag(roots) >= 0]
    log_distance_products = np.zeros(candidates.size)
    groups = []
    while candidates.size:
        scores = log_distance_products if groups else np.log(np.abs(candidates) + _TINY)
        best_index = int(np.argmax(scores))
        root = candidates[best_index]
        group = np.array([root] if np.imag(root) == 0 else [root, np.conj(root)])
        groups.append(group)

        candidates = np.delete(candidates, best_index)
        new_log_distances = np.sum(np.log(np.abs(candidates[:, None] - group) + _TINY), axis=1)
        log_distance_products = np.delete(log_distance_products, best_index) + new_log_distances
    return groups
