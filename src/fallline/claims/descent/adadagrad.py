"""AdAdaGrad: robust regression on a stream at equal samples, and logistic regression of handwritten digits."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...core.algorithms.optimizer import optimizer
from ...core.objectives.problem import FiniteSum
from ...core.running import loop
from ...core.running.stopping import call_budget
from ...descent.adadagrad import adadagrad, adagrad
from ...descent.batch_size import InnerProductTest, NormTest
from .._mnist import load_mnist_rows
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track, on_average
from ..drawing import COLORS
from ..effects import Effects, difference, difference_of_means
from ..network import split
from ..seeds import shifted

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["CLAIMS"]


def _stop_rule(test: Any, micro_batches: float) -> Any:
    """Make a rule that stops after `micro_batches` full ones, allowing for partial ones and tests with two passes.

    In every run, since a rule is part of the program that is compiled.
    """
    return call_budget(min(1.5 * (1 + ("along" in test.needs)) * micro_batches, 1e9), gradient=0)


# ---- robust regression on a stream --------------------------------------------------------------

BUDGET = 100_000
LARGEST = 20_000
FIRST = 16
MICRO = 256
VARIANCES = np.linspace(0.3, 2.0, 10)
NODES = np.linspace(-8.0, 8.0, 1601)
WEIGHTS = np.exp(-0.5 * NODES**2) / np.exp(-0.5 * NODES**2).sum()
_AVERAGED_STEPS = 5  # steps over which the squared gradient norm is averaged


def _robust_losses(x: Float[Array, " d"], batch: Any) -> Float[Array, " rows"]:
    rows, targets = batch
    r = rows @ x - targets
    return _phi(r)


def _phi(r: Array) -> Array:
    return 0.5 * r**2 / (1 + r**2)


def _curvature(r: Array) -> Array:
    """Return φ″."""
    return (1 - 3 * r**2) / (1 + r**2) ** 3


class Stream(FiniteSum):
    """Residuals aᵀx − y with a ~ N(0, Σ) and y ~ N(0, 1), so that x* = 0: each sample is seen once, in one pass.

    Value and gradient are those of the expectation: r ~ N(0, 1 + xᵀΣx), and Σx E φ″(r) by Stein's lemma.
    """

    def __init__(self, seed: int):
        rng = np.random.default_rng(seed)
        rows = rng.normal(size=(BUDGET, len(VARIANCES))) * np.sqrt(VARIANCES)
        super().__init__(_robust_losses, (rows, rng.normal(size=BUDGET)), batch_size=MICRO)

    def _residuals(self, x: Array) -> Array:
        return jnp.sqrt(1 + jnp.sum(VARIANCES * x**2)) * NODES

    def value(self, x: Float[Array, " d"]) -> Float[Array, ""]:
        return WEIGHTS @ _phi(self._residuals(x))

    def value_and_gradient(self, x: Float[Array, " d"]) -> tuple[Float[Array, ""], Float[Array, " d"]]:
        residuals = self._residuals(x)
        return WEIGHTS @ _phi(residuals), VARIANCES * x * (WEIGHTS @ _curvature(residuals))


BEST = "inner product, ϑ = 0.5"
TESTS = {
    "norm, η = 1": NormTest(1.0),
    BEST: InnerProductTest(0.5),
    "with orthogonality, ν = 1": InnerProductTest(0.5, 1.0),
    "norm, η = 0.5": NormTest(0.5),
}


def _build_streaming(scale: Scale, seeds: int) -> Built:
    """Choose the fixed batch sizes and the tests to compare, and build a function that runs all seeds."""
    # The best of both kinds where there is time for two runs only.
    fixed, names = ((1024,), (BEST,)) if scale is Scale.SMOKE else ((16, 64, 256, 1024, 4096), TESTS)
    streams = [Stream(seed) for seed in range(seeds)]
    runs = functools.cache(functools.partial(_run_seeds, streams))  # the control makes the same ones again
    distance, sample, largest, min_curvature = (float(fact) for fact in _check_gradients_and_curvature(streams[0]))
    return {"runs": runs, "fixed": fixed, "tests": {name: TESTS[name] for name in names}}, [
        Check("Stein's gradient, relative distance from the derivative of the value", distance, "<=", 1e-8),
        Check("the mean of a sample's gradients, from Stein's", sample, "<=", 0.1),
        Check("smoothness of the loss in a residual", largest, "<=", 1.0),
        Check("its smallest curvature: it is not convex", min_curvature, "<=", -0.2),
    ]


@jax.jit
def _check_gradients_and_curvature(problem: Stream) -> Array:
    x = jnp.ones(len(VARIANCES))
    grid = _curvature(jnp.linspace(-20.0, 20.0, 40_001))
    exact = problem.value_and_gradient(x)[1]
    autodiff = jax.grad(problem.value)(x)
    sample = jax.grad(lambda x: jnp.mean(problem.losses(x, problem.data)))(x)
    return jnp.stack(
        [_relative_error(exact, autodiff), _relative_error(sample, exact), jnp.max(jnp.abs(grid)), jnp.min(grid)]
    )


def _relative_error(a: Array, b: Array) -> Array:
    return jnp.linalg.norm(a - b) / jnp.linalg.norm(b)


def _run_seed(problem: Stream, test: Any, size: int | None, seed: int) -> dict[str, Any]:
    """Return the exact squared gradient norm in the last steps within the budget, the steps, and the batch sizes."""
    first, largest = (FIRST, LARGEST) if size is None else (size, size)
    solver = adadagrad(1.0, test=test, batch_size=first, max_batch_size=largest, replace=False, initial_accumulator=1.0)
    steps, stop = (BUDGET // first, _stop_rule(test, math.inf)) if size else (1000, _stop_rule(test, BUDGET / MICRO))
    names = ("gradient_norm", "batch_size", "samples")
    run = loop.run(problem, jnp.ones(len(VARIANCES)), solver, steps=steps, stop=stop, key=seed, record=names, every=1)
    history = {name: np.asarray(run.history[name]) for name in names}
    last = int(np.flatnonzero(history["samples"] <= BUDGET)[-1])
    squared = history["gradient_norm"] ** 2
    return {
        "squared norm": float(np.mean(squared[last + 1 - _AVERAGED_STEPS : last + 1])),
        "steps": last,
        "sizes": history["batch_size"][:last],
        "squared": squared[1 : last + 1],
        "samples": history["samples"][1 : last + 1],
    }


def _run_seeds(streams: Sequence[Stream], test: Any, size: int | None) -> dict[str, Any]:
    """Summarize the runs of all seeds with a fixed batch `size`, or with an adaptive one for None."""
    results = [_run_seed(problem, test, size, seed) for seed, problem in enumerate(streams)]
    norms = [result["squared norm"] for result in results]
    stride = -(-len(results[0]["samples"]) // 200)
    return {
        "squared norm": float(np.mean(norms)),
        "deviation": float(np.std(norms)),
        "steps": float(np.mean([result["steps"] for result in results])),
        "final size": float(np.mean([result["sizes"][-1] for result in results])),
        "falls of the size": int(sum(np.sum(np.diff(result["sizes"]) < 0) for result in results)),
        "path": {name: results[0][name][::stride] for name in ("samples", "squared")},
    }


def _measure_streaming(
    track: Track, runs: Callable[..., Any], fixed: Any, tests: Mapping[str, Any], constant: bool
) -> Measured:
    """Measure fixed and adaptive batches. With `constant`, a batch of its mean size replaces each adaptive one."""
    first = next(iter(tests.values()))  # which fixed batches never make
    measured: dict[str, Any] = {"fixed": {str(size): runs(first, size) for size in track(fixed, "fixed batches")}}
    measured["adaptive"] = {name: runs(test, None) for name, test in track(tests.items(), "tests")}
    if constant:
        sizes = {name: round(BUDGET / run["steps"]) for name, run in measured["adaptive"].items()}
        measured["adaptive"] = {name: runs(first, size) for name, size in sizes.items()}
    return measured


def _judge_streaming(measured: Measured) -> Checks:
    fixed, adaptive = (min(run["squared norm"] for run in measured[kind].values()) for kind in ("fixed", "adaptive"))
    falls = sum(row["falls of the size"] for row in measured["adaptive"].values())
    yield Check("squared gradient norm, best adaptive over best fixed batch", adaptive / fixed, "<=", 0.5)
    yield Check("steps after which the batch is smaller", falls, "<=", 0)


def _draw_streams(measured: Measured, axis: Axes) -> None:
    for kind, shades in (("fixed", ("#bbb", "#999", "#777", "#555", "#333")), ("adaptive", COLORS)):
        for (name, row), color in zip(measured[kind].items(), shades, strict=False):
            path = row["path"]
            label = name if kind == "adaptive" else f"{name} examples"
            axis.loglog(path["samples"], path["squared"], color=color, lw=1, label=label)
    axis.set(xlabel="examples", ylabel="squared norm of the true gradient")
    axis.legend(fontsize="small")


def _effects_of_streaming(measured: Measured, seeds: int) -> Effects:
    fixed, adaptive = (
        min((run["squared norm"], run["deviation"]) for run in measured[kind].values())
        for kind in ("fixed", "adaptive")
    )
    yield difference_of_means("squared gradient norm, best adaptive minus best fixed", adaptive, fixed, seeds, "<")


STREAMING = Claim(
    name="streaming",
    statement="AdaGradNorm with adaptive batches ends, for the same number of examples, at a far smaller gradient than "
    "with any fixed batch, and its batches only grow.",
    refuted_by="a mean squared gradient norm above half of the best fixed batch's, or a batch smaller than the last.",
    kind="comparison",
    source="the theorem for AdAdaGradNorm, O(1/K) in place of O(1/√K); the regression and its budget are ours",
    tolerance="Regression baselines. Mean over 5 seeds and the last 5 steps.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 50},
    build=_build_streaming,
    measure=_measure_streaming,
    method={"constant": False},
    control={"constant": True},
    differs="in place of each adaptive run a constant batch of its mean size: as many steps, as many examples",
    judge=_judge_streaming,
    draw=_draw_streams,
    effects=_effects_of_streaming,
)


# ---- logistic regression of handwritten digits --------------------------------------------------

TRAINING = 1257  # of the small digits, which replace MNIST below the scale `full`
NORM = "norm, η = 0.1"
SMALL = "small batches"
ALL = "all examples"
_EQUAL_STEPS = "fixed, as many steps"
ROWS = 200  # in a micro-batch of MNIST: they divide its 60,000, so that a batch of all examples needs no padding

# The authors' script for MNIST.
SAMPLES = 6_000_000
_PASSES = SAMPLES // 60_000
_LEARNING_RATE = 0.008
_FIRST_BATCH_SIZE = 2
_ETA = 0.1

_Examples = tuple[np.ndarray, np.ndarray]
_Layer = tuple[Array, Array]


class _Outcome(NamedTuple):
    """The test accuracy and the training loss at the end of a run, and what it took."""

    accuracy: float
    loss: float
    steps: int
    samples: int


def _cross_entropies(layer: _Layer, batch: tuple[Array, Array]) -> Float[Array, " rows"]:
    weights, biases = layer
    pixels, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(pixels @ weights + biases, labels)


def _load_digits(scale: Scale) -> tuple[_Examples, _Examples]:
    """Return the training and the test examples, as rows of pixels between 0 and 1 with their labels."""
    return load_mnist_rows() if scale is Scale.FULL else split(TRAINING)


def _train(problem: FiniteSum, test: _Examples, seed: int, batch_size: int | None, steps: int) -> _Outcome:
    """Take AdaGrad's `steps` with a fixed `batch_size`. With None, the norm test grows it until the passes are over."""
    assert problem.batch_size is not None
    pixels, labels = test
    inputs = pixels.shape[1]

    # PyTorch starts a linear layer uniformly within ±1/√inputs.
    entries = np.random.default_rng(seed).uniform(-1, 1, (inputs + 1, 10)) / math.sqrt(inputs)
    start = entries[:-1].astype(np.float32), entries[-1].astype(np.float32)

    solver = adadagrad(
        update=optimizer(adagrad, learning_rate=_LEARNING_RATE),
        test=NormTest(_ETA),
        batch_size=batch_size or _FIRST_BATCH_SIZE,
        max_batch_size=batch_size or problem.size,
        replace=False,
    )
    micro_batches = 1e9 if batch_size else _PASSES * problem.size / problem.batch_size
    stop = call_budget(micro_batches, gradient=0)
    every = steps if batch_size else 1  # the budget is checked only at a record
    run = loop.run(problem, start, solver, steps=steps, stop=stop, key=seed, record=(), every=every)

    weights, biases = run.x
    accuracy = np.mean(np.argmax(pixels @ weights + biases, axis=1) == labels)
    return _Outcome(float(accuracy), float(run.value), int(run.steps), int(run.state.samples))


def _build_digits(scale: Scale, seeds: int) -> Built:
    train, test = _load_digits(scale)
    micro_batch_size, small_batch_size = (ROWS, 2000) if scale is Scale.FULL else (3, 42)
    problem = FiniteSum(_cross_entropies, train, batch_size=micro_batch_size)
    small_batch_steps = _PASSES * problem.size // small_batch_size

    @functools.cache  # the control looks at the same runs
    def run(seed: int) -> dict[str, _Outcome]:
        train_with = functools.partial(_train, problem, test, shifted(seed))
        adaptive = train_with(None, _PASSES * problem.size // _FIRST_BATCH_SIZE)
        return {
            NORM: adaptive,
            _EQUAL_STEPS: train_with(round(adaptive.samples / adaptive.steps), adaptive.steps),
            SMALL: train_with(small_batch_size, small_batch_steps),
            ALL: train_with(problem.size, _PASSES),
        }

    return {"run": run, "seeds": seeds}, [Check("largest pixel", float(train[0].max()), "<=", 1.0)]


def _measure_digits(track: Track, run: Callable[[int], dict[str, _Outcome]], seeds: int, judged: str) -> Measured:
    """List each seed's outcome for each kind of batch, with the means, and name the kind that is judged."""
    outcomes = [run(seed) for seed in track(range(seeds), "seeds")]
    runs = {
        name: {field: [getattr(outcome[name], field) for outcome in outcomes] for field in _Outcome._fields}
        for name in outcomes[0]
    }
    means = {name: {field: float(np.mean(values)) for field, values in row.items()} for name, row in runs.items()}
    return {"runs": runs, "means": means, "judged": judged}


def _effects_of_digits(measured: Measured, seeds: int) -> Effects:
    adaptive, fixed = (measured["runs"][name]["accuracy"] for name in (measured["judged"], _EQUAL_STEPS))
    yield difference("test accuracy, adaptive batches minus fixed ones of their mean size", adaptive, fixed, ">")


def _draw_front(measured: Measured, axis: Axes) -> None:
    for (name, row), color in zip(measured["runs"].items(), COLORS, strict=False):
        axis.plot(row["steps"], row["accuracy"], "o", color=color, label=name)
    axis.set(xscale="log", xlabel="steps for 100 passes", ylabel="test accuracy")
    axis.legend(fontsize="small")


DIGITS = Claim(
    name="digits",
    statement="AdAdaGrad narrows the generalization gap of large batches: logistic regression on MNIST ends at a "
    "higher test accuracy than with a fixed batch that takes as many steps and as many examples.",
    refuted_by="a test accuracy that is not above that of the fixed batch.",
    kind="comparison",
    source="the abstract, and the authors' script for logistic regression on MNIST: AdaGrad at the rate 0.008, the "
    "norm test with η = 0.1, a first batch of 2, and 6 million examples",
    tolerance="None: the 95% interval over paired seeds decides. The abstract speaks of mitigating the gap, and the "
    "paper's tables were not available, so the fixed batch of equal steps is our choice. Batches of 2,000 and of "
    "all examples show the whole gap, and are not judged; an earlier rule of ours asked for the accuracy of small "
    "batches. Nothing is tuned. Below the scale `full`, 1,797 small digits replace MNIST.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 5},
    precision=32,
    build=_build_digits,
    measure=_measure_digits,
    method={"judged": NORM},
    control={"judged": _EQUAL_STEPS},
    differs="the batch has its mean size from the start",
    judge=on_average(_effects_of_digits),
    draw=_draw_front,
    effects=_effects_of_digits,
    finding="The opposite is seen: the adaptive batches end {-100 * effects/0/value:.1f} points below fixed ones of "
    "their mean size. The norm test soon asks for most of the data, which leaves "
    "{measured/means/norm, η = 0.1/steps:.0f} steps and an accuracy of "
    "{measured/means/norm, η = 0.1/accuracy:.1%}, where batches of 2,000 reach "
    "{measured/means/small batches/accuracy:.1%}.",
)

CLAIMS = (STREAMING, DIGITS)
