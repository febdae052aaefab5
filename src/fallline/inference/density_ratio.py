"""The log ratio f = log q/p of two distributions, learned from their samples, and divergences as functions of it.

For a convex φ and every f, the divergence E_p φ(q/p) is at least E_q T − E_p φ*(T) with T = φ′(exp f), and equal to it
at the true ratio (S. Nowozin, B. Cseke and R. Tomioka, *f-GAN*, NIPS 2016). So T is f-GAN's output activation, and one
critic serves all divergences. Making the bound on Jensen and Shannon's divergence large is logistic regression.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Literal, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.nn import softplus
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike
from scipy.special import expit, log_expit

from ..core.arrays import trees
from ..core.arrays._columns import ColumnNames, column_names, reorder_columns
from ..core.arrays.inputs import as_floats
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import InputError, check_choice, summarize_error
from ..core.models._loaded import check_model_is_loaded
from ..core.models.entry import takes_modules, to_jax
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..core.running._job import accepts_run_options, mark_if_stopped
from ..core.running.options import WatchOptions
from ..parts._final_steps import FINAL_FRACTION, take_final_steps
from ..parts.balancing import outlier_warnings
from ..parts.generators import generator
from .critic import (
    Contrast,
    CriticDistance,
    Units,
    apply_to_rows,
    check_integer_in_range,
    estimate_mean_difference,
    issue_warnings,
    read_sample_matrix,
    read_two_samples,
    train_players,
)

__all__ = ["LOSSES", "LogRatio", "NetworkFactory", "adversarial_loss", "log_ratio"]
_LOG_2 = math.log(2)
_BATCH_SIZE = 256  # rows of each sample in one step
_MAX_VALIDATION_ROWS = 4000  # of each sample; more would slow the training without telling more about overfitting
_LEARNING_RATE = 5e-3
# exp(15) is three million, so the square of a ratio and the square of that are finite in float32.
_MAX_LOG_RATIO = 15
# Above this held-out accuracy the samples overlap too little to determine a ratio.
_MAX_ACCURACY = 0.98

_MIN_ROWS = 16  # of each sample, so that the eighth for validation has two rows
_QUADRATIC_RATE_SCALE = 0.3  # Divided by the number of columns, this is a learning rate for a quadratic critic.
_SIGNIFICANT_Z_SCORE = 5  # standard errors by which a steeper critic must fit better to cause a warning


def _clipped_exp(log_ratio: Array) -> Array:
    """Return the density ratio for this log ratio, cut off at three million."""
    return jnp.exp(jnp.minimum(log_ratio, _MAX_LOG_RATIO))


# Each function takes the critic's values on samples of q and on samples of p, and returns the terms T and φ*(T) of the
# bound in the module's docstring. The bound is the mean of the first minus the mean of the second.
_VARIATIONAL_BOUNDS: dict[str, Callable[[Array, Array], tuple[Array, Array]]] = {
    "kl": lambda on_q, on_p: (1 + on_q, _clipped_exp(on_p)),
    "reverse-kl": lambda on_q, on_p: (-_clipped_exp(-on_q), on_p - 1),
    "js": lambda on_q, on_p: ((_LOG_2 - softplus(-on_q)) / 2, (softplus(on_p) - _LOG_2) / 2),
    "pearson": lambda on_q, on_p: (2 * (_clipped_exp(on_q) - 1), _clipped_exp(on_p) ** 2 - 1),
}
_DIVERGENCES: dict[str, Callable[..., tuple[Array, Array]]] = {
    **_VARIATIONAL_BOUNDS,
    "symmetric-kl": lambda on_q, on_p: (on_q, on_p),
}
LOSSES = {**_DIVERGENCES, "gan": lambda on_q, on_p: (softplus(on_q), -softplus(-on_p))}


def adversarial_loss(on_real: ArrayLike, on_generated: ArrayLike, loss: str = "gan") -> Float[Array, ""]:
    """Return the generator's loss, given a critic f ≈ log q/p of the real density q and the generated density p.

    **Arguments:** `on_real`, `on_generated`: f on samples of each, of shapes (n,) and (m,). `loss` is one of:
    - "gan": E_q softplus(f) + E_p softplus(−f), whose gradient does not vanish where the critic is sure;
    - "symmetric-kl": E_q f − E_p f, which is KL(q‖p) + KL(p‖q) at the true ratio (Chen et al. 2018);
    - "kl" for KL(q‖p), "reverse-kl", "pearson" for E_p (q/p − 1)², and "js", which is the minimax GAN: f-GAN's lower
      bounds. Their negatives are losses for the critic. Ratios above three million are cut off.

    It works inside `jit` and derivatives. Differentiate through the samples, and keep the critic's weights fixed.

    **Raises:** `InputError` for an unknown loss, and for values that are not finite vectors.
    """
    check_choice("loss", loss, LOSSES)
    real_scores = as_floats("on_real", on_real, "an array of shape (n,)", ndim=1)
    generated_scores = as_floats("on_generated", on_generated, "an array of shape (m,)", ndim=1)
    real_terms, generated_terms = LOSSES[loss](real_scores, generated_scores)
    return jnp.mean(real_terms) - jnp.mean(generated_terms)


# The critic maximizes one of these. They are made once, so that repeated calls reuse the compiled training.
_CRITIC_OBJECTIVES = {name: functools.partial(adversarial_loss, loss=name) for name in _VARIATIONAL_BOUNDS}


class _Quadratic(eqx.Module):
    """A quadratic critic, which is the exact form of the log ratio of two normal distributions."""

    matrix: Float[np.ndarray, "d d"]
    vector: Float[np.ndarray, " d"]
    constant: Float[np.ndarray, ""]

    def __call__(self, x: Float[Array, " d"]) -> Float[Array, ""]:
        return jnp.sum((x @ self.matrix / math.sqrt(len(x)) + self.vector) * x) + self.constant


class _SingleOutput(eqx.Module):
    """The one output of a `network` as a scalar."""

    network: PyTree

    def __call__(self, x: Array) -> Array:
        return self.network(x)[0]


class NetworkFactory:
    """A factory of dense networks of one width and depth, which also checks networks that the user gives instead."""

    def __init__(self, rng: np.random.Generator, dtype: DTypeLike, width: int, hidden: int):
        self.rng = rng
        self.dtype = dtype
        self.width = check_integer_in_range("width", width, 1, 10_000)
        self.num_hidden_layers = check_integer_in_range("hidden", hidden, 0, 100)

    def make_dense_network(
        self, name: str, user_network: PyTree | None, num_inputs: int, num_outputs: int | Literal["scalar"]
    ) -> PyTree:
        """Return a network from `num_inputs` numbers to `num_outputs` numbers, or to a scalar.

        This is a new multilayer perceptron if `user_network` is None. Otherwise it is `user_network`, the user's
        argument `name`, after a check that it has weights and the right shapes.
        """
        if user_network is None:
            return self._draw_perceptron(num_inputs, num_outputs)

        shape = () if num_outputs == "scalar" else (num_outputs,)
        expected = f"a model with weights, from shape ({num_inputs},) to shape {shape}"
        has_weights = any(eqx.is_inexact_array(leaf) for leaf in jax.tree.leaves(user_network))
        if not (callable(user_network) and has_weights):
            raise InputError(name, got=trees.describe_array(user_network), expected=expected)
        try:
            output = eqx.filter_eval_shape(user_network, np.zeros(num_inputs, self.dtype))
        except Exception as error:
            raise InputError(
                name, got=f"a module that fails with {summarize_error(error)}", expected=expected
            ) from error
        if not shape and getattr(output, "shape", None) == (1,):  # Only Equinox has layers with a scalar output.
            return _SingleOutput(user_network)
        if getattr(output, "shape", None) != shape:
            raise InputError(name, got=f"a module that returns {trees.describe_array(output)}", expected=expected)
        return user_network

    def _draw_perceptron(self, num_inputs: int, num_outputs: int | Literal["scalar"]) -> PyTree:
        """Build a multilayer perceptron of Equinox whose initial weights are drawn by NumPy."""
        skeleton = eqx.filter_eval_shape(
            eqx.nn.MLP, num_inputs, num_outputs, self.width, self.num_hidden_layers, key=jax.random.key(0)
        )

        def fill_in(leaf: PyTree) -> PyTree:
            is_array = hasattr(leaf, "shape")
            return self._draw_glorot_weights(leaf.shape) if is_array else leaf

        return jax.tree.map(fill_in, skeleton)

    def _draw_glorot_weights(self, shape: tuple[int, ...]) -> np.ndarray:
        """Draw a matrix of weights by Glorot's rule. A vector of biases is 0."""
        deviation = math.sqrt(2 / sum(shape)) if len(shape) == 2 else 0
        return self.rng.normal(0, deviation, shape).astype(self.dtype)

    def make_critic(self, user_network: str | PyTree, num_inputs: int) -> PyTree:
        """Return a critic that maps `num_inputs` numbers to a scalar.

        `user_network` is one of the following:
        - the user's own module, which is checked and returned;
        - "quadratic", for a quadratic function that starts as 0;
        - "network", for a default dense network whose output starts as 0.
        """
        if not isinstance(user_network, str):
            # Given a module, `make_dense_network` only checks it.
            return self.make_dense_network("critic", user_network, num_inputs, "scalar")

        check_choice("critic", user_network, ("network", "quadratic"))
        if user_network == "quadratic":
            # Allow 64 bytes for each entry of the quadratic's matrix.
            check_fits_in_memory(
                "critic", f"'quadratic' for {num_inputs} features", 64 * num_inputs**2, "take 'network'"
            )
            return _Quadratic(
                matrix=np.zeros((num_inputs, num_inputs), self.dtype),
                vector=np.zeros(num_inputs, self.dtype),
                constant=np.zeros((), self.dtype),
            )

        # Given None, `make_dense_network` builds the default network.
        network = self.make_dense_network("critic", None, num_inputs, "scalar")

        # The biases start at 0, so zero weights in the last layer make the output 0.
        return eqx.tree_at(lambda module: module.layers[-1].weight, network, replace_fn=np.zeros_like)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class LogRatio(Result):
    """A learned log q/p. Call it with points of shape (n, ...) for an array of shape (n,).

    **Fields:**
    - `critic`: the trained module, which takes one row that `units` has standardized. `x` is the critic too.
    - `held_out`, `training`: the critic's values on the held-out rows and on the training rows, for both samples.
      They precede the final steps, since `divergence` and `accuracy` need rows that were not fitted.
    - `status`: how the training ended. `success` is false if there are `warnings`.
    """

    critic: PyTree
    units: Units
    held_out: tuple[np.ndarray, ...]
    training: tuple[np.ndarray, ...]
    status: Status
    warnings: tuple[str, ...] = ()
    names: ColumnNames = ()

    x = property(lambda self: self.critic)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("adversarial-learning",)

    @property
    def success(self) -> bool:
        return self.status.ending not in (Ending.INTERRUPTED, Ending.BUDGET) and not self.warnings

    @property
    def quality(self) -> Quality:
        """The `accuracy`, compared with that of guessing."""
        return Quality("held-out accuracy", self.accuracy, 0.5, "guessing", higher_is_better=True)

    def __str__(self) -> str:
        return self.summary(f"symmetric KL {self.divergence()}")

    def __call__(self, points: ArrayLike) -> Float[Array, " n"]:
        """Return the log ratio at each of the points."""
        check_model_is_loaded(self.critic, "critic")
        points = reorder_columns("points", points, self.names)
        rows = read_sample_matrix("points", points, num_columns=len(self.units.center))
        return apply_to_rows(to_jax(self.critic), self.units(rows)).reshape(len(rows))

    @property
    def accuracy(self) -> float:
        """How often the sign tells which sample a held-out row is from: 0.5 if they are alike, 1 if disjoint."""
        on_x, on_y = self.held_out
        return float(np.mean(on_x > 0) + np.mean(on_y <= 0)) / 2

    def divergence(self, name: str = "symmetric-kl") -> CriticDistance:
        """Estimate "symmetric-kl", or a lower bound on "kl", "reverse-kl", "js" or "pearson".

        Its `error` is that of the held-out means, and leaves out the error of the critic.
        """
        check_choice("name", name, _DIVERGENCES)
        terms = _DIVERGENCES[name]
        value, error = estimate_mean_difference(*terms(*self.held_out))
        training_value, _ = estimate_mean_difference(*terms(*self.training))
        return CriticDistance(value, error, training_value, self.status, self.warnings)

    def __repr__(self) -> str:
        return f"<LogRatio: accuracy {self.accuracy:.1%}; symmetric KL {self.divergence()}>"


@takes_modules("critic", results=["critic"])
@accepts_run_options
def log_ratio(
    x: ArrayLike,
    y: ArrayLike,
    critic: str | PyTree = "network",
    *,
    fit: str = "js",
    width: int = 64,
    hidden: int = 2,
    learning_rate: float | None = None,
    steps: int = 1000,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> LogRatio:
    """Estimate the log density ratio log q/p from samples `x` of q and `y` of p (Chen et al. 2018).

    A critic is trained to tell the samples apart, and the optimal critic is log q/p. A quarter of the rows is held out
    to estimate divergences. An eighth of the rows serves for validation: the result is the last critic whose validation
    loss is close to the lowest. Final steps, a tenth as many as `steps`, take in the held-out quarter, and are undone
    if they fit it worse. The validation rows are never fitted, since they keep those steps from overfitting too.

    If the result is the initial critic, which is 0, all divergences are exactly 0. Then the distributions are alike, or
    there are too few rows, or `learning_rate` is too large.

    **Arguments:**
    - `x`, `y`: of shapes (n, ...) and (m, ...); n and m may differ.
    - `critic`: "network", of `hidden` layers of `width` ReLUs; "quadratic", which is exact for normal distributions; or
      an Equinox module from one row, with standardized columns, to a scalar.
    - `fit`: the training objective. The critic maximizes a lower bound on the divergence of this name. "js" gives
      logistic regression. "kl", "reverse-kl" and "pearson" have the same optimum, but more noise.
    - `learning_rate`, `steps`: the settings of Adam. The default rate is 0.005. For a "quadratic" critic of d columns
      it is max(0.005, 0.3/d), because the few weights of that critic must change more.
    - `key`: the PRNG key or seed for all random choices.
    - `options`: `callback`, `checkpoint` and `progress` of `minimize`.

    **Returns:** a `LogRatio`. A warning says if the samples overlap too little to determine a ratio, if the data
    have extreme outliers, or if the held-out rows show that the ratio is too flat.

    **Raises:** `InputError` for samples and numbers that cannot be used; `RunError` if the training diverges.
    """
    names = column_names(x)
    x, y = read_two_samples(min_rows=_MIN_ROWS, x=x, y=y)
    check_choice("fit", fit, _VARIATIONAL_BOUNDS)
    if learning_rate is None:
        is_quadratic = isinstance(critic, str) and critic == "quadratic"
        learning_rate = max(_LEARNING_RATE, _QUADRATIC_RATE_SCALE / x.shape[1]) if is_quadratic else _LEARNING_RATE

    # Standardize the columns, and split each sample into rows for the divergences, for validation and for training.
    rng = generator(key, "log_ratio")
    all_rows = np.concatenate([x, y])
    standardization = Units.from_rows(all_rows, by_column=True)
    warnings = issue_warnings(*outlier_warnings("x, y", all_rows))
    initial_critic = NetworkFactory(rng, x.dtype, width, hidden).make_critic(critic, x.shape[1])
    x_held_out, x_validation, x_training = _split_rows(standardization(x), rng)
    y_held_out, y_validation, y_training = _split_rows(standardization(y), rng)

    # The training routine takes a tuple of networks, and here the critic is the only one.
    validation_rows = (x_validation, y_validation)
    problem = Contrast(x_training, y_training, _CRITIC_OBJECTIVES[fit], _BATCH_SIZE, validation_rows=validation_rows)
    run = train_players(problem, (initial_critic,), learning_rate, steps, rng, options)
    (judged,) = run.x

    def evaluate(critic: PyTree, *samples: np.ndarray) -> tuple[np.ndarray, ...]:
        return tuple(np.asarray(apply_to_rows(critic, rows)) for rows in samples)

    def measure_logistic_loss(critic: PyTree) -> float:
        on_x, on_y = evaluate(critic, x_held_out, y_held_out)
        return -float(log_expit(on_x).mean() + log_expit(-on_y).mean())

    def train_further(count: int) -> PyTree:
        x_final = np.concatenate([x_held_out, x_training])[: len(x_training)]
        y_final = np.concatenate([y_held_out, y_training])[: len(y_training)]
        game = dataclasses.replace(problem, x=x_final, y=y_final)
        return train_players(game, run.x, FINAL_FRACTION * learning_rate, count, rng, options).x[0]

    # A critic that validation has kept at 0 stays so, to agree with its divergences.
    on_training = evaluate(judged, x_training, y_training)
    final_steps = int(FINAL_FRACTION * steps) if any(map(np.any, on_training)) else 0
    final, _ = take_final_steps(judged, run.status.ending, final_steps, train_further, measure_logistic_loss)
    ratio = LogRatio(
        critic=final.network if isinstance(final, _SingleOutput) else final,
        units=standardization,
        held_out=evaluate(judged, x_held_out, y_held_out),
        training=on_training,
        status=mark_if_stopped(run).status,
        names=names,
    )
    return dataclasses.replace(ratio, warnings=warnings + _warn_of_poor_fit(ratio))


def _split_rows(rows: np.ndarray, rng: np.random.Generator) -> list[np.ndarray]:
    """Shuffle the rows, and split them into a held-out quarter, an eighth for validation, and the rest for training."""
    held_out_count = len(rows) // 4
    validation_count = min(len(rows) // 8, _MAX_VALIDATION_ROWS)
    return np.split(rng.permutation(rows), [held_out_count, held_out_count + validation_count])


def _warn_of_poor_fit(ratio: LogRatio) -> tuple[str, ...]:
    """Warn if the held-out rows show that the samples hardly overlap or the ratio is too flat.

    Return a tuple with the warning, or an empty one.
    """
    classification_accuracy = ratio.accuracy  # of telling the two samples apart by the sign of the critic
    if classification_accuracy > _MAX_ACCURACY:
        return issue_warnings(
            f"x, y: {classification_accuracy:.0%} of the held-out rows are told apart, so the samples hardly overlap. "
            "The size of the ratio, and all divergences but 'js', depend on the training and not on the data"
        )

    # Test whether a steeper critic c·f would fit better than the critic f. With the logistic function σ, the log
    # likelihood is E log σ(c f(x)) + E log σ(−c f(y)). Its derivative at c = 1 is E[f(x) σ(−f(x))] − E[f(y) σ(f(y))].
    f_x, f_y = ratio.held_out
    derivative, standard_error = estimate_mean_difference(f_x * expit(-f_x), f_y * expit(f_y))
    if derivative > _SIGNIFICANT_Z_SCORE * standard_error:
        return issue_warnings(
            "steps: the ratio is too flat, and divergences are too small. Take more, or a larger learning_rate"
        )
    return ()
