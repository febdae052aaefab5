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
from .taylor import EVERYWHERE, NOWHERE

__all__ = ["compare_with_jax"]

_NUM_TEST_POINTS = 4  # a wrong rule is wrong almost everywhere; several points make up for those outside a domain
_RELATIVE_TOLERANCE = 1e-7  # some of XLA's elementary functions keep only half of the digits
_TOLERANCE_IN_RADII = 16  # of the enclosures, as JAX's rounding error where terms cancel
_MAX_MAGNITUDE = 1e150  # and its reciprocal; beyond, a product may overflow or underflow
_FLOAT32_ERROR_RATIO = 2.0**29  # of the rounding errors of float32 and float64
_MAX_FLOAT32_MAGNITUDE = 1e30  # as `_MAX_MAGNITUDE`, for the results of a body in float32
_MAX_INTEGER_RADIUS = 0.25  # an integer that its enclosure leaves undecided has a radius of ½ or more


def compare_with_jax(translation: Translation, box: Interval) -> None:
    """Check the translation of a JAX program into an expression graph, at a few random points of a box.

    Each of its equations (JAX operations) is evaluated by JAX on the graph's values of the operands. Raise
    `Untranslatable` if a result differs from the graph's.
    """
    fractions = np.random.default_rng(0).random((_NUM_TEST_POINTS, len(box.lower)))
    points = (1 - fractions) * box.lower + fractions * box.upper

    # Collect the graph's nodes that any equation reads or writes. Other operands are constants.
    nodes: set[int] = set()
    for equation in translation.equations:
        for value in (*equation.operands, *equation.results):
            if isinstance(value, NodeArray):
                nodes.update(value.ids.flat)

    with np.errstate(all="ignore"):
        centers, radii = _evaluate_nodes(translation.graph, sorted(nodes), points)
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

    Return centers and radii of the shape (all nodes of the graph, points), with zeros for the nodes that were not asked
    for. NaN ± 0 stands for a node that has no value at the point, and NaN ± ∞ for one whose value is unknown.
    """
    schedule = Schedule(graph, nodes)
    models = enclose_steps(schedule.steps, Interval(points, points))  # each point is a box without width
    centers = np.zeros((len(graph.nodes), len(points)))
    radii = np.zeros_like(centers)
    node_ids = np.array(nodes, int)

    # Each step of the schedule computes many nodes, as the rows of one model. `positions` index into `nodes`.
    for operand, positions in schedule.group_rows(nodes):
        model = models[operand.step_index]
        center, radius = model.range.midpoint_and_radius()
        is_known = (model.defined == EVERYWHERE) & (model.range.magnitude < _MAX_MAGNITUDE)
        center = np.where(is_known, center, np.nan)
        radius = np.where(is_known, radius, np.where(model.defined == NOWHERE, 0, np.inf))

        step_shape = schedule.steps[operand.step_index].num_nodes, len(points)
        centers[node_ids[positions]] = np.broadcast_to(center, step_shape)[operand.rows]
        radii[node_ids[positions]] = np.broadcast_to(radius, step_shape)[operand.rows]
    return centers, radii


def _agrees_at_point(equation: TranslatedEquation, centers: np.ndarray, radii: np.ndarray) -> bool | None:
    """Return whether JAX reproduces the graph's results of one equation (JAX operation) at one point.

    `centers` ± `radii` are the values of all nodes of the graph there. NaN ± 0 means that a node has no value. JAX is
    given the graph's values of the operands. The answer is None if those are not known well enough.
    """
    operands_and_radius = _read_operands(equation, centers, radii)
    if operands_and_radius is None:
        return None
    operands, operand_radius = operands_and_radius
    is_float32 = equation.has_body and np.float32 in equation.dtypes  # a loop or a branch that computes in float32
    float_operands = [operand for operand in operands if isinstance(operand, np.ndarray) and operand.dtype.kind == "f"]
    has_nan_operand = any(np.isnan(operand).any() for operand in float_operands)

    for result, jax_result in zip(equation.results, equation.evaluate(operands), strict=True):
        if not isinstance(result, NodeArray):  # a constant
            continue
        ids = result.ids.astype(int)
        expected = np.asarray(jax_result).astype(np.float64)
        if expected.shape != ids.shape:
            return False

        # Allow for the errors of result and operands, magnified in float32, and for underflow.
        tolerance = _TOLERANCE_IN_RADII * (radii[ids] + operand_radius)
        if is_float32:
            tolerance = _FLOAT32_ERROR_RATIO * tolerance + 1 / _MAX_FLOAT32_MAGNITUDE
        else:
            tolerance = tolerance + 1 / _MAX_MAGNITUDE
        differs = np.abs(expected - centers[ids]) > tolerance + _RELATIVE_TOLERANCE * np.abs(expected)
        if not has_nan_operand:  # then the graph must not deny a value that JAX computes
            differs |= np.isnan(centers[ids]) & (radii[ids] == 0)
        if np.any(np.isfinite(expected) & differs):
            return False
    return True


def _read_operands(
    equation: TranslatedEquation, centers: np.ndarray, radii: np.ndarray
) -> tuple[list[Constant], float] | None:
    """Look up the operands of an equation (JAX operation) among the values `centers` ± `radii` of the graph's nodes.

    Return them as arrays, with an estimate of the error that they pass on to the result. Return None if a float is
    unknown, or an integer is not determined by its enclosure.
    """
    operands: list[Constant] = []
    max_radius = 0.0
    for operand, dtype in zip(equation.operands, equation.dtypes, strict=True):
        if not isinstance(operand, NodeArray):  # a constant
            operands.append(operand)
            continue
        ids = operand.ids.astype(int)
        radius = float(radii[ids].max(initial=0))
        is_float = dtype.kind == "f"
        if radius >= (np.inf if is_float else _MAX_INTEGER_RADIUS):
            return None
        max_radius = max(max_radius, radius)
        operands.append(np.asarray(centers[ids] if is_float else np.rint(centers[ids])))

    if equation.name == "dot_general":  # each error is multiplied by entries of the other factor
        max_radius *= sum(float(np.nansum(np.abs(np.asarray(operand, float)))) for operand in operands)
    return operands, max_radius
