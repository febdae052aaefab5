"""The steps of `train` for a method that runs in JAX. `_modules/` has those for a method on PyTorch's tensors."""

from __future__ import annotations

import dataclasses
import functools
import operator
from collections.abc import Callable
from typing import NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float, PyTree

from ...core.algorithms.solver import Solver, numbers_as_arrays
from ...core.arrays import trees
from ...core.arrays._keys import fold_into_key
from ...core.compilation.compiling import jit_run_once
from ...core.errors import call_or_raise_input_error
from ...core.objectives._narrowed_integers import check_integers
from ...core.objectives.model_state import Statistics
from ...core.objectives.problem import Problem
from ...core.results.solution import Solution
from ...core.results.status import Ending, Status
from ...core.running import loop
from ...core.running._job import using_point_transform
from ...core.running._metric_log import MetricLog
from ...core.running.options import LoopOptions
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...distributed._lasso.node_problems import LinearLoss
from ...distributed.diff2 import Diff2, explain_unfinished_descent
from ...distributed.network_lasso import NetworkLasso
from ...distributed.protocol.federation import Federation
from ...distributed.protocol.method import Answer, Method
from ...distributed.serverless.replicas import ReplicaState
from .._modules.rounds import DEFAULT_RECORD_INTERVAL
from ..clients import Clients, SealedClients, count_examples, take_rows
from ..conditioning import ConditionedSetup, Sample, condition_problem, draw_row_sample, is_small_model
from ..trained import Trained, mean_ignoring_nan
from .assessment import Gain, compute_training_loss, explain_held_out_failure, find_failure_reasons, find_overfitting
from .client_data import ClientData
from .constant_fit import MAX_FITTED_ROWS
from .extrapolation import compute_trial_losses, explain_unfinished_fit
from .idle_rows import TrialModel
from .jax_constant import ConstantModel, find_constant_models
from .private_gain import explain_private_gain
from .restarts import read_step_size, refuse_other_privacy_plan, start_in_jax
from .result import Evaluation, find_data_warnings, mark_diverged, report_excluded_clients
from .shuffling import MIN_SHUFFLED_ROWS, run_shuffle_test
from .user_model import UserModel
from .variables import Variables

_SCALING_ADVICE = "standardize the columns, or leave the step size and other lengths to a method that measures them"


class _Plan(NamedTuple):
    """What the loop runs: a `solver` on a `problem` from a `start`.

    `conditioning` has the change of variables and the step size that were measured on the `sample`.
    """

    problem: Problem
    start: PyTree
    solver: Solver
    conditioning: ConditionedSetup
    sample: Sample


class _Models(NamedTuple):
    """The `common` model and the clients' stacked `personal` ones, each with its running statistics, or None."""

    common: PyTree
    common_statistics: Statistics | None
    personal: PyTree
    personal_statistics: Statistics | None


def train_in_jax(
    user_model: UserModel,
    data: ClientData,
    method: Solver,
    key: Array,
    *,
    rounds: int,
    is_evaluated: bool,
    has_local_statistics: bool,
    caveats: tuple[str, ...],
    metrics: MetricLog | None,
    options: LoopOptions,
) -> Trained:
    """Adapt the method to the data, run its rounds in JAX, test the result, and return it in the user's form.

    Losses are computed only if `is_evaluated`. With `has_local_statistics` each client keeps its own running
    statistics, such as those of batch normalization. `caveats` are remarks on the limits of the method's privacy.
    """
    problem, buffer_warnings = _pose_problem(user_model, data, method, is_evaluated=is_evaluated)
    start = start_in_jax(problem, user_model.x, method, options.get("checkpoint"))
    plan = _plan_run(problem, start, method, rounds, options)
    run = _run_rounds(plan, problem, user_model, data, key, rounds=rounds, metrics=metrics, options=options)

    answer_in_solver_variables, status = _finish_run(plan, run, key, trees.real_dtype(user_model.x))
    constants = _find_constants(plan, run, answer_in_solver_variables, user_model) if is_evaluated else []

    # The steps may have run in other variables, such as weights for standardized inputs. Map the models back.
    to_model_variables = plan.conditioning.variables
    answer = _to_model_variables(answer_in_solver_variables, to_model_variables)
    models = _add_statistics(problem, user_model, answer, is_local=has_local_statistics)

    evaluation = Evaluation.unknown(len(data.training))
    if is_evaluated:
        evaluation = _test_models(user_model, data, models, constants, to_model_variables)
    test_sizes = [count_examples(rows) for rows in data.testing]
    held_out = Gain.on_held_out_rows(evaluation.final_losses, evaluation.constant_losses, test_sizes)
    failure_reasons = _find_failure_reasons(
        plan, data, answer_in_solver_variables, status, constants, held_out, is_evaluated=is_evaluated
    )

    if is_evaluated and not constants and not failure_reasons:
        initial_x = to_model_variables(plan.conditioning.start)
        failure_reasons = _test_without_constant(problem, user_model, data, initial_x, models)
    if isinstance(plan.solver, Diff2) and not is_evaluated and not failure_reasons:
        failure_reasons = explain_private_gain(plan.solver, problem, models.common, data.testing, key)

    data_warnings = ()
    if is_evaluated:
        advice = None if _handles_units(method, to_model_variables) else _SCALING_ADVICE
        data_warnings = find_data_warnings(
            data.original, trees.real_dtype(user_model.x), advice, failure_reasons, status
        )
        if models.personal is not None and data.has_test_rows:
            failure_reasons += find_overfitting(evaluation.final_losses, evaluation.initial_losses)
        if data.has_test_rows and not failure_reasons:
            no_gain = explain_held_out_failure(mean_ignoring_nan(evaluation.final_losses), evaluation.baseline)

            # A small model has shown its gain already, and a few held-out rows can hide it.
            if no_gain and not is_small_model(plan.conditioning.problem, plan.conditioning.start, plan.sample):
                failure_reasons = no_gain
    loader_warnings = run.warnings if data.loaders else ()

    has_server = isinstance(method, Federation)
    missed = np.asarray(answer.state.missed_requests) if has_server else np.zeros(len(data.training), int)
    missed_by_excluded_client = report_excluded_clients(missed, data.is_finite, data.weights)

    common_model = user_model.export(models.common, models.common_statistics)

    # Count the oracle calls that the method has made after its last round.
    finishing_calls = jax.tree.map(np.subtract, answer.state.calls, run.state.calls)
    return Trained(
        x=_export_result_model(user_model, models, common_model),
        common=common_model,
        is_personal=models.personal is not None,
        losses=evaluation.final_losses,
        losses_before=evaluation.initial_losses,
        # This flag says that the losses are on held-out rows, and not on training rows.
        is_tested=data.has_test_rows,
        left_out=missed_by_excluded_client,
        status=status,
        history=_complete_history(run, metrics),
        calls=plan.conditioning.calls + run.calls + finishing_calls,
        state=answer.state,
        # The summary has three kinds of sentences: neutral remarks, reasons for a failure, and warnings.
        remarks=(*answer.remarks, *caveats, *plan.conditioning.remarks, *data.remarks),
        shortfalls=failure_reasons,
        doubts=(*answer.warnings, *data_warnings, *buffer_warnings, *loader_warnings),
        baseline=evaluation.baseline,
        variables=to_model_variables,
        is_evaluated=is_evaluated,
        # This function returns the model of a given client.
        own_model=_make_client_exporter(user_model, models),
    )


def _export_result_model(user_model: UserModel, models: _Models, common: PyTree) -> PyTree:
    """Return the clients' stacked personal models in the user's form, or the `common` model if there is no such stack.

    PyTorch modules cannot be stacked, so for them the result is always the common model.
    """
    if models.personal is None or user_model.is_torch:
        return common
    return user_model.export(models.personal, models.personal_statistics)


def _make_client_exporter(user_model: UserModel, models: _Models) -> Callable[[int], PyTree] | None:
    """Return a function that builds the model of a given client, or None if the result does not need one.

    The function is needed if each client has its own running statistics, or its own PyTorch module.
    """
    has_personal_modules = models.personal is not None and user_model.is_torch
    if models.personal_statistics or has_personal_modules:
        return functools.partial(_export_client_model, user_model, models)
    return None


# ---- before the rounds


def _pose_problem(
    user_model: UserModel, data: ClientData, method: Solver, *, is_evaluated: bool
) -> tuple[Clients, tuple[str, ...]]:
    """Build the training problem, and check that the loss fits the data. Also return warnings on a module's buffers."""
    rows = data.finite_training_rows()
    problem_class = cast(type[Clients], Clients if is_evaluated else SealedClients)
    problem = problem_class(user_model.loss, rows, data.batch_size, data.weights * data.is_finite)
    problem = cast(Clients, problem.of_arrays(user_model.x, user_model.rebuild))

    call_or_raise_input_error("loss", problem.label, lambda: jax.eval_shape(problem.losses, user_model.x, rows[0]))
    check_integers(problem, user_model.x, is_private=method.is_private, argument="loss")
    if is_evaluated and data.has_test_rows:
        test_problem = _pose_test_problem(user_model, list(filter(count_examples, data.testing)), data.batch_size)
        check_integers(test_problem, user_model.x, is_private=method.is_private, argument="loss")
    if isinstance(user_model.loss, LinearLoss):
        user_model.loss.check_classes(problem.rows)
    first_finite_client = int(np.argmax(data.is_finite))
    return problem, user_model.check_buffers(rows[first_finite_client], is_private=method.is_private)


def _plan_run(problem: Clients, x: PyTree, method: Solver, rounds: int, options: LoopOptions) -> _Plan:
    """Adapt the method to the data before the first round.

    A sample of the rows determines a change of variables and a step size, unless the user has fixed these. A run that
    resumes from a checkpoint keeps the choices with which it began.

    Return the problem, the start and the solver for the loop, together with the choices and the sample.
    """
    sample = draw_row_sample(problem, trees.real_dtype(x))

    checkpoint_step_size = read_step_size(options.get("checkpoint"))
    conditioning = condition_problem(problem, x, method, sample, stored_step_size=checkpoint_step_size)

    conditioned_solver = conditioning.method
    if not isinstance(conditioned_solver, Method):
        return _Plan(conditioning.problem, conditioning.start, conditioned_solver, conditioning, sample)
    adapted_solver = conditioned_solver.for_model(x)
    refuse_other_privacy_plan(adapted_solver, options.get("checkpoint"))
    prepared_problem, start, prepared_solver = adapted_solver.prepare_run(
        conditioning.problem, conditioning.start, rounds
    )

    # A differentially private method must not look at the data. It can choose a step size from public figures, such as
    # the numbers of rows.
    public_step_size = prepared_solver.public_step_size(conditioning.problem, start)
    if public_step_size is None:
        return _Plan(prepared_problem, start, prepared_solver, conditioning, sample)

    step_size = checkpoint_step_size or public_step_size
    remark = f"the step size is {step_size:.3g}, from public figures"
    conditioning_with_remark = conditioning._replace(remarks=(*conditioning.remarks, remark))
    return _Plan(prepared_problem, start, prepared_solver.with_step_size(step_size), conditioning_with_remark, sample)


# ---- the rounds


def _run_rounds(
    plan: _Plan,
    problem: Clients,
    user_model: UserModel,
    data: ClientData,
    key: Array,
    *,
    rounds: int,
    metrics: MetricLog | None,
    options: LoopOptions,
) -> Solution:
    """Run the planned solver for the given number of rounds, and return the loop's solution.

    The solver may work in preconditioned variables, such as weights for standardized inputs. The solution stays in
    these variables, but callbacks and metrics get the model in the user's form. The user's original `problem` serves
    only to estimate that model's running statistics, such as those of batch normalization.
    """
    solver = plan.solver
    to_model_variables: Callable[[PyTree], PyTree]
    if isinstance(solver, NetworkLasso):
        # This solver scales the features itself. It has a model for each client, so no common statistics are estimated.
        to_model_variables = solver.to_original_units
        has_statistics = False
    else:
        to_model_variables = plan.conditioning.variables
        has_statistics = user_model.statistics is not None

    def export(point: PyTree) -> PyTree:
        return user_model.export(point, problem.statistics(point) if has_statistics else None)

    loop_problem = plan.problem
    if data.loaders:  # The loop gets a stream instead, which reads new batches for each round.
        loop_problem = data.loaders.make_stream_problem(plan.conditioning.problem)

    with using_point_transform(to_model_variables, export, metrics):
        return loop.run(
            loop_problem,
            plan.start,
            solver,
            steps=rounds,
            key=key,
            default_every=DEFAULT_RECORD_INTERVAL,
            measures_result=False,  # The loop need not compute its final metrics on all data.
            **options,
        )


def _finish_run(plan: _Plan, run: Solution, key: Array, dtype: np.dtype) -> tuple[Answer, Status]:
    """Let the method turn its last state into models. The status becomes a poor fit if it finds them wanting."""
    if not isinstance(plan.solver, Method):
        return Answer(run.state.x, None, run.state), run.status
    method = numbers_as_arrays(plan.solver, dtype)
    answer = method.answer(plan.problem, run.state, fold_into_key(key, int(run.steps) + 1))
    if answer.failure:
        return answer, dataclasses.replace(run.status, code=np.int32(Ending.POOR_FIT), cause=answer.failure)
    return answer, run.status


# ---- after the rounds


def _complete_history(run: Solution, metrics: MetricLog | None) -> dict[str, np.ndarray]:
    """Add the last round to the loop's records, if it lies between two of them, and add the user's metrics."""

    def read_final_value(name: str) -> ArrayLike:
        if name == "step":
            return run.steps
        return run.measures[name] if name in run.measures else operator.attrgetter(name)(run.state)

    history = run.history
    if history["step"][-1] < run.steps and run.status.ending is not Ending.DIVERGED:
        history = {
            name: np.append(column, np.asarray(read_final_value(name), column.dtype))
            for name, column in history.items()
        }
    return history | (metrics.columns(history["step"]) if metrics else {})


def _find_constants(plan: _Plan, run: Solution, answer: Answer, user_model: UserModel) -> list[ConstantModel]:
    """Find the best constant predictions, at a cost that is small beside that of the run."""
    problem = plan.conditioning.problem
    batches = int(getattr(run.calls, "local_gradient", 0)) + int(run.calls.minibatch) * problem.workers.count
    training_rows = batches * (problem.batch_size or problem.size)
    return find_constant_models(plan.conditioning, plan.sample, answer.common, user_model.statistics, training_rows)


def _find_failure_reasons(
    plan: _Plan,
    data: ClientData,
    answer: Answer,
    status: Status,
    constants: list[ConstantModel],
    held_out: Gain | None,
    *,
    is_evaluated: bool,
) -> tuple[str, ...]:
    """Say why the trained models cannot be used. Return nothing if they can."""
    if isinstance(plan.solver, NetworkLasso) and not status.converged:  # It has its own test, of its own objective.
        return (f"the network lasso did not converge: {status}",)
    if not is_evaluated:
        return explain_unfinished_descent(plan.solver, plan.conditioning.problem, answer.state)
    is_personal = answer.personal is not None
    models = answer.personal if is_personal else answer.common
    return find_failure_reasons(
        plan.conditioning,
        models,
        plan.sample,
        is_personal=is_personal,
        constant=constants[0] if constants else None,
        held_out=held_out,
        loader_sizes=data.loaders.sizes if data.loaders else None,
    )


def _handles_units(method: Solver, variables: Variables) -> bool:
    """Whether the training has dealt with the units of the columns, or would have if that had been needed."""
    measures_variables = getattr(method, "tunable", "") == "variables"
    return variables.changes_variables or measures_variables or isinstance(method, NetworkLasso)


def _to_model_variables(answer: Answer, variables: Variables) -> Answer:
    """Map the models of an answer from the variables of the steps back to the model's own."""
    if not variables.changes_variables:
        return answer
    state = answer.state
    personal = None if answer.personal is None else jax.vmap(variables)(answer.personal)
    if isinstance(state, ReplicaState):
        state = dataclasses.replace(state, replicas=jax.vmap(lambda z: trees.flatten(variables(z)))(state.models))
    state = dataclasses.replace(state, x=variables(state.x))
    return answer._replace(common=variables(answer.common), personal=personal, state=state)


def _add_statistics(problem: Clients, user_model: UserModel, answer: Answer, *, is_local: bool) -> _Models:
    """Estimate the running statistics of the common model, and those of each client if it has its own."""
    if user_model.statistics is None:
        return _Models(answer.common, None, answer.personal, None)
    personal_statistics = None
    if is_local or answer.personal is not None:
        personal_statistics = _estimate_local_statistics(problem, answer.common, answer.personal)
    return _Models(answer.common, problem.statistics(answer.common), answer.personal, personal_statistics)


@jit_run_once
def _estimate_local_statistics(problem: Clients, common: PyTree, personal: PyTree) -> Statistics:
    """Estimate each client's running statistics, for its personal model or else for the common one."""

    def estimate(client: PyTree) -> Statistics:
        model, data = client
        return problem.local_statistics(common if personal is None else model, data)

    return jax.lax.map(estimate, (personal, problem.data))


def _export_client_model(user_model: UserModel, models: _Models, client: int) -> PyTree:
    """Return the model that one client uses, in the user's form."""
    x = models.common if models.personal is None else take_rows(models.personal, client)
    return user_model.export(x, take_rows(models.personal_statistics, client))


def _test_models(
    user_model: UserModel, data: ClientData, models: _Models, constants: list[ConstantModel], variables: Variables
) -> Evaluation:
    """Compute each client's loss for the initial model, the trained model and the best of the `constants`.

    The losses are those of the held-out rows, or of the training rows if no rows were held out. The losses of a client
    are NaN if the client has no such rows, or if its data are not finite.
    """
    rows = data.testing if data.has_test_rows else data.training
    evaluation = Evaluation.unknown(len(rows))
    tested_clients, tested_models = _select_tested_clients(data, models)
    if len(tested_clients) == 0:
        return evaluation

    problem = _pose_test_problem(user_model, [rows[client] for client in tested_clients], data.batch_size)

    # NaN stands for a client without a loss. So `mark_diverged` reports a loss that has become NaN as infinite.
    initial_model = user_model.x, user_model.statistics
    initial_losses, final_losses = np.asarray(_compute_losses(problem, initial_model, tested_models))
    evaluation.initial_losses[tested_clients] = initial_losses
    evaluation.final_losses[tested_clients] = mark_diverged(final_losses, initial_losses)

    def test(constant: ConstantModel) -> np.ndarray:
        constant_x = Variables(variables.standardization)(constant.z)
        return _compute_final_losses(constant.pose(problem), _Models(constant_x, constant.statistics, None, None))

    evaluation.constant_losses[tested_clients] = min(map(test, constants), key=np.mean, default=np.nan)
    return evaluation


def _select_tested_clients(data: ClientData, models: _Models) -> tuple[np.ndarray, _Models]:
    """Return the clients that have finite rows for a test, and the models without those of the other clients."""
    has_rows = [count_examples(rows) > 0 for rows in (data.testing if data.has_test_rows else data.training)]
    clients = np.flatnonzero(data.is_finite & has_rows)
    personal, statistics = take_rows(jax.device_get((models.personal, models.personal_statistics)), clients)
    return clients, models._replace(personal=personal, personal_statistics=statistics)


def _test_without_constant(
    problem: Clients, user_model: UserModel, data: ClientData, start: PyTree, all_models: _Models
) -> tuple[str, ...]:
    """Test the models by shuffling, and by extrapolating their runs from the `start`."""
    clients, models = _select_tested_clients(data, all_models)
    tables = [(data.testing if data.has_test_rows else data.training)[client] for client in clients]
    stride = max(sum(map(count_examples, tables)) // max(MAX_FITTED_ROWS, MIN_SHUFFLED_ROWS * len(clients)), 1)

    def compute_loss(models: _Models, batches: list[PyTree]) -> float:
        return float(np.mean(_compute_final_losses(_pose_test_problem(user_model, batches, None), models)))

    test = run_shuffle_test(
        [take_rows(table, slice(None, None, stride)) for table in tables],
        None if models.personal is None else list(clients),
        models.common,
        functools.partial(compute_loss, models),
        lambda x, row: compute_loss(_Models(x, user_model.statistics, None, None), [row]),
    )
    shapes = [array.shape for array in jax.tree.leaves(models.common)]
    sizes = data.loaders.sizes if data.loaders else list(map(count_examples, data.training))
    copies = 1 if models.personal is None else len(clients)
    rows = sum(sizes) if all(sizes) else 0
    failures = test.explain_failure(shapes, copies, rows, is_held_out=data.has_test_rows)
    if failures:
        return failures

    is_personal = all_models.personal is not None
    trained = all_models.personal if is_personal else all_models.common

    def compute_trial_loss(trial: TrialModel) -> float:
        return compute_training_loss(problem, trial(start, trained), is_personal=is_personal)

    return explain_unfinished_fit(compute_trial_losses(compute_trial_loss, test, shapes), test)


def _pose_test_problem(user_model: UserModel, client_rows: list[PyTree], batch_size: int | None) -> Clients:
    """Build the problem on the given rows of each client, as a function of the model's parameter arrays."""
    problem_of_whole_model = Clients(user_model.loss, client_rows, batch_size)
    return cast(Clients, problem_of_whole_model.of_arrays(user_model.x, user_model.rebuild))


def _compute_final_losses(problem: Clients, models: _Models) -> np.ndarray:
    """Compute each client's loss at its trained model. A loss that is NaN is reported as infinite."""
    no_initial_model = None
    _, losses = np.asarray(_compute_losses(problem, no_initial_model, models))
    return np.where(np.isnan(losses), np.inf, losses)


@jit_run_once
@optimized_for_cpu
def _compute_losses(
    problem: Clients, start: tuple[PyTree, Statistics | None] | None, models: _Models
) -> Float[Array, "2 clients"]:
    """Compute each client's loss before and after the training, and return them as two rows.

    `start` is the pair of the initial parameters and running statistics. If `start` is None, the first row is 0.
    """
    if start is None:
        initial_losses = jnp.zeros(problem.workers.count)
    else:
        initial_x, initial_statistics = start

        # `in_mode` fixes the running statistics of the problem, and `values` gives the loss of each client.
        initial_losses = cast(Clients, problem.in_mode(statistics=initial_statistics)).values(initial_x)

    if models.personal is not None:
        final_losses = problem.personal_values(models.personal, models.personal_statistics)
    elif models.personal_statistics is not None:
        data_and_statistics_by_client = problem.data, models.personal_statistics
        final_losses = jax.lax.map(
            lambda data_and_statistics: problem.local_value(models.common, *data_and_statistics),
            data_and_statistics_by_client,
        )
    else:
        final_losses = cast(Clients, problem.in_mode(statistics=models.common_statistics)).values(models.common)
    return jnp.stack([initial_losses, final_losses])
