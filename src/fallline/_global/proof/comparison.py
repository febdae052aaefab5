"""Compare a graph with JAX at sampled points, equation by equation.

JAX gets the graph's values of an equation's operands, and must return the graph's values of its results. So rounding
errors do not add up, and a wrong rule shows even where its effect on the objective is tiny at these points.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ...core.errors import summarize_error
from ...core.tracing._expression_graph import ExpressionGraph, Untranslatable
from ...core.tracing._nodes import Constant, NodeArray
from ...core.tracing._scalar_program import TranslatedEquation, Translation
from .enclose import enclose_steps
from .intervals import Interval
from .schedule import Schedule
from .taylor import EVERYWHERE, NOWHERE, TaylorModel

__all__ = ["compare_with_jax"]

_NUM_TEST_POINTS = 4  # a wrong rule is wrong almost everywhere; several points make up for those outside a domain
_RELATIVE_TOLERANCE = 1e-7  # some of XLA's elementary functions keep only half of the digits
_TOLERANCE_IN_RADII = 16  # of the enclosures, as JAX's rounding error where terms cancel
_MAX_MAGNITUDE = 1e150  # and its reciprocal; beyond, a product may overflow or underflow
_FLOAT32_ERROR_RATIO = 2.0**29  # of the rounding errors of float32 and float64
_MAX_FLOAT32_MAGNITUDE = 1e30  # as `_MAX_MAGNITUDE`, for the results of a body in float32
_MAX_INTEGER_RADIUS = 0.25  # an integer that its enclosure leaves undecided has a radius of ½ or more

_UNDERFLOW_TOLERANCE = 1 / _MAX_MAGNITUDE  # a smaller difference may come from underflow
_FLOAT32_UNDERFLOW_TOLERANCE = 1 / _MAX_FLOAT32_MAGNITUDE

# A node without a known value has the center NaN, and one of these radii.
_UNDEFINED_RADIUS = 0  # the node surely has no value, as log(−1)
_UNKNOWN_RADIUS = np.inf  # the node may have a value, but the interval arithmetic cannot tell it


def compare_with_jax(translation: Translation, box: Interval) -> None:
    """Check the translation of a JAX program into an expression graph, at a few random points of a box.

    The graph is evaluated first. Then each equation (JAX operation) is tested alone: JAX gets the operands that the
    graph has computed, and must return the graph's result. Raise `Untranslatable` if it does not.
    """
    fractions = np.random.default_rng(0).random((_NUM_TEST_POINTS, len(box.lower)))
    points = (1 - fractions) * box.lower + fractions * box.upper

    node_ids: set[int] = set()
    for equation in translation.equations:
        for array in (*equation.operands, *equation.results):
            if isinstance(array, NodeArray):
                node_ids.update(array.ids.flat)

    with np.errstate(all="ignore"):
        # The graph is evaluated in interval arithmetic, so each node's value is known as center ± radius.
        centers, radii = _evaluate_nodes(translation.graph, sorted(node_ids), points)
        for equation in translation.equations:
            _check_equation(equation, centers, radii)


def _check_equation(equation: TranslatedEquation, centers: np.ndarray, radii: np.ndarray) -> None:
    """Raise `Untranslatable` unless JAX agrees with the graph on one equation (JAX operation) at the test points.

    The graph's values are `centers` ± `radii`, with a row for each node and a column for each point.
    """
    try:
        agreements = [
            _agrees_at_point(equation, centers[:, point], radii[:, point]) for point in range(_NUM_TEST_POINTS)
        ]
    except Exception as error:
        raise Untranslatable(f"`{equation.name}` cannot be compared with JAX ({summarize_error(error)})") from error

    # An agreement is None at a point where the comparison is impossible.
    agrees_somewhere = True in agreements
    differs_somewhere = False in agreements

    # Inside the body of a loop or branch, rounding may take the other side of a jump at some of the points.
    is_excused = equation.has_body and agrees_somewhere
    if differs_somewhere and not is_excused:
        raise Untranslatable(f"the interval rule of `{equation.name}` differs from JAX at a sampled point")


def _evaluate_nodes(graph: ExpressionGraph, nodes: Sequence[int], points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Evaluate these `nodes` of a graph at the rows of `points`, in interval arithmetic.

    Return centers and radii of the shape (all nodes of the graph, points), with zeros for the nodes not asked for.
    """
    # The schedule splits the work into steps. A step is one array operation, whose result has a row for each of its
    # nodes. Evaluating the steps on boxes that are single points gives an enclosure of each result.
    schedule = Schedule(graph, nodes)
    boxes_without_width = Interval(points, points)
    step_models = enclose_steps(schedule.steps, boxes_without_width)

    centers = np.zeros((len(graph.nodes), len(points)))
    radii = np.zeros_like(centers)
    requested_ids = np.array(nodes, int)

    # Handle the requested nodes step by step. `group.positions` says which of them a step computes. `group.operand`
    # says which step that is, and in which rows of its result they are.
    for group in schedule.group_rows(nodes):
        step_index, rows_in_step = group.operand.step_index, group.operand.rows
        step_centers, step_radii = _to_center_and_radius(step_models[step_index])
        step_shape = schedule.steps[step_index].num_nodes, len(points)
        ids = requested_ids[group.positions]

        centers[ids] = np.broadcast_to(step_centers, step_shape)[rows_in_step]
        radii[ids] = np.broadcast_to(step_radii, step_shape)[rows_in_step]
    return centers, radii


def _to_center_and_radius(model: TaylorModel) -> tuple[np.ndarray, np.ndarray]:
    """Return the range of a Taylor model as center ± radius. The center is NaN if the value is undefined or unknown."""
    center, radius = model.range.midpoint_and_radius()
    is_known = (model.defined == EVERYWHERE) & (model.range.magnitude < _MAX_MAGNITUDE)
    special_radius = np.where(model.defined == NOWHERE, _UNDEFINED_RADIUS, _UNKNOWN_RADIUS)
    return np.where(is_known, center, np.nan), np.where(is_known, radius, special_radius)


def _agrees_at_point(equation: TranslatedEquation, centers: np.ndarray, radii: np.ndarray) -> bool | None:
    """Return whether JAX reproduces the graph's results of one equation (JAX operation) at one point.

    `centers` ± `radii` are the values of all nodes of the graph at that point. JAX is given the graph's values of the
    operands. The answer is None if an operand has an infinite radius, or is an integer whose value is in doubt.
    """
    operands_and_error = _read_operands(equation, centers, radii)
    if operands_and_error is None:
        return None
    operands, operand_error = operands_and_error
    float_operands = [operand for operand in operands if isinstance(operand, np.ndarray) and operand.dtype.kind == "f"]
    has_nan_operand = any(np.isnan(operand).any() for operand in float_operands)

    for result, jax_result in zip(equation.results, equation.evaluate(operands), strict=True):
        if not isinstance(result, NodeArray):  # a constant
            continue
        node_ids = result.ids.astype(int)
        graph_centers, graph_radii = centers[node_ids], radii[node_ids]
        jax_values = np.asarray(jax_result).astype(np.float64)
        if jax_values.shape != node_ids.shape:
            return False

        tolerance = _absolute_tolerance(equation, error=graph_radii + operand_error)
        differs = np.abs(jax_values - graph_centers) > tolerance + _RELATIVE_TOLERANCE * np.abs(jax_values)

        # A NaN center with `_UNDEFINED_RADIUS` marks a result that the graph finds undefined, such as log(−1). A finite
        # result from JAX is then a mismatch, unless an operand was NaN already.
        if not has_nan_operand:
            differs |= np.isnan(graph_centers) & (graph_radii == _UNDEFINED_RADIUS)
        if np.any(np.isfinite(jax_values) & differs):
            return False
    return True


def _absolute_tolerance(equation: TranslatedEquation, error: np.ndarray) -> np.ndarray:
    """Return by how much JAX's result of an equation may differ from the graph's, which has this rounding `error`."""
    tolerance = _TOLERANCE_IN_RADII * error

    # A single operation is evaluated in float64. The body of a loop or a branch keeps its own precision.
    computes_in_float32 = equation.has_body and np.float32 in equation.dtypes
    if computes_in_float32:
        return _FLOAT32_ERROR_RATIO * tolerance + _FLOAT32_UNDERFLOW_TOLERANCE
    return tolerance + _UNDERFLOW_TOLERANCE


def _read_operands(
    equation: TranslatedEquation, centers: np.ndarray, radii: np.ndarray
) -> tuple[list[Constant], float] | None:
    """Look up the operands of an equation (JAX operation) among the values `centers` ± `radii` of the graph's nodes.

    Return the operands as arrays, with an estimate of the error that they pass on to the result. Return None if an
    operand is too uncertain to be used.
    """
    operands: list[Constant] = []
    max_radius = 0.0
    for operand, dtype in zip(equation.operands, equation.dtypes, strict=True):
        if not isinstance(operand, NodeArray):
            operands.append(operand)
            continue
        node_ids = operand.ids.astype(int)
        radius = float(radii[node_ids].max(initial=0))
        is_float = dtype.kind == "f"

        # A float only needs a finite radius. An integer needs a small radius, so that rounding gives the right value.
        is_too_uncertain = radius == np.inf if is_float else radius >= _MAX_INTEGER_RADIUS
        if is_too_uncertain:
            return None
        max_radius = max(max_radius, radius)
        operands.append(np.asarray(centers[node_ids] if is_float else np.rint(centers[node_ids])))

    if equation.name != "dot_general":
        return operands, max_radius

    # In a matrix product, each error is multiplied by entries of the other factor.
    total_magnitude = sum(float(np.nansum(np.abs(np.asarray(operand, float)))) for operand in operands)
    return operands, max_radius * total_magnitude
