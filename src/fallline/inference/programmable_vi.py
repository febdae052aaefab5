"""Programmable variational inference: unbiased gradients of any objective that is a probabilistic program.

Model, guide and objective are NumPyro programs. Each random choice v, with the distribution D(p), has a strategy that
turns the result l(v) of the rest of the program into an estimate of the derivative of E l(v):

    reparam, implicit   d l(g(p, ε)),  where v = g(p, ε)
    reinforce           d l(v) + (l(v) − b) d log D(v; p)
    enum                d Σ_v D(v; p) l(v)
    mvd                 d l(v) + (l(1) − l(0)) dp  for a Bernoulli; three other values of l for a normal

| paper                              | here                                              |
|------------------------------------|---------------------------------------------------|
| 𝔼, and its derivative by ADEV      | `expectation`, and `jax.grad` of it               |
| a primitive such as flip_enum      | a site's name in `strategies`                     |
| baseline b, average                | `strategy(name, baseline=…, average=…)`           |
| minibatch                          | `numpyro.plate(…, subsample_size=…)`              |
| sim, density                       | `objectives.simulate`, `objectives.log_density`   |
| marginal, normalize                | `marginal`, `objectives.resample`                 |

Source: M. R. Becker, A. K. Lew, X. Wang, M. Ghavami, M. Huot, M. C. Rinard and V. K. Mansinghka, *Probabilistic
Programming with Programmable Variational Inference*, PLDI 2024 (arXiv 2406.15742).

Guarantee: value and gradient are unbiased for any mix of strategies, if they are integrable and the result has no jump
as a function of a reparametrized choice.

Departures: there is no language of its own and no transformation into continuations. The program is run again with the
same noise and one choice changed, and the results form a surrogate for JAX's reverse mode. The paper's types rule out
a jump after a reparametrized choice; here nothing does, so give a choice that is compared with a threshold
`"reinforce"` or `"mvd"`. The rows of a plate are taken to be independent, as NumPyro defines: for the built-in
objectives they are all enumerated at once, and each has its own score term. `fit` tests that on a few samples.

Use it for discrete choices, for guides with hidden choices, and for objectives of your own. Enumerated choices multiply
the cost, so for long chains of them, as in a hidden Markov model, NumPyro's `TraceEnum_ELBO` is the better tool.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping
from typing import Unpack

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, PRNGKeyArray, PyTree

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.arrays import inputs, trees
from ..core.arrays._arrays import is_finite
from ..core.arrays._exact_integers import remember_integers
from ..core.arrays._keys import split_keys
from ..core.checkpoints.changed_runs import restart_if_changed, stored_point_like
from ..core.compilation.compiling import jit_run_once
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import FalllineError, InputError, RunError, check_count, check_flag, summarize_error
from ..core.objectives._narrowed_integers import IntegerCheck
from ..core.results._unchanged import check_unchanged
from ..core.results.result import Quality, Result
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._job import accepts_run_options, mark_if_stopped
from ..core.running.options import LoopOptions, check_options
from ..core.running.setup import as_random_key
from ..parts._paper import name_algorithm
from ._arguments import accepts_numpyro_arguments
from ._automatic_guides import FIXED_DRAWS, allows_fixed_draws, fit_on_fixed_draws, is_automatic_normal, set_up_guide
from ._cautious_restart import is_overflowing, measure_loss, prepare_restart
from ._importance_check import GuideCheck, check_guide
from ._parameters import (
    Constraints,
    Parameters,
    call_once,
    constrain,
    constrain_all,
    constrain_once,
    unconstrain,
    with_params,
)
from .choices import ProgramRun, Site, Strategy, as_strategies, load_numpyro
from .expected_loss import (
    ExpectedLoss,
    Traced,
    describe_last_quarter,
    minimize_expected_loss,
    warn_if_training_diverged,
)
from .objectives import (
    Program,
    draw_weighted_values,
    elbo,
    find_row_coupled_sites,
    importance,
    iwelbo,
    resample,
    simulate,
)
from .refinement import NewtonRefinement
from .surrogate_program import expectation, list_plates_with_choices, vmap_in_batches

__all__ = ["VariationalFit", "fit"]

_DEFAULT_SAMPLES = 8  # estimates in a step, which on small data cost little more than one
_SINGLE_SAMPLE_MIN_OBSERVATIONS = 20_000  # from which on eight estimates take longer than compiling
_INDEPENDENCE_TRIALS = 64  # of the random test that the rows of a plate are independent
_STEPS_PER_NEWTON_STEP = 6  # so that the step limit bounds both parts of the default training
_LEARNING_RATE = 0.01  # of Adam, for parameters of a size near 1
_WIDTH_TEST_DRAWS = 16  # whose range all but surely contains the median

_CHECK_DRAWS = 4000  # which give the Pareto shape of their weights to about 0.1
_LARGE_GUIDE_DRAWS = 500  # which give the variance of the log weights to about 6%
_LARGE_GUIDE_VALUES = 500  # With more latent values, the weights mostly have a heavy tail, and that variance decides.
_MAX_CHECKED_ENTRIES = 100  # of each site and of the rows' weights, which bounds the memory
_MAX_CHECKED_SUBSAMPLING = 20  # With smaller minibatches, weights from all rows cost more than the whole training.

_Probe = tuple[dict[str, Array], Array]
"""One draw of the guide by site, and its log weight."""

_Couplings = dict[str, dict[str, Array]]
"""For each plate and each site in it, whether each trial saw the site depend on other rows."""


@dataclasses.dataclass(frozen=True)
class _Programs:
    """The user's model, guide and objective, with their strategies and data."""

    model: Program
    guide: Program
    objective: Program
    strategies: dict[str, Strategy]
    data: tuple

    def initialize(self, key: PRNGKeyArray | int, uses_all_rows: bool = False) -> tuple[Parameters, Constraints]:
        """Return the initial parameters without their constraints, and those constraints.

        Raise an `InputError` for a plate whose rows depend on each other, which the objective would treat apart.
        """
        key = as_random_key(key, "a guide")
        explore = self.trace_user_function(functools.partial(self._find_parameters_and_couplings, uses_all_rows), key)
        x, constraints, couplings = call_once(explore, key)
        _refuse_coupled_rows(couplings)
        return x, constraints

    def _find_parameters_and_couplings(
        self, uses_all_rows: bool, key: Array
    ) -> tuple[Parameters, Constraints, _Couplings]:
        """Run the objective once to collect its parameters, and test whether the rows of its plates are independent.

        With `uses_all_rows`, plates are not subsampled.

        Return three mappings:
        - the initial parameters in unconstrained space, by name;
        - the domain of each parameter, such as the positive numbers, as a NumPyro constraint;
        - the couplings: `couplings[plate][site]` tells whether one row of a sample site depends on other rows of the
          plate. The test is random and is repeated, so this is an array with one boolean per repetition.
        """
        numpyro = load_numpyro()
        unconstrained = {}
        constraints = {}

        def collect_parameter(site: Site) -> PyTree:
            """Record a parameter when it is first met, and return its value. For other sites return None."""
            if site["type"] != "param":
                return None
            name = site["name"]
            if name not in unconstrained:
                initial_value = site["fn"](*site["args"], **site["kwargs"])

                # `numpyro.param(name)` without an initial value defines no parameter.
                if initial_value is None:
                    return None
                constraints[name] = site["kwargs"].get("constraint")
                unconstrained[name] = unconstrain(initial_value, constraints[name])
            return constrain(unconstrained[name], constraints[name])

        # The run fills `unconstrained` and `constraints` through `collect_parameter`.
        program = numpyro.handlers.substitute(self.evaluate_objective, substitute_fn=collect_parameter)
        run = ProgramRun(key, self.strategies, uses_all_rows=uses_all_rows, finds_parameters=True)
        plates = list_plates_with_choices(run.collect_terms(program), run.choices)

        # Two kinds of plates are assumed to have independent rows: those with random choices, for the gradient
        # estimators, and those in which importance weights are computed row by row.
        plates_to_test = {*plates, *run.weighted_plates}

        # Test near the initial point and not at it, because a parameter that starts at 0 often hides a dependence.
        nearby_params = constrain_all(jax.tree.map(_perturb_deterministically, unconstrained), constraints)
        couplings = self._test_plate_independence(plates_to_test, nearby_params, key)
        return trees.drop_weak_types(unconstrained), constraints, couplings

    def _test_plate_independence(self, plates: set[str | None], params: Parameters, key: Array) -> _Couplings:
        """Run several random trials of `find_row_coupled_sites` for each plate."""

        def run_trial(plate: str, key: Array) -> dict[str, Array]:
            program = functools.partial(find_row_coupled_sites, self.model, self.guide, self.data, plate)
            return ProgramRun(key, {})(with_params(program, params))

        keys = jax.random.split(key, _INDEPENDENCE_TRIALS)
        return {plate: jax.lax.map(functools.partial(run_trial, plate), keys) for plate in plates if plate}

    def needs_one_sample(self, key: Array) -> bool:
        """Return whether each training step should use one random estimate of the objective instead of several.

        With many observations, each estimate is expensive and has little noise, so one is enough. The exception is a
        guide with discrete choices, whose estimates are noisy.
        """
        # If the data are small, there is no need to trace the programs.
        if sum(np.size(leaf) for leaf in jax.tree.leaves(self.data)) < _SINGLE_SAMPLE_MIN_OBSERVATIONS:
            return False
        handlers = load_numpyro().handlers

        def list_observations(key: Array) -> list[Array] | None:
            """Return the model's observed values, or None if the guide has a discrete choice."""
            guide_sites = handlers.trace(handlers.seed(self.guide, key)).get_trace(*self.data)
            if any(site["fn"].support.is_discrete for site in guide_sites.values() if site["type"] == "sample"):
                return None
            replayed_model = handlers.replay(handlers.seed(self.model, key), guide_sites)
            model_sites = handlers.trace(replayed_model).get_trace(*self.data)
            return [site["value"] for site in model_sites.values() if site.get("is_observed")]

        observations = _call_raising_input_error(lambda: jax.eval_shape(list_observations, key))
        if observations is None:  # The guide has a discrete choice.
            return False
        return sum(observation.size for observation in observations) >= _SINGLE_SAMPLE_MIN_OBSERVATIONS

    def trace_guide_check(self, params: Parameters) -> Callable[[], GuideCheck]:
        """Return a function that judges the guide by the importance weights of its draws, on all rows of the data.

        The programs are traced now, since they may read other data later. They are compiled only when it is called.
        """
        key = jax.random.key(0)
        if not _is_evidence_bound(self.objective) or self.find_subsampling(params, key) > _MAX_CHECKED_SUBSAMPLING:
            return lambda: GuideCheck(math.nan)

        def draw(params: Parameters, key: Array) -> tuple[Array, dict[str, Array], float]:
            program = functools.partial(draw_weighted_values, self.model, self.guide, self.data)
            values, log_weights = ProgramRun(key, {}, uses_all_rows=True)(with_params(program, params))
            dimension = sum(map(jnp.size, values.values())) / log_weights.size
            entries = {name: _thin_entries(value) for name, value in values.items() if trees.is_floating(value)}
            return _thin_entries(log_weights), entries, dimension

        means = [value for name, value in params.items() if name.endswith("_loc")]
        is_large = is_automatic_normal(self.guide) and sum(map(np.size, means)) > _LARGE_GUIDE_VALUES

        def draw_repeatedly(params: Parameters, key: Array) -> PyTree:
            count = _LARGE_GUIDE_DRAWS if is_large else _CHECK_DRAWS
            return vmap_in_batches(functools.partial(draw, params), jax.random.split(key, count))

        traced = self.trace_user_function(draw_repeatedly, params, key)

        def judge() -> GuideCheck:
            draws = call_once(traced, params, key)
            log_weights, entries, dimensions = jax.tree.map(lambda array: np.asarray(array, np.float64), draws)
            return check_guide(log_weights, entries, dimensions[0])

        return _in_present_precision(judge)

    def trace_probe(self, params: Parameters) -> Callable[[], _Probe]:
        """Trace the programs, and return a function that computes one draw and its log weight with fixed noise."""
        program = functools.partial(resample, self.model, self.guide, *self.data, particles=1)
        key = jax.random.key(0)

        def draw(params: Parameters, key: Array) -> _Probe:
            draw_and_weight = ProgramRun(key, {}, uses_all_rows=True)(with_params(program, params))
            return jax.tree.map(_thin_entries, tuple(draw_and_weight))

        traced = self.trace_user_function(draw, params, key)
        return _in_present_precision(functools.partial(call_once, traced, params, key))

    def find_subsampling(self, params: Parameters, key: Array) -> float:
        """Return how many times as many rows the data have as a minibatch."""
        run = ProgramRun(key, {})
        _call_raising_input_error(lambda: jax.eval_shape(lambda: run(with_params(self.evaluate_objective, params))))
        return math.prod(run.minibatch_scales.values())

    def draw_from_guide(self, constraints: Constraints, key: Array, x: Parameters) -> Array:
        """Return a few draws of the guide for unconstrained parameters, as rows of some entries of each site."""
        program = with_params(functools.partial(simulate, self.guide, *self.data), constrain_all(x, constraints))

        def draw(key: Array) -> Array:
            values, _ = ProgramRun(key, {})(program)
            return jnp.concatenate([jnp.zeros(0), *map(_thin_entries, values.values())])

        return jax.vmap(draw)(jax.random.split(key, _WIDTH_TEST_DRAWS))

    def evaluate_objective(self) -> Array:
        return self.objective(self.model, self.guide, *self.data)

    def estimate(self, params: Parameters, key: Array) -> Array:
        """Compute one estimate of the objective, whose gradient is unbiased."""
        return expectation(with_params(self.evaluate_objective, params), key, self.strategies)

    def check_integers(self, x: Parameters, constraints: Constraints | None = None) -> None:
        """Refuse data whose 64-bit integers wrap around in the programs. `constraints` map `x` to the parameters."""

        def estimate_on(_: tuple[()], data: tuple) -> Array:
            params = x if constraints is None else constrain_all(x, constraints)
            return dataclasses.replace(self, data=data).estimate(params, jax.random.key(0))

        IntegerCheck("data", "the model or the guide", estimate_on, x=())(self.data)

    def trace_user_function(self, function: Callable[..., PyTree], *args: PyTree) -> Traced:
        """Trace a function that runs the user's programs. An error in them becomes an `InputError`."""
        return _call_raising_input_error(lambda: Traced(lambda *args: function(*args), *args))


@dataclasses.dataclass(frozen=True, repr=False)
class VariationalFit(Result):
    """The outcome of `fit`, a `Result` whose `x` is `params`.

    It is a `success` if steps on fresh draws gain next to nothing or, with other objectives than `elbo` and
    `iwelbo`, if the parameters have come to rest. With `elbo`, the importance weights of the guide's draws must also
    support its means. `warnings` say if it is too narrow or too wide, also after a success; see `pareto_k`.

    After stochastic steps, a Newton step may gain at most 0.5, plus 0.05 for each parameter. The weights' tail is heavy
    if `pareto_k` is above 0.7, and their logarithms have a variance above 0.05 for each latent value. The means then
    hold only if the posterior looks normal, which is tested for up to 50 latent values. A mean is off from 0.25
    deviations on, and a site too narrow if the posterior is a quarter wider.

    **Fields:**
    - `params`: the parameters by name, as NumPyro's `Predictive` takes them.
    - `run`: the `Solution` of the training. Its `value` is minus the objective, estimated with fixed noise,
      and its `x` has the parameters without their constraints.
    """

    params: Parameters
    run: Solution
    _programs: _Programs
    _compute_newton_gain: Callable[[], float] | None = None  # of a further step; it returns 0 for a small gain
    _compute_guide_check: Callable[[], GuideCheck] | None = None
    _compute_probe: Callable[[], _Probe] | None = None
    _probed_params: Parameters | None = None  # A copy of the fit may have other `params`.

    def __getstate__(self) -> dict[str, PyTree]:
        """Return the attributes, with the findings in place of the traced programs that compute them."""
        findings = {}
        for name in ("_guide_check", "_training_warnings", "warnings", "_probe"):
            with contextlib.suppress(InputError):  # The guide of a diverged run cannot be judged.
                findings[name] = getattr(self, name)
        return {name: value for name, value in vars(self).items() if not name.startswith("_compute")} | findings

    def _to_file(self) -> dict[str, PyTree]:
        state = self.__getstate__()
        if self._programs.objective is elbo():
            state["_programs"] = dataclasses.replace(self._programs, objective=None)
        return state

    def _from_file(self) -> VariationalFit:
        programs = self._programs
        vars(self)["_programs"] = dataclasses.replace(programs, objective=programs.objective or elbo())
        return self

    @functools.cached_property
    def _probe(self) -> _Probe | None:
        return None if self._compute_probe is None else self._compute_probe()

    def _check_programs(self, uses_weights: bool) -> None:
        """Raise an `InputError` if the programs draw, or weigh their draws, otherwise than at the end of the fit."""
        with jax.core.eval_context():
            probe = self._probe

            # The automatic guide that was given to `load` may be new, and sets itself up in its first call.
            if getattr(self._programs.guide, "prototype_trace", True) is None:
                programs = dataclasses.replace(self._programs, objective=elbo(), strategies={})
                _initial_parameters(programs, jax.random.key(0))
        params = self._probed_params
        if probe is None or params is None:
            return

        def select(draw: dict[str, Array], log_weight: Array) -> PyTree:
            return (draw, log_weight) if uses_weights else draw

        draw, log_weight = probe
        with jax.enable_x64(log_weight.dtype == np.float64):  # The random numbers depend on the precision.
            check_unchanged(
                "model or guide", lambda: select(*self._programs.trace_probe(params)()), select(draw, log_weight)
            )

    def _algorithm_ids(self) -> tuple[str, ...]:
        if FIXED_DRAWS in self.status.algorithm_ids:
            return (FIXED_DRAWS,)
        has_newton_steps = "newton" in self.status.algorithm_ids
        return ("programmable-vi", "newton") if has_newton_steps else ("programmable-vi",)

    @property
    def x(self) -> Parameters:
        """The parameters."""
        return self.params

    @property
    def status(self) -> Status:
        """How the training ended."""
        return self.run.status

    @property
    def success(self) -> bool:
        """Whether the parameters are at an optimum, and nothing speaks against the guide's means."""
        return not self._training_warnings and (not self.warnings or self._guide_check.has_reliable_means)

    @property
    def pareto_k(self) -> float:
        """The Pareto shape k̂ of the importance weights. Above 0.7 the guide misses a part of the joint posterior.

        It is NaN for other objectives than `elbo` and `iwelbo`, and for minibatches of under a twentieth of the rows.
        """
        return self._guide_check.pareto_k

    @functools.cached_property
    def _guide_check(self) -> GuideCheck:
        return (self._compute_guide_check or self._programs.trace_guide_check(self.params))()

    @functools.cached_property
    def warnings(self) -> tuple[str, ...]:
        """Reasons why the parameters may not be at an optimum, or the guide not near the posterior."""
        # The guide of `iwelbo` is only a proposal, and need not resemble the posterior.
        if self._training_warnings or self._programs.objective is not elbo():
            return self._training_warnings
        return self._guide_check.warnings

    @functools.cached_property
    def _training_warnings(self) -> tuple[str, ...]:
        # `Ending.BUDGET` from a stopping rule is the normal limit on steps. From the solver, it means time has run out.
        was_ended_by_solver = self.status.test == NO_STOPPING_RULE
        is_out_of_time = self.status.ending is Ending.BUDGET and was_ended_by_solver
        if is_out_of_time or self.status.ending in (Ending.DIVERGED, Ending.INTERRUPTED):
            return (f"the training ended early: {self.status}",)

        if FIXED_DRAWS in self.status.algorithm_ids:  # Fresh draws have confirmed the optimum.
            return ()

        # The best test of convergence is how much one more Newton step would lower the loss. Not every objective allows
        # it.
        if self._compute_newton_gain is not None:
            return _describe_newton_gain(self._compute_newton_gain())

        if not self.run.steps:
            return ("no step was taken",)

        # Line 0 of the description is a neutral summary. Line 1, if present, warns that the parameters were still
        # moving.
        still_moving_warnings = describe_last_quarter(self.run)[1:]
        return tuple(still_moving_warnings)

    @property
    def quality(self) -> Quality:
        """The objective compared with its initial value, which is NaN if it was not recorded."""
        initial = -float(self.run.history.get("value", [math.nan])[0])
        return Quality("objective", -float(self.run.value), initial, "at the start", higher_is_better=True)

    def estimate(
        self, samples: int = 1000, *, objective: Program | None = None, data: PyTree = None, key: PRNGKeyArray | int = 1
    ) -> tuple[float, float]:
        """Average `samples` new estimates of the objective. Return their mean and its standard error.

        Another `objective` is estimated by plain sampling, without the strategies. `data` may be other data.

        **Raises:** `InputError` as `fit`; `RunError` if an estimate is not finite.
        """
        check_count("samples", samples, 2)
        self._check_programs(uses_weights=True)
        programs = self._programs_with_data(data)
        if objective is not None:
            programs = dataclasses.replace(programs, objective=objective, strategies={})
            programs.initialize(key)  # this checks the plates for the new objective
        values = np.asarray(self._map_over_keys(programs, programs.estimate, samples, key), np.float64)
        return float(values.mean()), float(values.std(ddof=1) / math.sqrt(samples))

    def sample(
        self, samples: int = 1000, *, particles: int = 1, data: PyTree = None, key: PRNGKeyArray | int = 1
    ) -> dict[str, Array]:
        """Draw `samples` values of each unobserved site of the model, for all rows of the data.

        Each sample is chosen by its importance weight among `particles` draws of the guide. After training with
        `iwelbo`, use at least as many particles as in the training: such a guide is a good proposal, but may itself be
        far from the posterior.

        **Returns:** an array of shape `(samples, …)` for each site, by name.

        **Raises:** `InputError` for programs or data that cannot be used; `RunError` if the model rules out all
        particles of a draw.
        """
        check_count("samples", samples, 1)
        check_count("particles", particles, 1)
        self._check_programs(uses_weights=particles > 1)
        programs = self._programs_with_data(data)

        # Resampling weights each row of a plate separately, which is valid only if the rows are independent.
        if particles > 1:
            _check_rows_are_independent(programs, key)

        def resample_once() -> tuple[dict[str, Array], Array | None]:
            if particles > 1 or data is not None or FIXED_DRAWS not in self.status.algorithm_ids:
                return resample(programs.model, programs.guide, *programs.data, particles=particles)

            # The fit has shown that the model allows this guide's draws. Without the weight, no data are read.
            values, _ = importance(programs.model, programs.guide, *programs.data, particles=1)
            return {name: value[0] for name, value in values.items()}, None

        def draw(params: Parameters, key: Array) -> tuple[dict[str, Array], Array | None]:
            run_program = ProgramRun(key, strategies={}, uses_all_rows=True)
            return run_program(with_params(resample_once, params))

        # `resample` also returns an estimate of the evidence, which is not needed.
        values, _ = self._map_over_keys(programs, draw, samples, key)
        return values

    def _programs_with_data(self, data: PyTree) -> _Programs:
        if data is None:
            return self._programs
        programs = dataclasses.replace(self._programs, data=_as_data(data))
        programs.check_integers(self.params)
        return programs

    def _map_over_keys(
        self, programs: _Programs, function: Callable[[Parameters, Array], PyTree], count: int, key: PRNGKeyArray | int
    ) -> PyTree:
        """Call `function(params, key)` with `count` keys and stack the results, which must be finite."""

        def call_repeatedly(params: Parameters, key: Array) -> PyTree:
            return vmap_in_batches(functools.partial(function, params), jax.random.split(key, int(count)))

        key = as_random_key(key, "a guide")
        results = call_once(programs.trace_user_function(call_repeatedly, self.params, key), self.params, key)
        if not is_finite(results):
            inputs.check_finite("data", programs.data)
            raise RunError("a result is not finite: check that the model allows the data and all that the guide draws")
        return results

    def __repr__(self) -> str:
        """State how the training ended, how the objective changed, and which parameters there are."""
        quality = self.quality
        objective_line = f"objective about {quality.value:.5g}"
        if not math.isnan(quality.baseline):
            objective_line += f", from {quality.baseline:.5g}"
        progress_lines = describe_last_quarter(self.run)
        if self.success:
            progress_lines = progress_lines[:1]  # without the warning that the parameters were still moving
            if not math.isnan(self.pareto_k):
                progress_lines.append(f"Pareto k of the importance weights: {self.pareto_k:.2f}")
        return self.summary(str(self.status), objective_line, *progress_lines, f"parameters: {', '.join(self.params)}")

    __str__ = __repr__


@allows_nonfinite
@accepts_numpyro_arguments
@accepts_run_options
def fit(
    model: Program,
    guide: Program,
    data: PyTree = (),
    *,
    strategies: Mapping[str, Strategy | str] | None = None,
    objective: Program | None = None,
    samples: int | None = None,
    solver: Solver | None = None,
    steps: int = 2000,
    key: PRNGKeyArray | int = 0,
    paper: bool = False,
    **options: Unpack[LoopOptions],
) -> VariationalFit:
    """Fit the parameters of a NumPyro guide and model by maximizing a variational objective.

    `AutoNormal`, `AutoDiagonalNormal` and `AutoMultivariateNormal` are fitted by quasi-Newton steps on fixed draws
    (Giordano, Ingram and Broderick, 2024), of which each round counts as one step. Stochastic steps take over if these
    fail. They also serve other guides and objectives, minibatches, a model with parameters, and any call with
    `strategies`, `samples`, `solver`, `stop`, `record` or `every`.

    **Arguments:**
    - `model`, `guide`: NumPyro programs, whose `numpyro.param` sites are trained. The guide may be one of NumPyro's
      automatic ones, or a `marginal`. A plate with a `subsample_size` gives minibatches.
    - `data`: the argument of both programs, or a tuple of their arguments. These may also follow one by one or by
      name, as in NumPyro: `fit(model, guide, X, y=y)`. A column of pandas becomes an array; a whole table is passed on
      as it is.
    - `strategies`: as for `expectation`, such as `{"z": "enum"}`.
    - `objective`: `elbo()` by default; `iwelbo`, `p_wake`, `q_wake`, or a function `objective(model, guide, *data)`
      made of the building blocks in `fallline.inference.objectives`.
    - `samples`: the number of independent estimates that a step averages. By default 8; and 1 for a model that
      sums over some 20,000 observations or more in each estimate, with the default strategies, objective and solver.
    - `solver`: one for minibatches; by default `optimizer(optax.adam, learning_rate=0.01)`. Where that leaves `elbo`
      or `iwelbo` short of its optimum, as with data in large or small units, Newton steps finish the default's work.
      Where they overflow, as exp(b·x) does on a raw column, it starts again with a narrower guide and shorter steps.
    - `steps`: the step limit; `key`: a JAX PRNG key or an integer seed.
    - `paper`: whether to take only stochastic steps, without fixed draws, Newton steps or a second start.
    - `options`: `stop`, `record`, `every` (50 by default), `callback`, `checkpoint`, `progress`, `seconds`, as for
      `minimize`.

    **Returns:** a `VariationalFit`. Stochastic steps end at their limit, converged or not: check
    `success`, or print it. A run that diverges warns, and holds the last finite parameters.

    **Raises:** `InputError` before the training is compiled: as `expectation`, for sites of guide and model that do not
    match, for data that are not finite and not masked, for programs without parameters, and without NumPyro. Also for a
    plate whose rows are seen to depend on each other, unless all its samples are reparametrized and have no weights.

    **Example:** The posterior of a Gaussian mean with prior N(0, 1), given three observations of 2, is N(1.5, 0.5²).

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpyro
    >>> from numpyro.distributions import Normal
    >>> import fallline as fl
    >>> def model(y):
    ...     mean = numpyro.sample("mean", Normal(0, 1))
    ...     numpyro.sample("y", Normal(mean, 1), obs=y)
    >>> def guide(y):
    ...     numpyro.sample("mean", Normal(numpyro.param("loc", 0.0), jnp.exp(numpyro.param("log_scale", 0.0))))
    >>> params = fl.inference.fit(model, guide, jnp.full(3, 2.0), samples=64).params
    >>> print(f"{params['loc']:.1f} ± {jnp.exp(params['log_scale']):.1f}")
    1.5 ± 0.5
    ```
    """
    if objective is None:
        objective = elbo()
    for name, program in (("model", model), ("guide", guide), ("objective", objective)):
        inputs.refuse_torch_module_as_function(name, program, expected="a NumPyro program")
        if not callable(program):
            raise InputError(name, got=trees.describe_array(program), expected="a NumPyro program")
    if samples is not None:
        check_count("samples", samples, 1)
    check_count("steps", steps, 0)
    check_options(options)
    check_flag("paper", paper)
    adam = optimizer(optax.adam, learning_rate=_LEARNING_RATE)
    if paper and solver is None:
        solver = adam

    programs = _Programs(model, guide, objective, as_strategies(strategies), _as_data(data))
    init_key, record_key, step_key = split_keys(as_random_key(key, "fit"), 3)
    x, constraints = _initial_parameters(programs, init_key)
    programs.check_integers(x, constraints)

    def choose_start(algorithm: str) -> Parameters:
        stored = restart_if_changed(algorithm, options.get("checkpoint"), lambda saved: stored_point_like(saved, x))
        return x if stored is None else stored

    has_defaults = samples is None and solver is None and not strategies and objective is elbo()
    if has_defaults and steps and is_automatic_normal(guide) and allows_fixed_draws(options):
        x = choose_start("variational fit")
        run = fit_on_fixed_draws(programs, x, constraints, steps, step_key)
        if run is not None:
            return _build_result(programs, constraints, run)

    # For large data, one estimate in each step is enough.
    sample_count = int(samples or _DEFAULT_SAMPLES)
    if has_defaults and programs.needs_one_sample(init_key):
        sample_count = 1
        x = choose_start("variational fit to large data")

    def loss(x: Parameters, key: Array) -> Array:
        estimate = functools.partial(programs.estimate, constrain_all(x, constraints))
        return -jnp.mean(jax.vmap(estimate)(jax.random.split(key, sample_count)))

    # Data that are not finite are allowed if the model masks them, so that the loss and its gradient stay finite.
    problem = ExpectedLoss(programs.trace_user_function(loss, x, record_key), record_key, x)
    if not is_finite(programs.data) and not is_finite(problem.minibatch(x, record_key)):
        inputs.check_finite("data", programs.data)

    def train(
        start: Parameters, stochastic_solver: Solver, units: Parameters | None = None
    ) -> tuple[Solution, Callable[[], float] | None]:
        run = minimize_expected_loss(problem, start, stochastic_solver, steps, step_key, warns=False, **options)
        if not _is_evidence_bound(objective):
            return run, None
        may_continue = solver is None and run.status.ending is Ending.STEP_LIMIT
        return _refine_by_newton(problem, run, steps, init_key, units, may_continue=may_continue)

    run, remaining_gain = train(x, adam if solver is None else solver)
    if solver is None and steps and _is_evidence_bound(objective) and _has_overflowed(problem, run, init_key):
        draw = programs.trace_user_function(functools.partial(programs.draw_from_guide, constraints, init_key), x)
        restart = prepare_restart(problem, x, constraints, draw, _LEARNING_RATE, init_key)
        if restart is not None:
            second, second_gain = train(*restart)
            calls = run.calls + second.calls
            first_loss, second_loss = (measure_loss(problem, each.x, init_key) for each in (run, second))
            if run.status.ending is Ending.DIVERGED or second_loss < first_loss:
                run, remaining_gain = second, second_gain
            run = mark_if_stopped(dataclasses.replace(run, calls=calls))
    warn_if_training_diverged(run)
    return _build_result(programs, constraints, run, remaining_gain)


def _build_result(
    programs: _Programs, constraints: Constraints, run: Solution, remaining_gain: Callable[[], float] | None = None
) -> VariationalFit:
    params = constrain_once(run.x, constraints)
    guide_check = probe = None
    with contextlib.suppress(InputError):  # The programs may fail after a divergence, or on all rows at once.
        guide_check = programs.trace_guide_check(params)
        probe = programs.trace_probe(params)
    return VariationalFit(params, run, programs, remaining_gain, guide_check, probe, params)


def _in_present_precision(function: Callable[[], PyTree]) -> Callable[[], PyTree]:
    """Let a function run later in the precision in which its program was traced."""
    uses_x64 = jax.config.read("jax_enable_x64")

    def run() -> PyTree:
        with jax.enable_x64(uses_x64):
            return function()

    return run


def _has_overflowed(problem: ExpectedLoss, run: Solution, key: Array) -> bool:
    """Whether a run has diverged, or has used all its steps and ended where the loss still overflows."""
    ending = run.status.ending
    return ending is Ending.DIVERGED or (ending is Ending.STEP_LIMIT and is_overflowing(problem, run.x, key))


def _initial_parameters(programs: _Programs, key: Array) -> tuple[Parameters, Constraints]:
    """Return the programs' initial parameters, mapped to unconstrained space, and their constraints, both by name.

    Raise `InputError` if there are no parameters, or if any is not finite after that mapping.
    """
    with load_numpyro().handlers.seed(rng_seed=key):
        # An automatic guide sets itself up in its first call, which must not be traced.
        _call_raising_input_error(lambda: set_up_guide(programs.guide, programs.data))
    x, constraints = programs.initialize(key)

    if not jax.tree.leaves(x):
        raise InputError("guide", got="programs without parameters", expected="at least one `numpyro.param`")
    for name, value in x.items():
        if not is_finite(value):
            expected = "finite numbers inside its constraint"
            raise InputError(f"parameter {name!r}", got="an initial point that is not allowed", expected=expected)
    return x, constraints


def _refine_by_newton(
    problem: ExpectedLoss, run: Solution, steps: int, key: Array, units: Parameters | None, *, may_continue: bool
) -> tuple[Solution, Callable[[], float]]:
    """Refine the result of a stochastic training run by Newton's method.

    The gain of a Newton step is the decrease of the expected loss.

    **Arguments:**
    - `steps`: the step budget of the stochastic training. A fixed fraction of it limits the number of Newton steps.
    - `units`: as for `NewtonRefinement`.
    - `may_continue`: whether Newton steps may be taken. If False, the run is returned unchanged.

    Return the updated run, and a function that computes the gain of one more Newton step on demand. That function
    returns 0 for a negligible gain.
    """
    newton = NewtonRefinement(problem, run.x, key, units)
    known_gain = None
    if may_continue:
        # This takes steps while they gain enough, and returns the gain of the first step that it did not take.
        max_steps = steps // _STEPS_PER_NEWTON_STEP
        known_gain = newton.take_newton_steps(max_steps)

        # Record in the run's status if the user has stopped the refinement.
        run = mark_if_stopped(run)
        if run.status.ending is Ending.STEP_LIMIT and known_gain <= newton.gain_tolerance:
            newton.take_final_steps(max_steps - newton.num_steps)
        if newton.num_steps > 0:
            run = dataclasses.replace(
                run,
                x=newton.x,
                measures=_compute_metrics_once(problem, newton.x),
                calls=run.calls + newton.oracle_calls,
            )
            run = name_algorithm(run, *run.status.algorithm_ids, "newton")

    def remaining_gain() -> float:
        """Return the gain of one more Newton step. It is computed here only if it is not known yet."""
        gain = known_gain
        if gain is None:
            _, gain = newton.propose_newton_point()
        return gain if gain > newton.gain_tolerance else 0.0

    return run, remaining_gain


_compute_metrics_once = jit_run_once(ExpectedLoss.measure)


def _is_evidence_bound(objective: Program) -> bool:
    """Say whether an objective is `elbo` or `iwelbo`, whose estimates are in nats and have the followed gradient."""
    return objective is elbo() or getattr(objective, "func", None) is getattr(iwelbo(), "func", iwelbo)


def _refuse_coupled_rows(couplings: _Couplings) -> None:
    for plate, sites in couplings.items():
        for name, trials in sites.items():
            if np.asarray(trials).any():
                description = f"the site {name!r}, which depends on other rows of its plate {plate!r}"
                expected = "independent rows: write it with `to_event`, outside the plate"
                raise InputError("model or guide", got=description, expected=expected)


def _thin_entries(array: Array) -> Array:
    """Return at most `_MAX_CHECKED_ENTRIES` evenly spaced entries of an array, as a vector."""
    return jnp.ravel(array)[:: jnp.size(array) // _MAX_CHECKED_ENTRIES + 1]


def _perturb_deterministically(values: Array) -> Array:
    """Move each entry by a different amount of at most 0.1, without using a key."""
    return values + 0.1 * jnp.cos(jnp.arange(values.size, dtype=values.dtype)).reshape(values.shape)


def _describe_newton_gain(gain: float) -> tuple[str, ...]:
    """Return a warning if one more Newton step would improve the objective by `gain`, or else an empty tuple.

    A negligible gain is passed as 0. An infinite gain means that the derivatives are not finite.
    """
    if gain == math.inf:
        return ("not at an optimum: the derivatives are not finite there; center and scale the data",)
    if gain > 0:
        advice = "use the default solver, or center and scale the data"
        return (f"not at an optimum: one more step gains {gain:.3g}; {advice}",)
    return ()


def _check_rows_are_independent(programs: _Programs, key: PRNGKeyArray | int) -> None:
    """Raise an `InputError` if the rows of a plate depend on each other in the model or in the guide.

    The importance-weighted objective `iwelbo` needs independent rows, so its initialization performs this check.
    """
    importance_weighted = dataclasses.replace(programs, objective=iwelbo(), strategies={})
    importance_weighted.initialize(key, uses_all_rows=True)


def _as_data(data: PyTree) -> tuple:
    """Convert the user's data to a tuple of arguments with JAX's arrays, which a random minibatch can index."""

    def unwrap_column(leaf: PyTree) -> PyTree:
        if type(leaf).__name__ == "DataFrame":
            return copy.deepcopy(leaf)
        return leaf.to_numpy() if type(leaf).__name__ == "Series" else leaf

    def to_device(leaf: PyTree) -> PyTree:
        is_numeric_array = isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biuf"
        if not is_numeric_array:
            return leaf
        host_array = leaf.copy()
        device_array = jax.device_put(host_array)
        remember_integers(device_array, host_array)
        return device_array

    data = jax.tree.map(unwrap_column, data)
    arguments = data if type(data) is tuple else (data,)  # a named tuple is one argument
    return jax.tree.map(to_device, tuple(map(inputs.as_arrays, arguments)))


def _call_raising_input_error(run: Callable[[], PyTree]) -> PyTree:
    """Call a function that runs the user's programs, and turn an error in them into an `InputError`."""
    try:
        return run()
    except FalllineError:
        raise
    except Exception as error:
        failure = f"a program that fails with {summarize_error(error)}"
        raise InputError(
            "model, guide or objective", got=failure, expected="programs that JAX can trace with these data"
        ) from error
