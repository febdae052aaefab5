"""NIW-Meta: it recovers the law of the tasks, learns from five examples beside MAML, and in constant memory."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.tree_util import Partial
from jaxtyping import Array

from ...core.algorithms.optimizer import optimizer
from ...core.arrays import trees
from ...core.running import loop
from ...inference.expected_loss import ExpectedLoss, Traced
from ...inference.local_posterior import Gaussian, langevin
from ...inference.niw_meta import Episodes, LearntPrior, niw_meta
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track, on_average
from ..drawing import COLORS, curves
from ..effects import Effects, ratio
from ..seeds import shifted
from ..tuning import tuned

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_NOISE = 0.3
_SHOTS = 5  # this and the next two are the paper's
_QUERIES = 45
_RIDGE = 0.1
_BATCH = 16
_LEARNING_RATE = 0.01  # of both methods' Adam
_MAML = ((3e-3, _LEARNING_RATE), (1e-3, _LEARNING_RATE), (1e-2, _LEARNING_RATE))  # inner and outer step sizes
_MAX_GRADIENT = 0.4  # of the mean squared error; a task with five close points can have a far larger one
_INITIAL_SPREAD = 1e-3  # the authors' n₀ = 1 and V₀ = 10⁻⁶
_TEST_STEPS = 20  # of the variational fit, in which the mean can move by about one standard deviation of the prior
_TEST_DRAWS = 10
_FIRST_SEED = 100  # the lower ones were used while the claim was written
_MEAN = np.array([1.0, -2.0, 0.5])
_VARIANCE = np.array([0.5, 2.0, 0.1])


def _build_hierarchy(scale: Scale, seeds: int) -> Built:
    rng = np.random.default_rng(shifted(0))
    theta = rng.normal(_MEAN, _VARIANCE**0.5, (4000, 3))
    x = rng.normal(size=(4000, 6, 3))
    y = rng.normal(np.einsum("tij,tj->ti", x, theta), _NOISE)
    error = float(np.max(np.abs(theta.var(axis=0) / _VARIANCE - 1)))
    instance = {"tasks": list(zip(x, y, strict=True)), "solvers": ("EM",) if scale is Scale.SMOKE else ("EM", "Adam")}
    return instance, [Check("relative error of the variances of the drawn parameters themselves", error, "<=", 0.08)]


def _measure_hierarchy(track: Track, tasks: Any, solvers: tuple[str, ...], noise: float) -> Measured:
    def losses(theta: Any, task: Any) -> Any:
        return ((task[0] @ theta - task[1]) / np.array([noise])) ** 2 / 2

    measured = {}
    adam = optimizer(optax.adam, learning_rate=optax.linear_schedule(0.03, 0, 1500))
    for name in track(solvers, "solvers"):
        options: Any = {} if name == "EM" else {"solver": adam, "spread": 1.0, "batch_size": 64}
        prior = niw_meta(losses, np.zeros(3), tasks, curvature="exact", progress=False, **options)
        measured[name] = [*prior.x.tolist(), *(prior.spread**2).tolist()]
    return measured


def _judge_hierarchy(measured: Measured) -> Checks:
    for name, estimates in measured.items():
        error = float(np.max(np.abs(estimates / np.r_[_MEAN, _VARIANCE] - 1)))
        yield Check(f"{name}: largest relative error of a mean or variance", error, "<=", 0.08)


HIERARCHY = Claim(
    name="hierarchy",
    statement="From 4,000 linear tasks of six noisy points each, exact curvature recovers the means and variances of "
    "the three parameters, by the paper's gradient steps and by EM.",
    refuted_by="a mean or variance that is off by more than 8%.",
    kind="exact recovery",
    source="the stationary points of the objective for linear tasks with Gaussian noise; derived here",
    tolerance="8%, about three standard errors of the smallest variance.",
    build=_build_hierarchy,
    measure=_measure_hierarchy,
    method={"noise": _NOISE},
    control={"noise": _NOISE * 6**0.5, "solvers": ("EM",)},
    differs="the loss is the mean over a task's six rows, not their sum",
    judge=_judge_hierarchy,
)


def sine_or_line(key: Any) -> tuple[Any, Any]:
    """Draw fifty noisy points of a random sine wave or, as likely, of a random line."""
    shape_key, noise_key = jax.random.split(key)
    u = jax.random.uniform(shape_key, (3 + _SHOTS + _QUERIES,))
    x = 10 * u[3:] - 5
    y = jnp.where(u[0] < 0.5, (0.1 + 4.9 * u[1]) * jnp.sin(x + np.pi * u[2]), (6 * u[1] - 3) * x + 6 * u[2] - 3)
    return x, y + _NOISE * jax.random.normal(noise_key, x.shape)


def network(seed: int) -> Any:
    """Draw the initial weights of a network with two hidden layers of 40 units."""
    rng = np.random.default_rng(shifted(seed))
    layers = itertools.pairwise((1, 40, 40))
    return [(rng.normal(0, a**-0.5, (a, b)).astype(np.float32), np.zeros(b, np.float32)) for a, b in layers]


def _predict(weights: Any, x: Any, y: Any) -> Any:
    """Predict at `x` by a ridge regression on the network's features, which sees the first five of `y`."""
    h = x[:, None]
    for w, b in weights:
        h = jax.nn.relu(h @ w + b)
    kernel = h @ h[:_SHOTS].T
    return kernel @ jnp.linalg.solve(kernel[:_SHOTS] + _RIDGE * jnp.eye(_SHOTS), y[:_SHOTS])


def losses(weights: Any, task: Any) -> Any:
    """Return the negative log-likelihood of each point, up to a constant."""
    return (_predict(weights, *task) - task[1]) ** 2 / (2 * _NOISE**2)


def _error(weights: Any, x: Any, y: Any) -> Any:
    return jnp.mean((_predict(weights, x, y) - y) ** 2)


def _maml_errors(rate: Any, weights: Any, key: Any, steps: int, tasks: int) -> Any:
    """Return each task's error on its queries, after gradient steps on its first five points (Finn et al., 2017)."""

    def run_one(x: Any, y: Any) -> Any:
        def step(_: Any, weights: Any) -> Any:
            return jax.tree.map(lambda w, g: w - rate * g, weights, jax.grad(_error)(weights, x[:_SHOTS], y[:_SHOTS]))

        adapted = jax.lax.fori_loop(0, steps, step, weights)
        return jnp.mean((_predict(adapted, x, y) - y)[_SHOTS:] ** 2)

    return jax.vmap(run_one)(*jax.vmap(sine_or_line)(jax.random.split(key, tasks)))


def _maml_error(rate: Any, weights: Any, key: Any, steps: int = 1) -> Any:
    return jnp.mean(_maml_errors(rate, weights, key, steps, _BATCH))


def _make_clipped_adam(rate: float, steps: int, max_gradient: float) -> optax.GradientTransformation:
    return optax.chain(optax.clip_by_global_norm(max_gradient), optax.adam(optax.cosine_decay_schedule(rate, steps)))


def maml(seed: int, steps: int, setting: tuple[float, float] = _MAML[0]) -> Any:
    """Return the weights that MAML learns with one inner step, the better of the paper's two settings."""
    inner_rate, outer_rate = setting
    start = network(seed)
    adam = optimizer(_make_clipped_adam, rate=outer_rate, steps=steps, max_gradient=_MAX_GRADIENT)
    problem = ExpectedLoss(Partial(_maml_error, jnp.float32(inner_rate)), jax.random.key(shifted(seed)), start)
    return loop.run(problem, start, adam, steps=steps, key=shifted(seed), stop=None, every=500, progress=False).x


def _learn_prior(seed: int, steps: int) -> LearntPrior:
    """Train NIW-Meta with the authors' settings, and with MAML's optimizer in the units of the log-likelihood."""
    max_gradient = _MAX_GRADIENT * (_SHOTS + _QUERIES) / (2 * _NOISE**2)
    return niw_meta(
        losses,
        network(seed),
        sine_or_line,
        curvature=langevin(5, 2, step_size=1e-6, temperature=1.0, most_curvature=1e3),
        paper=True,
        spread=_INITIAL_SPREAD,
        batch_size=_BATCH,
        solver=optimizer(_make_clipped_adam, rate=_LEARNING_RATE, steps=max(steps, 1), max_gradient=max_gradient),
        steps=steps,
        key=shifted(seed),
        stop=None,
        every=500,
        progress=False,
    )


def _predict_new_tasks(priors: list[LearntPrior], keys: list[Array], tasks: int) -> list[np.ndarray]:
    """Return each prior's new tasks x, y and its mean and deviation after five points, of shape `(4, tasks, 50)`."""

    def run_one(gaussian: Gaussian, key: Array) -> tuple[Array, ...]:
        x, y = sine_or_line(key)
        fit_key, draw_key = jax.random.split(jax.random.fold_in(key, 2))  # 0 and 1 would give the task's own keys
        prior = dataclasses.replace(priors[0], gaussian=gaussian)
        posterior = prior.adapt((x[:_SHOTS], y[:_SHOTS]), steps=_TEST_STEPS, key=fit_key)
        return x, y, *posterior.predict(lambda weights: _predict(weights, x, y), _TEST_DRAWS, draw_key)

    compiled = jax.jit(lambda gaussian, keys: jax.lax.map(functools.partial(run_one, gaussian), keys))
    return [
        np.array(compiled(prior.gaussian, jax.random.split(key, tasks)))
        for prior, key in zip(priors, keys, strict=True)
    ]


@functools.cache
def _train_and_test(steps: int, tasks: int, settings: tuple[tuple[float, float], ...], runs: int) -> Measured:
    """Return each run's mean errors. In a run both methods have the same start and the same new tasks."""
    errors_of_maml = jax.jit(_maml_errors, static_argnums=(3, 4))

    def make_test_key(seed: int) -> Array:
        return jax.random.key(shifted(1000 + seed))

    def run_maml(setting: tuple[float, float], seed: int) -> float:
        return float(errors_of_maml(setting[0], maml(seed, steps, setting), make_test_key(seed), 1, tasks).mean())

    seeds = range(_FIRST_SEED, _FIRST_SEED + runs)
    setting = tuned(run_maml, settings, 0, float)["setting"]
    priors = [_learn_prior(seed, steps) for seed in seeds]
    test_keys = [make_test_key(seed) for seed in seeds]
    *trained, untrained = _predict_new_tasks([*priors, _learn_prior(seeds[0], 0)], [*test_keys, test_keys[0]], tasks)

    _, y, mean, deviation = np.stack([*trained, untrained], axis=1)[..., _SHOTS:]
    task_errors = np.mean((mean - y) ** 2, axis=-1, dtype=float)
    is_covered = np.abs(mean - y) < 1.645 * np.hypot(deviation, _NOISE)
    return {
        "adapted": task_errors[:runs].mean(axis=1).tolist(),
        "untrained": task_errors[runs:].mean(axis=1).tolist(),
        "MAML": [run_maml(setting, seed) for seed in seeds],
        "MAML's step sizes": list(setting),
        "standard error over the tasks": (task_errors[:runs].std(axis=1) / tasks**0.5).tolist(),
        "steps": [int(prior.run.steps) for prior in priors if prior.run is not None],
        "variance of the targets": float(np.var(y)),
        "share inside the 90% intervals": is_covered[:runs].mean(axis=(1, 2)).tolist(),
        "first tasks": trained[0][:, :3].swapaxes(0, 1).astype(float).round(3).tolist(),
    }


def _build_sine_line(scale: Scale, seeds: int) -> Built:
    steps, tasks = {Scale.SMOKE: (300, 100), Scale.SMALL: (1500, 500), Scale.FULL: (20_000, 5000)}[scale]
    instance = {"steps": steps, "tasks": tasks, "settings": _MAML if scale is Scale.FULL else _MAML[:1], "runs": seeds}
    return instance, [Check("examples of a new task for each parameter", _SHOTS / trees.flat_size(network(0)), "<=", 1)]


def _measure_sine_line(
    track: Track, steps: int, tasks: int, settings: tuple[tuple[float, float], ...], runs: int, use: str
) -> Measured:
    result = _train_and_test(steps, tasks, settings, runs)
    means = {"error": float(np.mean(result[use])), "error of MAML": float(np.mean(result["MAML"]))}
    return {**result, **means, "errors": result[use]}


def _effects_of_sine_line(measured: Measured, seeds: int) -> Effects:
    errors = measured["errors"]
    yield ratio("squared error on new tasks over MAML's", errors, measured["MAML"][: len(errors)], "<")


def _draw_tasks(measured: Measured, axis: Axes) -> None:
    for task, color in zip(np.array(measured["first tasks"]), COLORS, strict=False):
        x, y, mean, deviation = task[:, np.argsort(task[0])]
        axis.fill_between(x, mean - 2 * deviation, mean + 2 * deviation, color=color, alpha=0.25, linewidth=0)
        axis.plot(x, mean, "-", x, y, ".", task[0, :_SHOTS], task[1, :_SHOTS], "o", color=color)
    axis.set(xlabel="x; the large points were seen", ylabel="three new tasks, ± 2 spreads")


SINE_LINE = Claim(
    name="sine-line",
    statement="On sine waves and lines, five examples bring the squared error of a network with a ridge regression "
    "as its last layer below that of MAML after as many tasks.",
    refuted_by="an error on 5,000 new tasks that is not below MAML's.",
    kind="comparison",
    source="Table 6: 0.7822 against MAML's 0.8206. The paper's are the 5 and 45 points, the ridge of 0.1, and five "
    "steps of SGLD with a burn-in of two. The first spread, SGLD's step size and the limit of the curvature follow the "
    "authors' command for ViT, since their code for Sine-Line is not public. The network, the optimizer, the 20,000 "
    "steps of 16 tasks and the 20 steps and 10 draws of a test are ours",
    tolerance="The interval is over five training runs. Both methods have the same Adam, with clipping and a cosine "
    "decay, which was tried once, on 2,000 steps of NIW-Meta. MAML has the best of three inner step sizes on another "
    "seed.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 2, Scale.FULL: 5},
    build=_build_sine_line,
    measure=_measure_sine_line,
    method={"use": "adapted"},
    control={"use": "untrained"},
    differs="the prior is not trained, on the first seed",
    judge=on_average(_effects_of_sine_line),
    draw=_draw_tasks,
    precision=32,
    effects=_effects_of_sine_line,
    finding="The error is {measured/error:.3f}, and that of MAML {measured/error of MAML:.3f}. Five runs cannot "
    "establish so slight a difference. Both are above the paper's. The 90% intervals of the first run hold only "
    "{measured/share inside the 90% intervals/0:.0%} of the targets.",
)


@functools.cache
def megabytes(method: str, steps: int) -> float:
    """Return the temporary memory of one compiled meta-gradient with so many inner steps."""
    key = jax.random.key(shifted(0))
    weights = network(0)
    if method == "MAML":
        objective = functools.partial(_maml_error, _MAML[0][0], steps=steps)
        x = weights
    else:
        mean = trees.flatten(weights)
        task = jax.eval_shape(sine_or_line, key)
        flat = Traced(lambda theta, task: losses(trees.unflatten(theta, weights), task), mean, task)
        objective = Episodes(flat, sine_or_line, None, langevin(steps), False, _BATCH)
        x = {"mean": mean, "log_spread": mean}
    memory: Any = jax.jit(jax.grad(lambda x, key: objective(x, key))).lower(x, key).compile().memory_analysis()
    return memory.temp_size_in_bytes / 1e6


def _measure_memory(track: Track, steps: tuple[int, ...], method: str) -> Measured:
    sizes = {name: [megabytes(name, n) for n in steps] for name in track(("NIW-Meta", "MAML"), "methods")}
    return {"steps": list(steps), "megabytes": sizes, "growth": sizes[method][-1] / sizes[method][0]}


def _judge_memory(measured: Measured) -> Checks:
    first, *_, last = measured["megabytes"]["MAML"]
    yield Check("memory for 80 inner steps over that for 5", measured["growth"], "<=", 1.05)
    yield Check("the same for MAML", last / first, ">=", 5)


MEMORY = Claim(
    name="memory",
    statement="The meta-gradient needs the same memory for 5 and for 80 inner steps, while that of MAML grows.",
    refuted_by="a growth of more than 5%, or one of MAML by less than a factor of 5.",
    kind="invariance",
    source="the paper's comparison of memory with MAML",
    tolerance="Regression baselines.",
    build=lambda scale, seeds: ({"steps": (5, 80)}, []),
    measure=_measure_memory,
    method={"method": "NIW-Meta"},
    control={"method": "MAML"},
    differs="the gradient passes through the inner steps, as in MAML",
    judge=_judge_memory,
    draw=lambda measured, axis: curves(
        axis, measured["megabytes"], measured["steps"], style="o-", xlabel="inner steps", ylabel="MB"
    ),
    precision=32,
)

CLAIMS = (HIERARCHY, SINE_LINE, MEMORY)
