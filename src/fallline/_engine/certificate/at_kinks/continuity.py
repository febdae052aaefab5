"""Whether the comparisons that switch at a point only bend the objective, as in a leaky ReLU, or may make it jump."""

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.objectives.problem import Problem
from ....core.tracing._relaxable_kinks import FlatProgram, trace_inlined
from ....core.tracing._relaxed_program import FlatTrace, Parameters

__all__ = ["are_switches_continuous"]

_NUM_PROBES = 64  # each is one evaluation of the objective
_MAX_PROBE_DISTANCE = 1e-4  # relative, at most; the differences then keep twelve digits
_MAX_RESIDUAL = 1e-6  # relative, beyond which a difference is not proportional


def are_switches_continuous(problem: Problem, x: PyTree, clearance: float) -> bool:
    """Whether each comparison at `x` selects between branches that differ by a multiple of the compared difference."""
    flat = np.asarray(trees.flatten(x))
    lengths = np.minimum(_MAX_PROBE_DISTANCE * (np.abs(flat) + 1), clearance / np.sqrt(len(flat)))
    steps = lengths * np.random.default_rng(0).uniform(-1, 1, (_NUM_PROBES, len(flat)))
    steps[0] = 0
    return bool(_are_hinges_continuous(problem, x, steps.astype(flat.dtype)))


@jit_with_problem
def _are_hinges_continuous(problem: Problem, x: PyTree, steps: Array) -> Array:
    """Return True if all comparisons that may switch near `x` can be shown to leave the objective continuous.

    A hinge is an expression `where(a > b, p, q)`, and its margin is a − b. A hinge is continuous if p − q is a multiple
    of the margin, since p = q then holds where a = b. For example, `where(x > 0, x, 0.1 * x)` has p − q = 0.9 · margin.

    Each row of `steps` is an offset from `x` to a sample point. The first row is 0.

    Return False if the test fails, and also if the objective has no hinges or has other comparisons.
    """

    def flat_objective(vector: Array) -> Array:
        return problem.value(trees.unflatten(vector, x))

    flat_x = trees.flatten(x)
    jaxpr, constants = trace_inlined(flat_objective, flat_x)
    program = FlatProgram(jaxpr)
    if not (program.hinges and program.compares_only_in_hinges):
        return jnp.array(False)
    margins, p, q = _sample_hinges(program, FlatTrace(program, constants), flat_x, steps)

    # Fit p − q = factor · margin by least squares.
    branch_differences = p - q
    factor = jnp.sum(branch_differences * margins, axis=0) / jnp.sum(margins**2, axis=0)
    residual = jnp.abs(branch_differences - factor * margins).max(axis=0)
    is_proportional = residual <= _MAX_RESIDUAL * jnp.abs(branch_differences).max(axis=0)

    is_far_from_switch = jnp.abs(margins[0]) >= jnp.ptp(margins, axis=0)
    return jnp.all(is_proportional | is_far_from_switch)


def _sample_hinges(program: FlatProgram, trace: FlatTrace, flat_x: Array, steps: Array) -> Array:
    """Evaluate a − b, p and q of every `where(a > b, p, q)` (hinge) in a program, at x + step for each row of `steps`.

    Return an array of the shape (3, steps, entries of all hinges).
    """
    samples = jax.lax.map(lambda step: trace.hinge_differences(Parameters(()), flat_x + step), steps)

    # A row of `samples` holds the three vectors of the first hinge, then the three of the second hinge, and so on.
    hinge_sizes = [program.kink_candidates[index].block.num_kinks for index in program.hinges]
    hinge_ends = 3 * np.cumsum(hinge_sizes)
    samples_by_hinge = jnp.split(samples, hinge_ends[:-1], axis=1)
    triples = [jnp.stack(jnp.split(hinge_samples, 3, axis=1)) for hinge_samples in samples_by_hinge]
    return jnp.concatenate(triples, axis=2)
