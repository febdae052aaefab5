"""BO-REP: one setting for starts near and far, and digits that are mislabeled by habit."""

from __future__ import annotations

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ...bilevel import Bilevel, bo_rep, example_weights
from ...core.arrays import trees
from ...core.results.calls import Calls
from ...core.running import loop
from ...problems.digits import digits
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, ratio
from ..seeds import shifted
from ..statistics import interval, standard_error
from ..tuning import tuned

__all__ = ["CLAIMS"]


# ---- a quartic upper level ----------------------------------------------------------------------

D = 20
NOISE = 0.1
SIZES = (1, 20)  # of the initial points
STEP_SIZES = (1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 0.1, 1.0)
CURVATURES = np.linspace(0.5, 2, D)
_DRAW = np.random.default_rng(shifted(0))
COUPLING = _DRAW.standard_normal((D, D)) / np.sqrt(D) + np.eye(D)
TARGET, DIRECTION = _DRAW.standard_normal((2, D))


def quartic(x: Array, y: Array) -> Float[Array, ""]:
    """Return f = Σ ¼ (y − a)⁴ + ½ (y − a)², whose curvature grows with its gradient."""
    return jnp.sum(0.25 * (y - TARGET) ** 4 + 0.5 * (y - TARGET) ** 2)


def quadratic(x: Array, y: Array) -> Float[Array, ""]:
    """Return g = ½ yᵀHy − xᵀCy."""
    return 0.5 * jnp.sum(CURVATURES * y**2) - x @ COUPLING @ y


class Noisy(Bilevel):
    """The two levels, with Gaussian noise of size 0.1 in every answer of an oracle. A sample is a key."""

    measures = ("value", "hypergradient")
    measuring = Calls()

    def __init__(self) -> None:
        super().__init__(quartic, quadratic)

    @property
    def random(self) -> bool:
        return True

    def upper_sample(self, key: Array | None) -> Any:
        return key

    lower_sample = upper_sample

    def upper_value(self, x: Any, y: Any, sample: Any) -> Float[Array, ""]:
        return quartic(x, y)

    def lower_value(self, x: Any, y: Any, sample: Any) -> Float[Array, ""]:
        return quadratic(x, y)

    def upper_gradient(self, x: Any, y: Any, sample: Any) -> Any:
        return _with_noise(super().upper_gradient(x, y, sample), sample)

    def lower_gradient(self, x: Any, y: Any, sample: Any) -> Any:
        return _with_noise(super().lower_gradient(x, y, sample), sample)

    def lower_product(self, x: Any, y: Any, v: Any, sample: Any) -> Any:
        return _with_noise(super().lower_product(x, y, v, sample), sample)

    def measure(self, x: Any) -> dict[str, Array]:
        """Return Φ(x) and ‖∇Φ(x)‖ from the closed form y* = H⁻¹Cᵀx."""
        y = COUPLING.T @ x[0] / CURVATURES
        gradient = COUPLING @ (jax.grad(quartic, 1)(x[0], y) / CURVATURES)
        return {"value": quartic(x[0], y), "hypergradient": jnp.linalg.norm(gradient)}


def _with_noise(answer: Any, key: Array | None) -> Any:
    if key is None:
        return answer
    return jax.tree.map(lambda a, e: a + NOISE * e, answer, trees.normal_like(key, answer))


def _build_one_setting(scale: Scale, seeds: int) -> Built:
    smallest = float(np.linalg.svd(COUPLING)[1][-1])
    step_sizes = (0.1,) if scale is Scale.SMOKE else STEP_SIZES
    return {"step_sizes": step_sizes, "seeds": seeds}, [
        Check("smallest curvature of the lower level", float(CURVATURES.min()), ">=", 0.1),
        Check("smallest singular value of C, so that ∇Φ is 0 only at the minimum", smallest, ">=", 1e-3),
    ]


def _run_descent(step_size: float, size: int, normalized: bool, seed: int) -> dict[str, Any]:
    """Record ‖∇Φ‖ over 1,500 steps and 1,500 more with a tenth of the step size. A diverged run ends at infinity."""
    x: Any = (size * DIRECTION, np.zeros(D))
    path: list[float] = []
    for rate, refinement in ((step_size, 200), (step_size / 10, 0)):
        solver = bo_rep(
            rate,
            lower_step_size=0.3,
            system_step_size=0.1,
            refinement=refinement,
            normalized=normalized,
            paper=normalized,
        )
        run = loop.run(Noisy(), x, solver, steps=1500, stop=None, key=2 * seed + (refinement > 0), every=10)
        x = run.x
        path = [*path, *np.asarray(run.history["hypergradient"], float).tolist()]
        if run.steps < 1500:
            return {"end": math.inf, "path": path[::5]}
    return {"end": float(np.mean(path[-5:])), "path": path[::5]}


@functools.cache
def _tune_step_size(normalized: bool, step_sizes: tuple[float, ...], seeds: int) -> dict[str, Any]:
    def run(step_size: float, seed: int) -> list[dict[str, Any]]:
        return [_run_descent(step_size, size, normalized, seed) for size in SIZES]

    return tuned(run, step_sizes, seeds, _worst_final_gradient)


def _worst_final_gradient(descents: list[dict[str, Any]]) -> float:
    return float(np.max([descent["end"] for descent in descents]))


def _measure_one_setting(track: Track, step_sizes: tuple[float, ...], seeds: int, normalized: bool) -> Measured:
    """Measure, for each size of the initial point, the first seed's path and the final ‖∇Φ‖ of both methods."""
    ours, plain = (_tune_step_size(option, step_sizes, seeds) for option in track((normalized, False), "methods"))
    return {
        str(size): {
            "path": ours["runs"][0][i]["path"],
            "ends": [run[i]["end"] for run in ours["runs"]],
            "ends without normalizing": [run[i]["end"] for run in plain["runs"]],
            "step sizes": [ours["setting"], plain["setting"]],
        }
        for i, size in enumerate(SIZES)
    }


def _effects_of_one_setting(measured: Measured, seeds: int) -> Effects:
    ours, plain = (
        np.array([row[name] for row in measured.values()], float).max(axis=0)
        for name in ("ends", "ends without normalizing")
    )
    yield ratio("final ‖∇Φ‖ from the worse initial point, over that without normalizing", ours, plain, "<")


def _judge_one_setting(measured: Measured) -> Checks:
    first = measured["1"]["path"][0]
    for size, row in measured.items():
        yield Check(
            f"size {size}: largest final ‖∇Φ‖ over the initial one at size 1", max(row["ends"]) / first, "<=", 0.1
        )


def _draw_paths(measured: Measured, axis: Any) -> None:
    paths = {f"start of size {scale}": row["path"] for scale, row in measured.items()}
    curves(axis, paths, every=50, yscale="log", xlabel="step", ylabel="‖∇Φ‖")


ONE_SETTING = Claim(
    name="one-setting",
    statement="Where the curvature of the upper level grows with its gradient, one step size serves initial points of "
    "size 1 and 20, whose gradients differ a thousandfold. Without normalizing, the best single step size leaves a "
    "larger gradient.",
    refuted_by="a final ‖∇Φ‖ from the worse initial point that is not below that without normalizing.",
    kind="comparison",
    source="Algorithm 1 and its guarantee for (L₀, L₁)-smooth upper levels",
    tolerance="Each method has the best of seven step sizes from 1e-6 to 1. The final ‖∇Φ‖ is a mean over the last 50 "
    "of 3,000 steps. The threshold, a tenth of ‖∇Φ‖ at the nearer initial point, is a regression baseline.",
    build=_build_one_setting,
    measure=_measure_one_setting,
    method={"normalized": True},
    control={"normalized": False},
    differs="steps η m, not η m / ‖m‖",
    judge=_judge_one_setting,
    draw=_draw_paths,
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    effects=_effects_of_one_setting,
)


# ---- digits mislabeled by habit -----------------------------------------------------------------

HABITS = {3: 8, 4: 9, 7: 1}


def _mislabel_digits(seed: int) -> tuple[Any, ...]:
    """Split the digits into 800 with noisy labels, 50 with the right ones, and 947 to test."""
    pixels, labels = digits()
    rng = np.random.default_rng(seed)
    order = rng.permutation(len(labels))
    train = order[:800]
    trusted = order[800:850]
    test = order[850:]
    noisy = labels[train].copy()
    for digit, wrong_digit in HABITS.items():
        noisy[(labels[train] == digit) & (rng.random(800) < 0.7)] = wrong_digit
    return (
        (pixels[train], noisy),
        (pixels[trusted], labels[trusted]),
        (pixels[test], labels[test]),
        noisy != labels[train],
    )


def _build_cleaning(scale: Scale, seeds: int) -> Built:
    wrong = [float(np.mean(_mislabel_digits(seed)[3])) for seed in range(seeds)]
    num_incomplete = sum(len(np.unique(_mislabel_digits(seed)[1][1])) < 10 for seed in range(seeds))
    return {"seeds": seeds}, [
        Check("least fraction of wrong labels", min(wrong), ">=", 0.15),
        Check("seeds whose trusted rows lack a class", num_incomplete, "<=", 0),
    ]


def _measure_cleaning(track: Track, seeds: int, weigh: bool) -> Measured:
    """Measure the test accuracies of the weighted model, and of four baselines by logistic regression."""
    from sklearn.linear_model import LogisticRegression

    def fit(x: Any, y: Any) -> Any:
        return LogisticRegression(max_iter=300).fit(x, y)

    measured: dict[str, list[float]] = {}
    for seed in track(range(seeds), "seeds"):
        (x, noisy), (trusted, truth), (pixels, labels), wrong = _mislabel_digits(seed)
        both = np.concatenate([x, trusted]), np.concatenate([noisy, truth])
        models = {"all labels": fit(*both), "trusted rows alone": fit(trusted, truth)}
        models["weighted"], model = models["all labels"], models["trusted rows alone"]
        for times in ("once", "twice"):
            mask = np.concatenate([model.predict(x) == noisy, np.ones(len(trusted), bool)])
            model = models[f"filtered {times}"] = fit(both[0][mask], both[1][mask])
        if weigh:
            models["weighted"] = weights = example_weights(x, noisy, trusted=(trusted, truth), paper=True)
            pairs = weights.weights[wrong][:, None] < weights.weights[~wrong]
            measured.setdefault("wrong below right", []).append(float(np.mean(pairs)))
        for name, model in models.items():
            measured.setdefault(name, []).append(float(np.mean(model.predict(pixels) == labels)))
    return measured


def _judge_cleaning(measured: Measured) -> Checks:
    weighted = np.asarray(measured["weighted"])
    alone = np.asarray(measured["trusted rows alone"])
    gain = weighted - alone
    error = standard_error(gain) if len(gain) > 1 else 0.0
    yield Check("mean test accuracy", float(weighted.mean()), ">=", 0.88)
    yield Check("gain over the trusted rows alone", float(gain.mean()), ">=", 0.02, interval(float(gain.mean()), error))


CLEANING = Claim(
    name="cleaning",
    statement="With 50 checked rows, 800 digits of which three classes are mislabeled by habit (70% of the 3 as 8, of "
    "the 4 as 9, of the 7 as 1) train a better model than the 50 rows alone. (The paper has other data, and "
    "labels that are wrong at random.)",
    refuted_by="a mean test accuracy below 0.88, or less than 2 points above a model of the 50 rows.",
    kind="comparison",
    source="the experiment on data hyper-cleaning",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 7, Scale.FULL: 30},
    build=_build_cleaning,
    measure=_measure_cleaning,
    method={"weigh": True},
    control={"weigh": False},
    differs="all examples with the same weight",
    judge=_judge_cleaning,
    draw=lambda measured, axis: axis.boxplot(
        [values for name, values in measured.items() if name != "wrong below right"],
        tick_labels=[name.replace(" ", "\n", 1) for name in measured if name != "wrong below right"],
    ),
)

CLAIMS = (ONE_SETTING, CLEANING)
