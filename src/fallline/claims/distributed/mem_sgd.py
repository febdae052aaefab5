"""Mem-SGD on logistic regression: with memory one coordinate is enough, and the shift lets the memory be emptied.

The thresholds of the later claims are the factors of the first, on data whose sizes and shifts were settled after
trials with this code.
"""

from __future__ import annotations

import dataclasses
import functools
import warnings
from collections.abc import Mapping
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from scipy.optimize import minimize as scipy_minimize
from scipy.sparse import csr_array

from ...core.running import loop
from ...distributed.channels import StaleReads
from ...distributed.cluster.sharded import Sharded
from ...distributed.codecs import QSGD, Plain, RandomK, TopK
from ...distributed.feedback import ErrorFeedback
from ...distributed.mem_sgd import mem_sgd
from ...distributed.rules import Gradient
from ...parts.averaging import Averaged
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, ratio
from ..seeds import shifted
from ..statistics import geometric_mean
from ..tables import standardized

__all__ = ["CLAIMS"]


def _dense_losses(x: Array, batch: Any) -> Float[Array, " rows"]:
    rows, labels, weight = batch
    return jnp.logaddexp(0.0, -labels * (rows @ x)) + weight / 2 * jnp.sum(x**2)


def _sparse_losses(x: Array, batch: Any) -> Float[Array, " rows"]:
    indices, values, labels, weight = batch
    return jnp.logaddexp(0.0, -labels * jnp.sum(x[indices] * values, axis=1)) + weight / 2 * jnp.sum(x**2)


@dataclasses.dataclass(frozen=True, eq=False)
class Logistic:
    """Logistic regression with the penalty ‖x‖²/(2n), its least value, and how it is solved.

    `links` are what takes the place of the link of `mem_sgd`, by name.
    """

    problem: Sharded
    min_value: float
    dimension: int
    shift: float
    epochs: int
    seeds: int
    links: Mapping[str, Any]

    def solver(self, link: str, shift: float) -> Averaged:
        """Make the solver of W workers, with γ/W, a/W and reads up to W rounds late. A round is W serial steps."""
        w = self.problem.workers.count
        options: dict[str, Any] = {"reads": StaleReads(w)} if w > 1 else {}
        plain = mem_sgd(strong_convexity=1 / self.problem.size, shift=shift / w, gamma=2 / w, **options)
        return eqx.tree_at(lambda solver: solver.solver.uplink, plain, self.links[link])

    @functools.cache  # noqa: B019  # a claim and its control share runs
    def runs(self, link: str, shift: float | None = None) -> dict[str, Any]:
        """Return each seed's suboptimality of the average after each epoch, and the bytes of a step."""
        solver = self.solver(link, self.shift if shift is None else shift)
        x0 = np.zeros(self.dimension)
        row: dict[str, Any] = {"bytes": solver.solver.account(self.problem, x0).up, "excess": []}  # type: ignore[attr-defined]
        epoch = self.problem.size // self.problem.workers.count
        options: dict[str, Any] = {"steps": self.epochs * epoch, "every": epoch, "record": ("value",), "stop": None}
        for seed in range(self.seeds):
            with warnings.catch_warnings():  # one of the claims is on a shift that is too small
                warnings.filterwarnings("ignore", "shift: ")
                run = loop.run(self.problem, x0, solver, key=shifted(seed), **options)
            row["excess"].append([float(v) - self.min_value for v in run.history["value"]])
        return row


def _make_instance(
    matrix: Any, labels: Float[np.ndarray, " n"], data: Any, loss: Any, workers: int = 1, **settings: Any
) -> tuple[Logistic, list[Check]]:
    """Build a matrix's logistic regression and check the hypotheses. `data` is what `loss` takes before the weight."""
    n, d = matrix.shape

    def mean(w: Float[np.ndarray, " d"]) -> tuple[float, Float[np.ndarray, " d"]]:
        margins = labels * (matrix @ w)
        gradient = -(matrix.T @ (labels / (1 + np.exp(margins)))) / n
        return float(np.mean(np.logaddexp(0, -margins)) + w @ w / (2 * n)), gradient + w / n

    options = {"maxiter": 10_000, "ftol": 1e-16, "gtol": 1e-10}
    reference: Any = scipy_minimize(mean, np.zeros(d), jac=True, method="L-BFGS-B", options=options)
    arrays = jax.tree.map(lambda a: np.repeat(a[None], workers, axis=0), (*data, np.full(n, 1 / n)))
    norms = np.sqrt(np.asarray((matrix**2).sum(axis=1)))
    instance = Logistic(Sharded(loss, arrays, 1), float(reference.fun), d, **settings)
    excess = n / 2 * float(np.sum(mean(reference.x)[1] ** 2))  # f is 1/n-strongly convex: f(w) − f* ≤ n/2 ‖∇f(w)‖²
    return instance, [
        Check("largest norm of a row", float(norms.max()), "<=", 1 + 1e-9),
        Check("what the reference may be above the least value", excess, "<=", 1e-8),
    ]


def _excess_ratios(measured: Mapping[str, Any], name: str, to: str = "SGD") -> list[float]:
    """Return a method's final suboptimality over that of another, seed by seed."""
    return [row[-1] / other[-1] for row, other in zip(measured[name]["excess"], measured[to]["excess"], strict=True)]


def _draw_excess(measured: Measured, axis: Any, **settings: Any) -> None:
    lines = {name: row["excess"] for name, row in measured.items() if isinstance(row, Mapping)}
    curves(axis, lines, yscale="log", xlabel="epoch", ylabel="f(x̄) − f*", **settings)


# ---- with memory one coordinate is enough -----------------------------------------------------------

CANCER = {
    "SGD": Plain(),
    "top-1": ErrorFeedback(TopK(1)),
    "random-1": ErrorFeedback(RandomK(1)),
    "top-1, no memory": TopK(1),
    "random-1, no memory": RandomK(1),
}


def _cancer_instance(workers: int, seeds: int) -> tuple[Logistic, list[Check]]:
    """Build the breast cancer problem (Wolberg, Street and Mangasarian 1995), standardized, with a constant column."""
    table, target = standardized("breast_cancer")
    rows = np.c_[table, np.ones(len(table))]
    rows /= np.linalg.norm(rows, axis=1).max()
    data = (rows, 2.0 * target - 1)
    options = {"shift": rows.shape[1], "epochs": 40, "seeds": seeds, "links": CANCER}
    return _make_instance(*data, data, _dense_losses, workers, **options)


class Adding(Gradient):
    """The gradient times the step size; keeps the sum of what it has said."""

    def init(self, x: Any) -> Array:
        return jnp.zeros_like(x)

    def message(self, problem: Sharded, x: Any, own: Any, memory: Any, round_: Array, key: Array | None) -> Any:
        v, _, value = super().message(problem, x, own, memory, round_, key)
        return v, memory + v, value


def _identity_error(instance: Logistic, link: str) -> float:
    """Return the largest entry of x_T − m_T − (x_0 − Σ η_t ∇f_i(x_t)) after an epoch."""
    solver = instance.solver(link, instance.shift)
    adding = eqx.tree_at(lambda s: s.solver.worker, solver, Adding(solver.solver.worker.step_size))  # type: ignore[attr-defined]
    x0 = np.zeros(instance.dimension)
    state = loop.run(instance.problem, x0, adding, steps=instance.problem.size, key=shifted(0), stop=None).state.inner
    memory = 0 if state.uplink is None else np.sum(state.uplink, axis=(0, 1))
    return float(np.max(np.abs(state.x - memory - (x0 - np.sum(state.worker, axis=0)))))


def _build_memory(scale: Scale, seeds: int) -> Built:
    instance, hypotheses = _cancer_instance(1, seeds)
    return {"instance": instance}, hypotheses


def _measure_memory(track: Track, instance: Logistic, suffix: str) -> Measured:
    """Run with each link. The two with memory are replaced by those whose name has the suffix."""
    measured: dict[str, Any] = {name: instance.runs(name) for name in track(instance.links, "methods")}
    measured |= {name: instance.runs(name + suffix) for name in ("top-1", "random-1")}
    return {**measured, "identity": _identity_error(instance, "top-1" + suffix)}


def _judge_memory(measured: Measured) -> Checks:
    yield Check("top-1 over SGD, largest", max(_excess_ratios(measured, "top-1")), "<=", 1.5)
    yield Check("random-1 over SGD, largest", max(_excess_ratios(measured, "random-1")), "<=", 3)
    for name in ("top-1, no memory", "random-1, no memory"):
        yield Check(f"{name} over SGD, least", min(_excess_ratios(measured, name)), ">=", 100)
    yield Check("x − m off x₀ − Σ η ∇f, an epoch of top-1", measured["identity"], "<=", 1e-10)
    yield Check("bytes of SGD over those of top-1", measured["SGD"]["bytes"] / measured["top-1"]["bytes"], ">=", 20)


def _effects_of_memory(measured: Measured, seeds: int) -> Effects:
    for name in ("top-1", "random-1"):
        yield ratio(f"final suboptimality of {name} over SGD's", _excess_ratios(measured, name), 1.0, "<", 2.0)


MEMORY = Claim(
    name="memory",
    statement="With error feedback, sending one coordinate of 31 in each step, the largest or one at random, converges "
    "like SGD that sends all; without error feedback it does not.",
    refuted_by="a suboptimality after 40 epochs above 1.5 (top-1) or 3 (random-1) times that of SGD with the same "
    "examples; one below 100 times that without error feedback; or x − m that is not x₀ less all steps.",
    kind="comparison",
    source="Theorem 2.4 and Figure 2; breast cancer in place of epsilon and RCV1, λ = 1/n, γ = 2, a = d",
    tolerance="The same rate means a suboptimality within a factor of 2, which at the rate 1/T is twice the steps. All "
    "methods have the theorem's step sizes. The thresholds are regression baselines. 1e-10: rounding of 569 sums of "
    "numbers up to 37. 20 times fewer bytes: 31 numbers of 64 bits against one and an index of 32.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 10},
    build=_build_memory,
    measure=_measure_memory,
    method={"suffix": ""},
    control={"suffix": ", no memory"},
    differs="without error feedback",
    judge=_judge_memory,
    draw=_draw_excess,
    effects=_effects_of_memory,
)


# ---- the shift ------------------------------------------------------------------------------------

DENSE = {
    "SGD": Plain(),
    "top-1": ErrorFeedback(TopK(1)),
    "random-1": ErrorFeedback(RandomK(1)),
    "QSGD": QSGD(7),
}
TEXT = {"SGD": Plain(), "top-10": ErrorFeedback(TopK(10)), "random-10": ErrorFeedback(RandomK(10))}
DENSE_SIZES = {Scale.SMOKE: (2_000, 100), Scale.SMALL: (20_000, 500), Scale.FULL: (400_000, 2_000)}
TEXT_SIZES = {Scale.SMOKE: (1_000, 500), Scale.SMALL: (5_000, 2_000), Scale.FULL: (50_000, 47_236)}
WORDS = 75  # of a text; 0.16 % of RCV1's


def _draw_labels(rng: np.random.Generator, margins: Float[np.ndarray, " n"]) -> Float[np.ndarray, " n"]:
    return np.where(rng.random(len(margins)) < 1 / (1 + np.exp(-margins)), 1.0, -1.0)


def _gaussian_instance(n: int, d: int, seeds: int) -> tuple[Logistic, list[Check]]:
    """Build a problem with dense rows of norm 1, like the data set epsilon."""
    rng = np.random.default_rng(0)
    rows = rng.standard_normal((n, d))
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    labels = _draw_labels(rng, 3 * rows @ rng.standard_normal(d))
    return _make_instance(rows, labels, (rows, labels), _dense_losses, shift=d, epochs=3, seeds=seeds, links=DENSE)


def _sparse_matrix(indices: Any, values: Float[np.ndarray, "n words"], d: int) -> Any:
    """Assemble the sparse matrix, in which a word that comes twice counts twice."""
    starts = np.arange(0, values.size + 1, WORDS)
    matrix = csr_array((values.ravel(), indices.ravel(), starts), shape=(len(values), d), copy=True)
    matrix.sum_duplicates()
    return matrix


def _text_instance(n: int, d: int, seeds: int) -> tuple[Logistic, list[Check]]:
    """Build rows of norm 1 with 75 words each, drawn by Zipf's law and weighted by rarity, like those of RCV1."""
    rng = np.random.default_rng(0)
    frequencies = 1 / (np.arange(d) + 10.0)
    frequencies /= frequencies.sum()
    indices = rng.choice(d, (n, WORDS), p=frequencies).astype(np.int32)
    values = -np.log(frequencies)[indices]
    values /= np.sqrt((_sparse_matrix(indices, values, d) ** 2).sum(axis=1))[:, None]
    matrix = _sparse_matrix(indices, values, d)
    labels = _draw_labels(rng, 5 * matrix @ rng.standard_normal(d))
    data = (indices, values, labels)
    return _make_instance(matrix, labels, data, _sparse_losses, shift=10 * d, epochs=3, seeds=seeds, links=TEXT)


def _build_shift(scale: Scale, seeds: int) -> Built:
    dense, first = _gaussian_instance(*DENSE_SIZES[scale], seeds)
    texts, second = _text_instance(*TEXT_SIZES[scale], seeds)
    return {"instances": {"dense": dense, "texts": texts}}, [*first, *second]


def _measure_shift(track: Track, instances: Mapping[str, Logistic], shift: float | None) -> Measured:
    """Run SGD and QSGD with the shift of the data, and the others with `shift` if it is given."""
    return {
        data: {
            name: instance.runs(name, None if name in ("SGD", "QSGD") else shift)
            for name in track(instance.links, f"methods, {data}")
        }
        for data, instance in instances.items()
    }


def _judge_shift(measured: Measured) -> Checks:
    dense, texts = measured["dense"], measured["texts"]
    yield Check("dense: top-1 over SGD, largest", max(_excess_ratios(dense, "top-1")), "<=", 1.5)
    yield Check("dense: random-1 over SGD, largest", max(_excess_ratios(dense, "random-1")), "<=", 3)
    yield Check("texts: top-10 over SGD, largest", max(_excess_ratios(texts, "top-10")), "<=", 1.5)
    yield Check("texts: random-10 over SGD, largest", max(_excess_ratios(texts, "random-10")), "<=", 3)
    yield Check("dense: top-1 over QSGD, largest", max(_excess_ratios(dense, "top-1", "QSGD")), "<=", 1.5)
    yield Check("dense: bytes of QSGD over those of top-1", dense["QSGD"]["bytes"] / dense["top-1"]["bytes"], ">=", 4)


def _draw_both(measured: Measured, *axes: Any) -> None:
    for (name, rows), axis in zip(measured.items(), axes, strict=True):
        _draw_excess(rows, axis, title=name)


SHIFT = Claim(
    name="shift",
    statement="On dense rows of 500 numbers and on sparse ones like texts, top-k and random-k with error feedback are "
    "as good as SGD after 3 epochs, if the steps are shifted by a = d or 10 d; without the shift random-k has not "
    "recovered from its first steps.",
    refuted_by="an end above 1.5 times (top-k) or 3 times (random-k) that of SGD, or 1.5 times that of QSGD.",
    kind="comparison",
    source="Section 4 and Figures 2 and 3; generated data in place of epsilon and RCV1",
    tolerance="the factors of the first claim.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 1, Scale.FULL: 3},
    build=_build_shift,
    measure=_measure_shift,
    method={"shift": None},
    control={"shift": 1.0},
    differs="a = 1 with error feedback, as for no shift",
    judge=_judge_shift,
    draw=_draw_both,
    panels=2,
)


# ---- without locks --------------------------------------------------------------------------------


def _build_parallel(scale: Scale, seeds: int) -> Built:
    built = {count: _cancer_instance(count, seeds) for count in ((1, 8) if scale is Scale.SMOKE else (1, 2, 4, 8, 16))}
    return {"instances": {count: instance for count, (instance, _) in built.items()}}, built[1][1]


def _measure_parallel(track: Track, instances: Mapping[int, Logistic], link: str) -> Measured:
    return {
        f"{w} core{'s' if w > 1 else ''}": instance.runs(link if w > 1 else "SGD")
        for w, instance in track(instances.items(), "numbers of cores")
    }


def _judge_parallel(measured: Measured) -> Checks:
    final_excess = {cores: geometric_mean([row[-1] for row in rows["excess"]]) for cores, rows in measured.items()}
    alone = final_excess.pop("1 core")
    for cores, excess in final_excess.items():
        yield Check(f"{cores} over SGD, geometric mean", excess / alone, "<=", 3)


PARALLEL = Claim(
    name="without-locks",
    statement="Cores that write to one x without locks, each sending one coordinate with its own error feedback and "
    "reading late, get as far as SGD on one core with the same number of gradients.",
    refuted_by="a suboptimality after 40 epochs above 3 times that of SGD, for 2 to 16 cores whose reads are up to W "
    "rounds late, which are W² gradients.",
    kind="comparison",
    source="Algorithm 2 and Figure 4 (near-linear speed-up to about 10 cores); delays are drawn, there are no threads",
    tolerance="3, in the geometric mean over the seeds: as for random-1, no two draw the same examples.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 3, Scale.FULL: 10},
    build=_build_parallel,
    measure=_measure_parallel,
    method={"link": "top-1"},
    control={"link": "top-1, no memory"},
    differs="without error feedback",
    judge=_judge_parallel,
    draw=_draw_excess,
)

CLAIMS = (MEMORY, SHIFT, PARALLEL)
