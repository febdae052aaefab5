"""The predictive distribution of future observations, averaged over draws of their parameters.

    Q(y) = (1/M) Σₛ F(y; θₛ)

for M draws θₛ. It averages distribution functions, which is far more exact than counting draws of the future.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Protocol, cast

import numpy as np
import scipy
from jaxtyping import Float, PRNGKeyArray
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_count, check_finite_number
from ..core.results._outcome import Outcome
from ..parts.generators import generator

__all__ = ["Predictive", "check_num_draws", "compute_interval_tails"]

_MAX_BLOCK_ENTRIES = 2**20  # values of distribution functions that are in memory at once
_MIN_SUM_DRAWS = 10_000  # for a sum without a closed form; they give its probabilities to about 0.005
_BYTES_PER_NUMBER = 32.0  # a few temporary copies in float64

Values = np.ndarray | np.float64
"""An array, or a scalar where the shape is ()."""


class FrozenDistribution(Protocol):
    """A frozen distribution of `scipy.stats`, such as `norm(0, 1)`. SciPy has no public type for them."""

    dist: Any
    args: tuple
    kwds: dict

    def cdf(self, x: Any, /) -> Any: ...

    def ppf(self, q: Any, /) -> Any: ...

    def mean(self) -> Any: ...

    def std(self) -> Any: ...

    def var(self) -> Any: ...


class Predictive(Outcome):
    """A predictive distribution from any samples of the parameters: `Predictive(stats.norm(means, sigmas))`.

    **Arguments:**
    - `law`: a frozen distribution of `scipy.stats`, whose parameters broadcast to the shape (draws, *shape).
      They may come from a posterior, from `likelihood_draws` or from `bootstrap_draws`. Each entry of `shape` is one
      future observation; for one draw these are independent.
    - `exact`: Q in closed form, if there is one, as a frozen distribution whose parameters broadcast to `shape`.
    - `plug_in`: the prediction that takes the estimate for the truth, a `Predictive` of one draw, for comparison.

    The methods are named as in SciPy, broadcast their argument against `shape`, and return NumPy's float64.

    **Raises:** `InputError` for anything but a frozen distribution, and for parameters that it does not allow.
    """

    def __init__(
        self, law: FrozenDistribution, *, exact: FrozenDistribution | None = None, plug_in: Predictive | None = None
    ):
        self.family, self.parameters = _read_distribution("law", law)
        self.draws = len(self.parameters["loc"])
        self.shape = self.parameters["loc"].shape[1:]
        if plug_in is not None and not isinstance(plug_in, Predictive):
            raise InputError("plug_in", got=trees.describe_array(plug_in), expected="a Predictive or None")
        if exact is not None:
            _read_distribution("exact", exact)
        self._closed_form = exact  # a SciPy distribution, or None
        self.plug_in = plug_in

    def cdf(self, y: ArrayLike) -> Values:
        """Compute the probability that the observation is at most `y`."""
        y = self._broadcast("y", y)

        # Use the closed form of the mixture if there is one.
        if self._closed_form is not None:
            return self._closed_form.cdf(y)

        # Average over the draws in blocks. The parameters get an axis of length 1 for each extra axis of y.
        block_size = max(1, _MAX_BLOCK_ENTRIES // y.size)
        extra_axes = (None,) * (y.ndim - len(self.shape))
        total = np.float64(0)
        for start in range(0, self.draws, block_size):
            parameters = self._index_parameters((slice(start, start + block_size), *extra_axes))
            total = total + self.family.cdf(y, **parameters).sum(0)
        return total / self.draws

    def ppf(self, q: ArrayLike) -> Values:
        """Compute the quantile: the least y with `cdf(y) ≥ q`, for q between 0 and 1."""
        q = self._broadcast("q", q)
        if not np.all((q > 0) & (q < 1)):
            raise InputError("q", got=q[(q <= 0) | (q >= 1)][0], expected="probabilities above 0 and below 1")

        if self._closed_form is not None:
            return self._closed_form.ppf(q)

        # Each predicted observation has a mixture distribution, with one component for each draw of the parameters.
        if self.draws == 1:
            # A mixture with one component is just that component, whose parameters are those of draw 0.
            parameters_of_first_draw = self._index_parameters(0)
            return self.family.ppf(q, **parameters_of_first_draw)

        # Solve cdf(y) = q numerically for each entry of q. `mixture_indices` broadcasts against q, and tells to which
        # mixture each entry belongs.
        mixture_indices = np.arange(math.prod(self.shape)).reshape(self.shape)
        if self.family.name == "norm":
            quantiles = self._normal_quantiles(q.ravel(), np.broadcast_to(mixture_indices, q.shape).ravel())
        else:
            quantiles = np.vectorize(self._quantile, otypes=[float])(q, mixture_indices)
        return quantiles.reshape(q.shape)[()]  # the empty index turns an array without axes into a scalar

    def interval(self, level: float = 0.9) -> tuple[Values, Values]:
        """Compute the central interval that has the observation with probability `level`; for counts, at least that."""
        low, high = compute_interval_tails(level)
        if self._closed_form is None and self.draws > 1:  # one root search serves both ends
            lower_end, upper_end = np.asarray(self.ppf(np.reshape([low, high], (2,) + (1,) * len(self.shape))))
            return lower_end, upper_end
        return self.ppf(low), self.ppf(high)

    def median(self) -> Values:
        """Compute the median."""
        return self.ppf(0.5)

    def mean(self) -> Values:
        """Compute the mean. Small samples leave tails so heavy that the median says more."""
        if self._closed_form is not None:
            return self._closed_form.mean() + np.zeros(self.shape)
        return self.family.mean(**self.parameters).mean(0)

    def std(self) -> Values:
        """Compute the standard deviation, from the observation's own noise and the uncertainty of its parameters."""
        if self._closed_form is not None:
            return np.fmin(self._closed_form.std(), np.full(self.shape, np.inf))  # SciPy has NaN for Cauchy's tails
        means, variances = self.family.stats(**self.parameters)
        return np.sqrt(variances.mean(0) + means.var(0))

    def rvs(self, size: int, *, key: PRNGKeyArray | int = 0) -> Float[np.ndarray, "size ..."]:
        """Draw samples of the whole future, of shape (size, *shape). The observations of one share their parameters."""
        check_num_draws("size", size, math.prod(self.shape))
        rng = generator(key, "rvs")
        parameters = self._index_parameters(rng.integers(self.draws, size=int(size)))
        return np.asarray(self.family.rvs(**parameters, size=(int(size), *self.shape), random_state=rng), float)

    def total(self) -> Predictive:
        """Build the distribution of the sum over the last axis. Its terms share their parameters, which widens it."""
        if not self.shape:
            raise InputError("total", got="a single future observation", expected="several, as with `futures=6`")
        plug_in_total = None if self.plug_in is None else self.plug_in.total()
        return Predictive(self._sum_distribution(), plug_in=plug_in_total)

    def _sum_distribution(self) -> FrozenDistribution:
        """Build the distribution of the sum over the last axis, for each draw of the parameters.

        The sum has a closed form for normal and Poisson terms, and for identical exponential or binomial ones.
        Otherwise it is represented by a mixture over samples.
        """
        stats = scipy.stats
        parameters = self.parameters
        family = self.family.name
        total_loc = parameters["loc"].sum(-1)
        are_identical = not any(np.ptp(values, axis=-1).any() for values in parameters.values())
        if family == "norm":
            return stats.norm(total_loc, np.hypot.reduce(parameters["scale"], axis=-1))
        if family == "poisson":
            return stats.poisson(parameters["mu"].sum(-1), total_loc)
        if family == "expon" and are_identical:
            return stats.gamma(self.shape[-1], total_loc, parameters["scale"][..., 0])
        if family == "binom" and are_identical:
            return stats.binom(parameters["n"].sum(-1), parameters["p"][..., 0], total_loc)

        return self._sample_sum_distribution()

    def _sample_sum_distribution(self) -> FrozenDistribution:
        """Approximate the sum over the last axis by its last term, shifted by samples of all other terms."""
        # Repeat each draw of the parameters, so that there are enough samples in all.
        copies = math.ceil(_MIN_SUM_DRAWS / self.draws)
        parameters = self._index_parameters(np.repeat(np.arange(self.draws), copies))
        samples = self.family.rvs(**parameters, random_state=np.random.default_rng(0))

        last_term = {name: values[..., -1] for name, values in parameters.items()}
        last_term["loc"] = last_term["loc"] + samples[..., :-1].sum(-1)
        return self.family(**last_term)

    def _normal_quantiles(self, q: np.ndarray, mixture_indices: np.ndarray) -> np.ndarray:
        """Find quantiles of mixtures of normal distributions, with one component for each draw of the parameters.

        Entry i of the result is the quantile for the probability `q[i]` of the mixture `mixture_indices[i]`.
        """
        from scipy.optimize import elementwise  # here, because it loads slowly

        normal_cdf = scipy.special.ndtr
        normal_quantile = scipy.special.ndtri

        # Both arrays have the shape (mixtures, draws).
        means = self.parameters["loc"].reshape(self.draws, -1).T
        scales = self.parameters["scale"].reshape(self.draws, -1).T

        # Probabilities near 1 lose digits. So for q > ½, work with the upper tail 1 − q, and mark this by the sign −1.
        signs = np.where(q > 0.5, -1.0, 1.0)
        tail = np.minimum(q, 1 - q)

        def probit_residual(y: np.ndarray, query_indices: np.ndarray) -> np.ndarray:
            """Return Φ⁻¹(F(y)) − Φ⁻¹(q) for these `query_indices` of q, where F is the mixture's distribution function.

            This residual is nearly linear in y, so its root is found quickly.
            """
            mixtures = mixture_indices[query_indices]
            sign = signs[query_indices]
            z_scores = (y[:, None] - means[mixtures]) / scales[mixtures]

            # This is F(y) for the sign +1, and 1 − F(y) for the sign −1, since Φ(−z) = 1 − Φ(z).
            tail_probability_at_y = normal_cdf(z_scores * sign[:, None]).mean(axis=1)

            # Φ⁻¹(1 − p) = −Φ⁻¹(p), so multiplying by the sign gives the same residual in both cases.
            return sign * (normal_quantile(tail_probability_at_y) - normal_quantile(tail[query_indices]))

        quantiles = np.empty(len(q))
        block_size = max(_MAX_BLOCK_ENTRIES // self.draws, 1)
        for query_block in np.array_split(np.arange(len(q)), math.ceil(len(q) / block_size)):
            # A mixture's quantile lies between the smallest and the largest of its components' quantiles.
            mixtures = mixture_indices[query_block]
            component_quantiles = means[mixtures] + scales[mixtures] * normal_quantile(q[query_block, None])
            low = component_quantiles.min(axis=1)
            high = component_quantiles.max(axis=1)
            search: Any = elementwise.find_root(
                probit_residual, (low, high), args=(query_block,), tolerances={"fatol": 1e-14}
            )

            # SciPy's status −1 means that rounding has left no change of sign in the bracket. The residual increases
            # with y. So the root is `low` if the residual is already nonnegative there, and `high` otherwise.
            has_no_sign_change = search.status == -1
            residual_at_low, _ = search.f_bracket
            end_at_root = np.where(residual_at_low >= 0, low, high)
            quantiles[query_block] = np.where(has_no_sign_change, end_at_root, search.x)
        return quantiles

    def _quantile(self, q: float, observation: int) -> float:
        """Find one quantile of the mixture over all draws, for the observation with this flat index."""
        parameters = self._index_parameters((slice(None), *np.unravel_index(observation, self.shape)))

        def excess(y: float) -> float:
            """Return the mixture's probability up to y, minus q."""
            return self.family.cdf(y, **parameters).mean() - q

        # A mixture's quantile lies between the smallest and the largest of its components' quantiles.
        component_quantiles = self.family.ppf(q, **parameters)
        low = component_quantiles.min()
        high = component_quantiles.max()
        if excess(low) >= 0:
            return low
        if isinstance(self.family, scipy.stats.rv_discrete):
            return _bisect_integers(excess, low, high)
        if excess(high) <= 0:  # by rounding
            return high
        # Only the relative tolerance may end the search, since the observation can have any units.
        return cast(float, scipy.optimize.brentq(excess, low, high, xtol=1e-300, maxiter=2000))

    def _index_parameters(self, index: int | tuple | np.ndarray) -> dict[str, np.ndarray]:
        return {name: values[index] for name, values in self.parameters.items()}

    def _broadcast(self, argument: str, value: ArrayLike) -> np.ndarray:
        expected = f"numbers that broadcast against the shape {self.shape}"
        array = as_float64(argument, value, expected)
        try:
            return array + np.zeros(self.shape)
        except ValueError:
            raise InputError(argument, got=trees.describe_array(array), expected=expected) from None

    def __repr__(self) -> str:
        if self.shape:
            return f"<{type(self).__name__} of shape {self.shape}>"
        low, high = self.interval()
        return f"<Predictive: median {self.median():.6g}, 90% from {low:.6g} to {high:.6g}>"


def _bisect_integers(function: Callable[[float], float], low: float, high: float) -> float:
    """Find the least integer step above `low`, up to `high`, at which an increasing function is not negative."""
    while True:
        middle = low + (high - low) // 2
        if not low < middle < high:
            return high
        if function(middle) >= 0:
            high = middle
        else:
            low = middle


def compute_interval_tails(level: float, argument: str = "level") -> tuple[float, float]:
    """Return the probabilities at the two ends of a central interval of this level."""
    check_finite_number(argument, level)
    if not 0 < level < 1:
        raise InputError(argument, got=level, expected="a probability above 0 and below 1, such as 0.9")
    return (1 - level) / 2, (1 + level) / 2


def check_num_draws(argument: str, draws: int, numbers_per_draw: float) -> None:
    """Reject anything but a count of draws that fit into memory with these many numbers each."""
    check_count(argument, draws, 1)
    check_fits_in_memory(argument, draws, _BYTES_PER_NUMBER * draws * numbers_per_draw, "fewer draws")


def _read_distribution(argument: str, frozen_distribution: FrozenDistribution) -> tuple[Any, dict[str, np.ndarray]]:
    """Return the family of a frozen SciPy distribution, and its parameters by name, broadcast to one shape.

    Each parameter is an array of random draws. Raise `InputError` if `frozen_distribution` is no such distribution, or
    if any draw is invalid. `argument` is the name that the error message shows.
    """
    family: Any = getattr(frozen_distribution, "dist", None)
    if not isinstance(family, scipy.stats.rv_continuous | scipy.stats.rv_discrete):
        expected = "a frozen distribution of scipy.stats with draws on the first axis, such as norm(means, sigmas)"
        raise InputError(argument, got=trees.describe_array(frozen_distribution), expected=expected)

    parameters = _broadcast_parameters(argument, frozen_distribution)

    # SciPy marks invalid parameters by NaN at the ends of the support.
    with np.errstate(invalid="ignore"):
        lower_end, upper_end = family.support(**parameters)
    has_no_support = np.isnan(lower_end) | np.isnan(upper_end)

    # The location, the scale and Poisson's mean "mu" must be finite. Others, such as degrees of freedom, need not be.
    must_be_finite = [parameters[name] for name in ("loc", "scale", "mu") if name in parameters]
    are_all_finite = np.isfinite(must_be_finite).all(axis=0)
    is_invalid = has_no_support | ~are_all_finite

    # Empty parameter arrays are refused too.
    if is_invalid.any() or is_invalid.size == 0:
        description = f"{family.name} with {is_invalid.sum()} of {is_invalid.size} parameters out of range"

        # The hint is for a positive parameter, such as a scale: drawing its logarithm keeps the parameter positive.
        expected = "draws that the distribution allows: draw the logarithm of what is positive"
        raise InputError(argument, got=description, expected=expected)
    return family, parameters


def _broadcast_parameters(argument: str, distribution: FrozenDistribution) -> dict[str, np.ndarray]:
    """Return all parameters of a frozen SciPy distribution by name, as arrays of one shape with floats in float64.

    Raise an `InputError` for the `argument` if the shapes do not broadcast.
    """
    family = distribution.dist

    # SciPy's positional arguments are the family's shape parameters, followed by `loc` and `scale`.
    defaults = {"loc": 0} if isinstance(family, scipy.stats.rv_discrete) else {"loc": 0.0, "scale": 1.0}
    shape_names = str(family.shapes or "").replace(",", " ").split()
    positional = dict(zip([*shape_names, *defaults], distribution.args, strict=False))
    given = defaults | positional | distribution.kwds

    given_arrays = [np.atleast_1d(np.asarray(value)) for value in given.values()]
    arrays = [array.astype(np.float64) if array.dtype.kind == "f" else array.copy() for array in given_arrays]
    try:
        return dict(zip(given, np.broadcast_arrays(*arrays), strict=True))
    except ValueError:
        shapes = [array.shape for array in arrays if array.size != 1]
        raise InputError(argument, got=f"parameters of the shapes {shapes}", expected="shapes that broadcast") from None
