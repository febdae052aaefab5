"""Released helpers of the methods that were merged into other code, in terms of that code."""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, PyTree

from .decorators import renamed_keywords
from .places import load


def _count_component_calls(state: PyTree) -> Array:
    return state.calls.component if "component" in state.calls.counts else state.calls.block


# The `doc` of a property is what its warning recommends.
component_calls = property(_count_component_calls, doc="ProximalState.calls.component, or calls.block with RapDual")
independence = property(lambda system: jnp.ravel(system.gram_eigenvalues)[0], doc="System.gram_eigenvalues[0]")


class Certified(NamedTuple):
    """A certificate, and the diagonal of the Hessian, which is no longer kept."""

    certificate: object
    curvatures: ArrayLike | None = None


def certified(
    prepared: PyTree, lower: ArrayLike | None, upper: ArrayLike | None, limits: object, clock: float
) -> Certified:
    """Certify the point of a prepared problem within flat bounds. The time limit counts from now."""
    unflatten = load("core.arrays.trees:unflatten")
    lower, upper = (None if bound is None else unflatten(jnp.asarray(bound), prepared.x) for bound in (lower, upper))
    certify = load("certification.certify:certify")
    return Certified(
        certify(prepared.user_problem, prepared.rebuild(prepared.x), lower=lower, upper=upper, **vars(limits))
    )


@renamed_keywords(given="initial_values")
def find_starts_and_values(
    model: object, problem: object, initial_values: ArrayLike, lower: ArrayLike, upper: ArrayLike
) -> tuple[ArrayLike, ArrayLike]:
    """Search the initial values of a fit, and return the points and their values."""
    minima = load("fitting.starts:search_initial_values")(model, problem, initial_values, lower, upper)
    return minima.points, minima.values


def parse_tree(text: str, columns: Sequence[str], parameters: Collection[str]) -> object:
    """Parse a formula without `=` into its tree."""
    return load("fitting.formula_parser:parse_with_terms")(text, columns, parameters)[0]


@renamed_keywords(file="file_name")
def read_grid(path: Path, file_name: str, options: object, argument: str) -> object:
    """Read all cells of a file."""
    return load("data.grid:make_grid_reader")(path, file_name, options, argument)(options, None)


def read_luminance(path: Path | str) -> ArrayLike:
    """Read the luminance of an image file, from 0 to 1."""
    return load("data.images:load_image")(path, is_color=False)[0]


def read_rgb(path: Path | str) -> ArrayLike:
    """Read the red, green and blue channels of an image file, from 0 to 1."""
    return load("data.images:load_image")(path, is_color=True)[0]


def read_matrix(path: Path | str) -> object:
    """Read the known entries of a matrix from a file."""
    return load("data.matrices:load_matrix")(path).entries


def resumed_solver_name() -> str | None:
    """Read the name of the solver that wrote the checkpoint of the current call. Return None for a new run."""
    with load("core.running._job:current_job")() as job:
        checkpoint = job.options.get("checkpoint")
    saved = None if checkpoint is None else load("core.checkpoints.checkpoint:Checkpoint").of(checkpoint).load()
    return None if saved is None else saved.about.get("settings", {}).get(".name")


def shaken(batch: Array, center: Array, solver: PyTree, noise: Array, key: Array) -> Array:
    """Return the particles of consensus-based optimization after drift and noise."""
    return solver._drift_and_diffuse(batch, center, noise, key)


def decreasing(t: Array, eta: ArrayLike, p: ArrayLike) -> Array:
    """Return the step size η / t^{1/p}."""
    return load("descent.last_iterate:_convex_step_size")("decreasing", t, eta, None, p)


def linear(t: Array, eta: ArrayLike, steps: ArrayLike, p: ArrayLike) -> Array:
    """Return the step size η (T − t + 1) / T^{1 + 1/p}."""
    return load("descent.last_iterate:_convex_step_size")("linear", t, eta, steps, p)


def two_phase(t: Array, steps: int, mu: float, shift: float) -> Array:
    """Return the step size 1/(μ c) up to τ = ⌈T/2⌉, and then 2/(μ (2c + t − τ)), where c = 1 + `shift`."""
    return 2 / (mu * (2 * (1 + shift) + jnp.maximum(t - jnp.ceil(steps / 2), 0)))


def step_information(power: Array, dimension: int, log1p: Callable[[Array], Array] = jnp.log1p) -> tuple[Array, Array]:
    """Return two bounds on the information of a noisy step about its batch."""
    return load("inference.sgld_generalization:bound_step_information")(power, dimension, log1p)


def too_large(found: object, trials: object, prefix: str = "") -> list[object]:
    """Return a finding if smaller steps, or steps with less noise, lead clearly further down."""
    return load("diagnosis.step_rules:_find_large_steps")(found, trials, from_new_weights=bool(prefix))


def solve(
    lines: object,
    masses: Array,
    sums: Array,
    gamma: ArrayLike,
    price: ArrayLike | None,
    tolerance: ArrayLike,
    steps: ArrayLike,
    key: Array,
    *,
    k: int,
    dual: bool = False,
    batch_size: int | None = None,
    span: ArrayLike = 0.0,
    so_far: PyTree = None,
    **options: int,
) -> tuple[Array, ...]:
    """Return the fields of a `SparsePlan`. The `options` are `sweeps` and `is_feasible`."""
    make_dual = load("transport.sparse_dual:Dual")
    problem = make_dual(lines, masses, sums, gamma, price, tolerance, steps, key, span, k, dual, batch_size)
    return load("transport.sparsity_constrained_ot:find_sparse_plan")(problem, so_far, **options)
