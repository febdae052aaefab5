"""Computational hardness of robust learning: a robust classifier exists, but training does not find it.

r hidden directions U in ℝᴰ, and a label y that is 0 or 1. Each hidden coordinate is near a node of a Gauss–Hermite
quadrature, with its weight as probability: of q nodes for y = 0, of q + 1 for y = 1. The other coordinates are noise.

    c = √(1 − σ²) node + σ g,    x = (τ (2y − 1),  U c + (I − UUᵀ) g')    with g, g' ~ N(0, 1)

The nodes of the two classes are apart, so anyone who knows U can tell the classes by their log-likelihood ratio, even
if the hidden coordinates move, by about ½ gap √r in all. But both classes have the moments of N(0, 1) up to the order
2q − 1, so without U they look alike. What training finds is the leak, the sign of x₀, which a change of 2τ turns
around.

| paper or symbol             | here                                  |
|-----------------------------|---------------------------------------|
| D, r, q                     | `dimension`, `hidden`, `nodes`        |
| σ, τ                        | `noise`, `leak`                       |
| U                           | `RobustTask.frame`                    |

Source: S. Bubeck, Y. T. Lee, E. Price and I. Razenshteyn, *Adversarial Examples from Computational Constraints*, ICML
2019 (arXiv 1805.10204). The pair of quadratures is a simple explicit case of their classes with equal moments, derived
here.

Guarantee: for suitable sizes a robust rule exists, and can be chosen from a finite class with few examples
(`select_robust`), but methods that see the data through averages, as training does, need exponentially many. At these
sizes that is illustrated, not proved.

Departures: the paper has mixtures of Gaussians with a proof for them; its version with cryptography is not included.

It demonstrates a theorem: use it to try a defense on data where robustness is possible for certain. In smaller sizes
networks learn the rule: from 20,000 examples in 20 dimensions with 3 nodes, and for some directions with 5.
`robustness_report` and `select_robust` are for your own models.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, detached
from ..core.errors import InputError, check_count, check_nonnegative, check_positive
from ..core.running.setup import as_random_key
from ._hermite import orthonormal_hermite

__all__ = ["Advantage", "RobustTask", "computational_robustness", "moment_gap", "sq_advantage"]

_MAX_QUADRATURE_NODES = 100  # NumPy's quadrature is tested up to this number
_FALSE_ALARM_RATE = 0.05  # of `sq_advantage`, for all statistics together

# The gap between the nodes of the two classes, in standard deviations of the noise. With fewer the classes overlap.
_DEFAULT_SEPARATION = 8
_MIN_SEPARATION = 6


class RobustTask(eqx.Module):
    """A task with examples x of D + 1 numbers and labels 0 and 1, with its classifiers and attacks.

    `oracle` and `linear` are classifiers: they map examples, one in each row, to scores that are above 0 for the label
    1. The attacks move examples by at most `radius` in the Euclidean norm.

    **Fields:**
    - `frame`: the orthonormal hidden directions, of shape (D, r).
    - `nodes`, `weights`: for each class, the values that a hidden coordinate can take and their probabilities.
    - `noise`: the standard deviation of the noise on the hidden coordinates.
    - `leak`: the size of x₀, whose sign gives the label away.
    """

    frame: Float[Array, "D r"]
    nodes: tuple[Float[Array, " q"], Float[Array, " q+1"]]
    weights: tuple[Float[Array, " q"], Float[Array, " q+1"]]
    noise: Float[Array, ""]
    leak: Float[Array, ""]

    def draw(self, rows: int, key: PRNGKeyArray | int = 0) -> tuple[Float[Array, "rows D+1"], Int[Array, " rows"]]:
        """Draw random examples and their labels. `key` is a JAX PRNG key or an integer seed.

        Column 0 is +`leak` or −`leak`, and gives the label away. The other columns are standard normal, except along a
        few hidden directions, which are the orthonormal columns of `frame`.
        """
        check_count("rows", rows, 1)
        rng = _make_rng(key, "draw")
        dimension, hidden_count = self.frame.shape
        labels = rng.integers(0, 2, rows)

        # Each class has a few possible values (`nodes`) for a hidden coordinate, with probabilities (`weights`). Draw a
        # value for both classes, keep the one for the example's label, and add a little noise.
        values_if_class_0, values_if_class_1 = (
            rng.choice(np.asarray(nodes), (rows, hidden_count), p=_as_probabilities(weights))
            for nodes, weights in zip(self.nodes, self.weights, strict=True)
        )
        noise = float(self.noise) * rng.standard_normal((rows, hidden_count))
        hidden_coordinates = np.where(labels[:, None] > 0, values_if_class_1, values_if_class_0) + noise

        # Replace the components of a Gaussian vector along the hidden directions by these coordinates.
        gaussian = rng.standard_normal((rows, dimension))
        frame = np.asarray(self.frame)
        features = gaussian + (hidden_coordinates - gaussian @ frame) @ frame.T
        leaked_label = float(self.leak) * (2 * labels - 1)
        x = np.column_stack([leaked_label, features])
        return jnp.asarray(x, self.frame.dtype), jnp.asarray(labels, jnp.int32)

    def hidden(self, x: Float[Array, "rows D+1"]) -> Float[Array, "rows r"]:
        """Compute the coordinates of examples along the hidden directions."""
        return jnp.asarray(x)[:, 1:] @ self.frame

    def oracle(self, x: Float[Array, "rows D+1"]) -> Float[Array, " rows"]:
        """Compute the log-likelihood ratio of the classes, from the hidden coordinates alone."""
        hidden = self.hidden(x)[..., None]
        log_likelihood_0, log_likelihood_1 = (
            jax.nn.logsumexp(jnp.log(weights) - ((hidden - nodes) / self.noise) ** 2 / 2, axis=2)
            for nodes, weights in zip(self.nodes, self.weights, strict=True)
        )
        return jnp.sum(log_likelihood_1 - log_likelihood_0, axis=1)

    def linear(self, x: Float[Array, "rows D+1"]) -> Float[Array, " rows"]:
        """Classify by the leak x₀. This linear rule is always correct, until x₀ is perturbed."""
        return jnp.asarray(x)[:, 0]

    def attack_leak(
        self, x: Float[Array, "rows D+1"], y: Int[Array, " rows"], radius: float | Array
    ) -> Float[Array, "rows D+1"]:
        """Move x₀ to where the other class has it."""
        return jnp.asarray(x).at[:, 0].add(-jnp.minimum(2 * self.leak, radius) * (2 * y - 1))

    def attack_hidden(
        self, x: Float[Array, "rows D+1"], y: Int[Array, " rows"], radius: float | Array
    ) -> Float[Array, "rows D+1"]:
        """Move the hidden coordinates toward the nearest nodes of the other class."""
        return _move_toward_other_class(self, jnp.asarray(x), jnp.asarray(y), radius)


def computational_robustness(
    dimension: int = 30,
    hidden: int = 10,
    *,
    nodes: int = 5,
    noise: float | None = None,
    leak: float = 0.05,
    key: PRNGKeyArray | int = 0,
) -> RobustTask:
    """Make data that have a robust classifier which training does not find (Bubeck et al. 2019).

    The classes differ along a few hidden directions. Along each, a class clusters around the nodes of its own
    Gauss–Hermite quadrature. The robust classifier, called the hidden rule, knows these directions.

    **Arguments:**
    - `dimension`: the number D of features; `hidden`: the number r of hidden directions.
    - `nodes`: the number q of nodes of class 0. More nodes make the task harder.
    - `noise`: the standard deviation σ around each node. It is at most a sixth of the gap between the nodes of the
      classes, and by default an eighth.
    - `leak`: the size τ of an extra feature that gives the label away, or 0 for none.
    - `key`: a JAX PRNG key or an integer seed, for the directions.

    **Returns:** a `RobustTask`, with its examples, classifiers and attacks.

    **Raises:** `InputError` for values out of range.

    **Example:** A linear classifier and the hidden rule are both accurate, but only the rule survives a small
    perturbation.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> task = fl.landscape.computational_robustness()
    >>> x, y = task.draw(1000)
    >>> attacked = task.attack_leak(x, y, 0.2)
    >>> for name, classify in [("linear", task.linear), ("hidden rule", task.oracle)]:
    ...     print(f"{name}: {np.mean((classify(x) > 0) == y):.2f} -> {np.mean((classify(attacked) > 0) == y):.2f}")
    linear: 1.00 -> 0.00
    hidden rule: 1.00 -> 1.00
    ```
    """
    check_count("dimension", dimension, 1)
    check_count("hidden", hidden, 1)
    if hidden > dimension:
        raise InputError("hidden", got=hidden, expected=f"at most the dimension, {dimension}")

    # Class 0 has q nodes and class 1 has q + 1, so their nodes interlace.
    nodes_0, weights_0 = _gauss_hermite(nodes)
    nodes_1, weights_1 = _gauss_hermite(nodes + 1)

    node_gap = float(np.min(np.abs(nodes_0[:, None] - nodes_1)))
    if noise is None:
        noise = node_gap / _DEFAULT_SEPARATION
    check_positive("noise", noise)
    if noise > node_gap / _MIN_SEPARATION:
        raise InputError(
            "noise",
            got=noise,
            expected=f"at most {node_gap / _MIN_SEPARATION:.3g}, a sixth of the gap between the nodes",
        )
    check_nonnegative("leak", leak)

    # The hidden directions are the columns of a random orthonormal frame.
    gaussian = _make_rng(key, "computational_robustness").standard_normal((int(dimension), int(hidden)))
    frame, _ = np.linalg.qr(gaussian)
    shrinkage = np.sqrt(1 - noise**2)  # so that the hidden coordinates have variance 1, with their noise
    dtype = jax.dtypes.canonicalize_dtype(float)
    return RobustTask(
        frame=jnp.asarray(frame, dtype),
        nodes=(jnp.asarray(shrinkage * nodes_0, dtype), jnp.asarray(shrinkage * nodes_1, dtype)),
        weights=(jnp.asarray(weights_0, dtype), jnp.asarray(weights_1, dtype)),
        noise=jnp.asarray(noise, dtype),
        leak=jnp.asarray(leak, dtype),
    )


def _gauss_hermite(nodes: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the nodes of the Gauss–Hermite rule for means over N(0, 1), and its weights, which sum to 1."""
    check_count("nodes", nodes, 1)
    if nodes > _MAX_QUADRATURE_NODES:
        raise InputError("nodes", got=nodes, expected=f"fewer than {_MAX_QUADRATURE_NODES}")
    points, weights = np.polynomial.hermite_e.hermegauss(int(nodes))
    return points, _as_probabilities(weights)


def _as_probabilities(weights: ArrayLike) -> np.ndarray:
    weights = np.asarray(detached(weights), np.float64)
    return weights / np.sum(weights)


def _make_rng(key: PRNGKeyArray | int, caller: str) -> np.random.Generator:
    return np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, caller))))


@jax.jit
def _move_toward_other_class(task: RobustTask, x: Array, y: Array, radius: float | Array) -> Array:
    """Move each example's hidden coordinates toward the other class's nearest nodes, by at most `radius` in all."""
    hidden = task.hidden(x)

    def step_to_nearest(nodes: Array) -> Array:
        return jnp.take(nodes, jnp.argmin(jnp.abs(hidden[..., None] - nodes), axis=2)) - hidden

    step = jnp.where(y[:, None] > 0, step_to_nearest(task.nodes[0]), step_to_nearest(task.nodes[1]))
    step = step * jnp.minimum(1, radius / jnp.linalg.norm(step, axis=1, keepdims=True))
    return x.at[:, 1:].add(step @ task.frame.T)


# ---- what averages can see -----------------------------------------------------------------------------


def moment_gap(nodes: int, order: int) -> float:
    """Compute by how much the two classes differ in one moment, along a hidden direction and without noise.

    The two classes lie on the nodes of the Gauss–Hermite rules with q and q + 1 nodes. For the Hermite polynomial h of
    the given order, scaled to variance 1 under N(0, 1),

        gap = |mean of h in class 0 − mean of h in class 1|.

    The gap is 0 below the order 2q, and q!/√(2q)! at the order 2q. If the direction is known, about 1/gap² examples
    are enough to detect the gap.

    **Arguments:** `nodes` is the number q of nodes of class 0, and `order` is the order of the moment.
    """
    check_count("order", order, 0)
    max_order = 4 * _MAX_QUADRATURE_NODES
    if order > max_order:
        raise InputError("order", got=order, expected=f"at most {max_order}")

    def hermite_mean(node_count: int) -> float:
        points, weights = _gauss_hermite(node_count)
        *_lower_orders, hermite_values = orthonormal_hermite(points, int(order))
        return np.sum(weights * hermite_values)

    return float(abs(hermite_mean(nodes) - hermite_mean(nodes + 1)))


class Advantage(NamedTuple):
    """The largest difference of means between the classes, in standard deviations; and what chance alone reaches.

    Two equal classes stay below `floor` in 95% of all samples.
    """

    largest: float
    floor: float

    def __str__(self) -> str:
        verdict = "visible" if self.largest > self.floor else "no more than chance"
        return f"the classes differ by {self.largest:.3g} standard deviations, {verdict} (up to {self.floor:.3g})"


def sq_advantage(sample: tuple[ArrayLike, ArrayLike], statistics: Callable[[Array], ArrayLike]) -> Advantage:
    """Test whether any of the statistics has different means in the two classes.

    A statistical query (SQ) learner sees only means of statistics, so it needs such a difference to learn.

    **Arguments:**
    - `sample`: a tuple (examples, labels), with an example in each row. The labels must name exactly two classes.
    - `statistics`: a function from the examples to an array with a row for each example and a column for each
      statistic, such as `lambda x: x**4`.

    **Returns:** an `Advantage` with the largest standardized difference, and the threshold for its significance.

    **Raises:** `InputError` for data of another kind, and for a function that fails.
    """
    from scipy.special import ndtri

    if not isinstance(sample, tuple | list) or len(sample) != 2:
        raise InputError("sample", got=type(sample).__name__, expected="a pair of examples and labels")
    examples = as_floats("sample[0]", sample[0], "examples, one a row")
    labels = as_floats("sample[1]", sample[1], "labels", ndim=1)

    classes = np.unique(labels)
    if len(classes) != 2 or np.ndim(examples) == 0 or len(examples) != len(labels):
        raise InputError(
            "sample",
            got=f"{len(classes)} different labels, {trees.describe_array(examples)}",
            expected="two, one for each example",
        )

    # Divide each difference of means by the statistic's standard deviation. A constant statistic gets the difference 0.
    values = _evaluate_statistics(statistics, examples)
    in_second_class = np.asarray(labels) == classes[1]
    deviations = np.std(values, axis=0)
    mean_differences = np.abs(np.mean(values[in_second_class], axis=0) - np.mean(values[~in_second_class], axis=0))
    largest_difference = np.max(mean_differences / np.where(deviations > 0, deviations, np.inf))

    # The threshold of a two-sided z test, with Bonferroni's correction for the number of statistics.
    standard_error = np.sqrt(1 / np.sum(in_second_class) + 1 / np.sum(~in_second_class))
    critical_z = -ndtri(_FALSE_ALARM_RATE / 2 / values.shape[1])

    # The largest difference is significant if it exceeds the threshold `floor`.
    return Advantage(largest=float(largest_difference), floor=float(critical_z * standard_error))


def _evaluate_statistics(statistics: Callable[[Array], ArrayLike], x: Array) -> Float[np.ndarray, "examples columns"]:
    """Call the user's function on the examples, and check that it returns one row of numbers for each."""
    expected = "a function from the examples to one row of numbers for each"
    try:
        values = as_floats("statistics", statistics(x), expected)
    except InputError:
        raise
    except Exception as error:
        raise InputError("statistics", got=f"one that fails with {type(error).__name__}", expected=expected) from error
    if np.ndim(values) == 0 or len(values) != len(x):
        raise InputError("statistics", got=trees.describe_array(values), expected=expected)
    return np.asarray(values, np.float64).reshape(len(x), -1)
