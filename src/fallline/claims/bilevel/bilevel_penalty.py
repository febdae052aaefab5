"""Penalty methods for two levels: the error in proportion to σ, where it is not, the algorithms, and common samples."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ...bilevel import Bilevel, bilevel_penalty, bilevel_penalty_single_loop
from ...core.running import loop
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..statistics import exponent

__all__ = ["CLAIMS"]

SIGMAS = (1e-1, 1e-2, 1e-3, 1e-4)


class Wide:
    """g = ½ ‖Ay − Bx‖² with A of 5 rows and 10 columns, and f = ½ ‖y − c‖² + 0.05 ‖x‖² + 0.3 sin(Σ x)."""

    def __init__(self) -> None:
        rng = np.random.default_rng(0)
        self.a, self.b, self.c = (rng.standard_normal(shape) for shape in ((5, 10), (5, 4), 10))
        self.inverse = np.linalg.pinv(self.a)

    def upper(self, x: Array, y: Array) -> Float[Array, ""]:
        return 0.5 * jnp.sum((y - self.c) ** 2) + 0.05 * jnp.sum(x**2) + 0.3 * jnp.sin(jnp.sum(x))

    def lower(self, x: Array, y: Array) -> Float[Array, ""]:
        return 0.5 * jnp.sum((self.a @ y - self.b @ x) ** 2)

    def solution(self, x: Any) -> Any:
        """Return the y that minimizes f among the minimizers of g."""
        return self.c + self.inverse @ (self.b @ x - self.a @ self.c)

    def penalized(self, x: Any, sigma: float) -> Any:
        """Return the y that minimizes σ f + g."""
        hessian = sigma * np.eye(10) + self.a.T @ self.a
        return np.linalg.solve(hessian, sigma * self.c + self.a.T @ self.b @ x)

    def gradient(self, x: Any) -> Any:
        """Return ∇ψ(x)."""
        implicit_part = (self.inverse @ self.b).T @ (self.solution(x) - self.c)
        return 0.1 * x + 0.3 * np.cos(np.sum(x)) + implicit_part


@functools.cache
def wide() -> Wide:
    """Return the one instance, whose functions keep their identity so that they compile once."""
    return Wide()


def _build_wide(scale: Scale, seeds: int) -> Built:
    instance = wide()
    x = np.ones(4)
    residual = float(np.max(np.abs(instance.a @ instance.solution(x) - instance.b @ x)))
    return {}, [
        Check("smallest singular value of A", float(np.linalg.svd(instance.a)[1][-1]), ">=", 0.1),
        Check("the closed form solves the lower level: largest residual", residual, "<=", 1e-12),
    ]


@jax.jit
def _penalized_value_and_gradient(x: Array, y: Array, z: Array, weight: Any) -> tuple[Array, Array]:
    """Return f(x, y) + weight · (g(x, y) − g(x, z)), and its gradient in x."""
    instance = wide()

    def value(x: Array) -> Array:
        return instance.upper(x, y) + weight * (instance.lower(x, y) - instance.lower(x, z))

    return jax.value_and_grad(value)(x)


def _measure_bias(track: Track, penalty: float) -> Measured:
    """Measure the errors of ψ_σ and its gradient at x = 1, with exact solutions of both lower problems."""
    instance = wide()
    x = np.ones(4)
    z = instance.solution(x)
    exact_gradient = instance.gradient(x)
    truth = float(_penalized_value_and_gradient(x, z, z, 0.0)[0])
    values = []
    gradients = []
    for sigma in SIGMAS:
        value, gradient = _penalized_value_and_gradient(x, instance.penalized(x, sigma), z, penalty / sigma)
        values.append(abs(float(value) - truth))
        gradients.append(float(np.linalg.norm(gradient - exact_gradient)))
    return {"value": values, "gradient": gradients}


def _judge_bias(measured: Measured) -> Checks:
    for name, errors in measured.items():
        power = exponent(SIGMAS, errors)
        yield Check(f"{name}: exponent of σ, above", power, ">=", 0.9)
        yield Check(f"{name}: exponent of σ, below", power, "<=", 1.1)


BIAS = Claim(
    name="bias",
    statement="Where the lower level has many solutions, ψ_σ and its gradient differ from ψ and ∇ψ in proportion to σ.",
    refuted_by="an exponent of σ outside of [0.9, 1.1] for σ from 0.1 to 0.0001.",
    kind="rate",
    source="Theorem 3.1 and Lemma 3.2 (numbers from memory): |ψ_σ − ψ| = O(σ/μ), ‖∇ψ_σ − ∇ψ‖ = O(σ/μ³)",
    tolerance="The theorem's exponent 1, with our margin of 0.1, over three decades.",
    build=_build_wide,
    measure=_measure_bias,
    method={"penalty": 1.0},
    control={"penalty": 0.0},
    differs="without the term (g(x, y) − g(x, z))/σ",
    judge=_judge_bias,
    draw=lambda measured, axis: curves(
        axis, measured, SIGMAS, style="o-", xscale="log", yscale="log", xlabel="σ", ylabel="error"
    ),
)


SMALL_SIGMA = {"step_size": 0.05, "sigma": 0.01, "decay": 0, "lower_steps": 50, "paper": True}
RUNS: dict[str, tuple[Callable[..., Any], dict[str, Any], float]] = {
    "σ = 0.01, 50 lower steps": (bilevel_penalty, SMALL_SIGMA, 5e-3),
    "falling σ, 10 lower steps": (bilevel_penalty, {"step_size": 0.02, "paper": True}, 1.5e-2),
    "the same with ρ = 1, β = 0.5": (
        bilevel_penalty,
        {"step_size": 0.02, "proximity": 1.0, "averaging": 0.5, "paper": True},
        1.5e-2,
    ),
    "single loop, σ = 0.05": (bilevel_penalty_single_loop, {"step_size": 0.01, "sigma": 0.05, "decay": 0}, 2e-2),
}


def _measure_reaches(track: Track, **overrides: Any) -> Measured:
    """Measure ‖∇ψ‖ after 3,000 steps from x = 1, y = 0."""
    instance = wide()
    gradient_norms = {}
    problem = Bilevel(instance.upper, instance.lower)
    for name, (factory, options, _) in track(RUNS.items(), "settings"):
        solver = factory(**{**options, **overrides})
        run = loop.run(problem, (np.ones(4), np.zeros(10)), solver, steps=3000, every=1000)
        gradient_norms[name] = float(np.linalg.norm(instance.gradient(np.asarray(run.x[0]))))
    return gradient_norms


REACHES = Claim(
    name="reaches",
    statement="Both loops come within their bias of a stationary point of ψ, with first derivatives alone.",
    refuted_by="‖∇ψ‖ above 0.005 after 3,000 steps with σ = 0.01, or above 0.015 to 0.02 with the larger σ.",
    kind="bound",
    source="Algorithms 1 and 2",
    tolerance="Regression baselines. The runs start from ‖∇ψ‖ of order 1.",
    build=_build_wide,
    measure=_measure_reaches,
    control={"sigma": 1e6},
    differs="σ = 10⁶: no penalty, so that y minimizes f alone",
    judge=lambda measured: [
        Check(f"{name}: final ‖∇ψ‖", measured[name], "<=", limit) for name, (_, _, limit) in RUNS.items()
    ],
)


def _measure_counterexample(track: Track, lower: Callable[[Any, Any], Any]) -> Measured:
    """Measure sup |ψ_σ − ψ| on [−1, 1] for f = x² + y², by brute force over grids of x and y."""
    y = np.linspace(-1, 1, 4001)
    tolerance = 1e-12
    gaps = []
    for sigma in SIGMAS:
        worst = 0.0
        for x in np.concatenate([np.linspace(-1, 1, 41), sigma * np.linspace(0.1, 2, 20)]):
            g = lower(x, y)
            f = x**2 + y**2
            excess = g - np.min(g)
            worst = max(worst, float(np.min(f[excess <= tolerance]) - np.min(f + excess / sigma)))
        gaps.append(worst)
    return {"largest difference": gaps}


def product(x: Any, y: Any) -> Any:
    """Return the lower level of the counterexample, whose solution S(x) jumps between the interval's endpoints."""
    return x * y


def folded(x: Any, y: Any) -> Any:
    """Return a lower level with an error bound."""
    return np.abs(y - np.round(4000 * x) / 4000)


COUNTEREXAMPLE = Claim(
    name="counterexample",
    statement="Without the error bound ψ_σ need not tend to ψ: for g = xy and f = x² + y² on [−1, 1] it stays apart.",
    refuted_by="sup |ψ_σ − ψ| below 1/2 for a σ from 0.1 to 0.0001.",
    kind="bound",
    source="Section 3, the example where S(x) jumps",
    tolerance="1/2: the supremum is 1, since ψ_σ = x² + |x|/σ − x²/(4σ²) for |x| ≤ 2σ, and ψ = x² + 1 for x ≠ 0.",
    build=lambda scale, seeds: ({}, []),
    measure=_measure_counterexample,
    method={"lower": product},
    control={"lower": folded},
    differs="g = |y − x|, which has the error bound",
    judge=lambda measured: [
        Check("least of the largest differences over σ", min(measured["largest difference"]), ">=", 0.5)
    ],
    draw=lambda measured, axis: curves(
        axis, measured, SIGMAS, style="o-", xscale="log", ylim=(0, 1.1), xlabel="σ", ylabel="largest |ψ_σ − ψ|"
    ),
)


def _measure_samples(track: Track, shared: bool) -> Measured:
    """Measure the standard deviation of the estimated ∇ψ_σ over 2,000 samples of a noisy B in ∇_x g."""
    instance = wide()
    x = np.ones(4)
    rng = np.random.default_rng(1)
    first, second = (instance.b + 0.1 * rng.standard_normal((2000, 5, 4)) for _ in range(2))

    def gradients(noisy: Any, y: Any) -> Any:
        return -np.einsum("nij,ni->nj", noisy, instance.a @ y - noisy @ x)

    deviations = []
    for sigma in SIGMAS:
        y = instance.penalized(x, sigma)
        z = instance.solution(x)
        estimates = (gradients(first, y) - gradients(first if shared else second, z)) / sigma
        deviations.append(float(np.sqrt(np.mean(np.var(estimates, axis=0)))))
    return {"standard deviation": deviations}


SAMPLES = Claim(
    name="samples",
    statement="With the same sample at y and z the noise of the estimated gradient does not grow as σ falls.",
    refuted_by="noise that grows faster than σ^(−0.1) between σ = 0.1 and 0.0001.",
    kind="rate",
    source="Algorithms 1 and 2, the samples of the gradients of g",
    tolerance="exponent at least −0.1: y − z is in proportion to σ, so that the noise of the difference is too. With "
    "independent samples it is −1.",
    build=_build_wide,
    measure=_measure_samples,
    method={"shared": True},
    control={"shared": False},
    differs="independent samples at y and z",
    judge=lambda measured: [
        Check("exponent of σ in the noise", exponent(SIGMAS, measured["standard deviation"]), ">=", -0.1)
    ],
    draw=lambda measured, axis: curves(
        axis, measured, SIGMAS, style="o-", xscale="log", yscale="log", xlabel="σ", ylabel="noise of the gradient"
    ),
)

CLAIMS = (BIAS, REACHES, COUNTEREXAMPLE, SAMPLES)
