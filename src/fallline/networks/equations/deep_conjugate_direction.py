"""Deep conjugate directions: a network that has learned one linear system proposes the directions for solving others.

The solver takes any trained network, but the library trains only its own. The paper's systems with millions of unknowns
have not been run.

For Ax = b with A symmetric and positive definite, a function on grids, and a network f with f(r) ≈ c A⁻¹r for some c:

    d = f(r/‖r‖) − Σ_j (⟨f(r/‖r‖), A d_j⟩ / ⟨d_j, A d_j⟩) d_j      over the last two directions d_j
    x ← x + (⟨d, r⟩ / ⟨d, Ad⟩) d,      r = b − Ax

With f(r) = r these are conjugate gradients, with f(r) = A⁻¹r one step. The network is trained without solutions,
on unit vectors r of one system:

    min_θ E ‖r − α A f_θ(r)‖²,      α = ⟨r, f_θ(r)⟩ / ⟨f_θ(r), A f_θ(r)⟩

where r = Σ_j c_j q_j over Ritz vectors q_j of A, with c_j nine times larger for the lower half of the spectrum.

| paper                | here                                                            |
|----------------------|-----------------------------------------------------------------|
| f                    | `network`, any function of a grid; `learn_directions` trains one |
| m, θ                 | `ritz`; θ = m/20                                                |
| the last two d_j     | `memory`                                                        |

Source: A. Kaneda, O. Akar, J. Chen, V. Kala, D. Hyde and J. Teran, *A Deep Conjugate Direction Method for Iteratively
Solving Linear Systems*, ICML 2023 (arXiv 2205.10763), Algorithm 1 and the construction of its data.

Guarantee: the error in the norm of A never rises, since each step is an exact search along its direction. How few
steps are needed rests on the network.

Departures: the network is r plus a correction that starts at 0; from other initializations the small one here did not
train. The paper has 10,000 Ritz vectors and days of training on accelerators; here 800, and some minutes on two cores.

It takes fewer steps than conjugate gradients, also on grids that are larger than, or have holes unlike, the one that it
was trained on. On a CPU it is not faster: a step costs a pass through the network. For standard problems multigrid
(`pyamg`) is better in both.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, TypeAlias, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.optimizer import optimizer
from ...core.algorithms.solver import Solver, State, evaluate
from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, check_count, check_counts, check_positive, summarize_error
from ...core.models.entry import takes_modules
from ...core.objectives.problem import EmpiricalRisk, Problem
from ...core.results.calls import Calls
from ...core.results.solution import Solution
from ...core.running import loop
from ...core.running.progress import check_progress_option
from ...core.running.setup import as_random_key
from ...core.running.stopping import StoppingRule
from ...parts._number_types import Scalar
from ...parts.adam import decaying_adam
from ...parts.linalg import lanczos_basis, tridiagonal_eigh
from ...parts.nets import UNet

if TYPE_CHECKING:
    from scipy.sparse import sparray, spmatrix

__all__ = ["LinearSystem", "conjugate_directions", "deep_conjugate_direction", "learn_directions"]

Grid = Float[Array, "..."]
_Product = Callable[[Grid], Grid]
_Operator: TypeAlias = "_Product | sparray | spmatrix"

_LOW_MODE_WEIGHT = 9.0  # the paper's factor for the lower half of the spectrum in the training data
_BATCH_SIZE = 16
_LEARNING_RATE = 2e-3
_SYMMETRY_TOLERANCE = 1e-3  # relative; well above the rounding errors of float32
_UNSCALED_NORMS = (1e-2, 1e2)  # for operators in this range, the constant below is negligible in the training loss
_CURVATURE_GUARD = 1e-12  # keeps the training loss finite where a direction is zero


class LinearSystem(Problem):
    """½ ⟨x, Ax⟩ − ⟨b, x⟩, whose gradient is Ax − b; `product` is A, symmetric and positive definite."""

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "gradient", "hvp"})

    product: Callable[[Grid], Grid] = eqx.field(static=True)
    b: Grid

    def value(self, x: Grid) -> Float[Array, ""]:
        return self.value_and_gradient(x)[0]

    def value_and_gradient(self, x: Grid) -> tuple[Float[Array, ""], Grid]:
        gradient = self.product(x) - self.b
        return jnp.vdot(x, gradient - self.b) / 2, gradient

    def hvp(self, x: Grid, v: Grid) -> Grid:
        return self.product(v)


class ConjugateState(State):
    """The last `directions` d, their `images` Ad and their `curvatures` ⟨d, Ad⟩, the newest first."""

    directions: Float[Array, "memory ..."]
    images: Float[Array, "memory ..."]
    curvatures: Float[Array, " memory"]
    initial_residual_norm: Float[Array, ""]


class ConjugateDirections(Solver):
    """See the module's docstring. For quadratic objectives."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp"})

    network: Callable[[Grid], Grid]
    tolerance: Scalar
    memory: int = eqx.field(static=True)

    def stopping(self) -> StoppingRule | None:
        return None  # the run ends by `done`, when the residual is small relative to the first one

    def check(self, problem: Problem, x: Grid) -> None:
        expected = f"a function from a grid of shape {np.shape(x)} to such a grid"
        try:
            output = jax.eval_shape(self.network, x)
        except Exception as error:
            raise InputError(
                "network", got=f"a function that fails with {summarize_error(error)}", expected=expected
            ) from error
        if getattr(output, "shape", None) != np.shape(x):
            raise InputError(
                "network", got=f"a function that returns {trees.describe_array(output)}", expected=expected
            )

    def init(self, problem: Problem, x: Grid, *, key: Array | None) -> ConjugateState:
        """Evaluate the problem at the initial point `x`, and start with an empty history of search directions.

        The history starts with zero vectors, since every direction is conjugate to them. The curvatures start at 1,
        since `step` divides by them.
        """
        evaluation = evaluate(problem, x)
        zeros = jnp.zeros((self.memory, *x.shape), x.dtype)
        return ConjugateState(
            **evaluation,
            calls=Calls(gradient=1, hvp=0),
            directions=zeros,
            images=zeros,
            curvatures=jnp.ones(self.memory, x.dtype),
            initial_residual_norm=evaluation["gradient_norm"],
            done=~jnp.any(evaluation["gradient"]),  # The entries are tested, since their norm can underflow to 0.
        )

    def step(self, problem: Problem, state: ConjugateState, *, key: Array | None) -> ConjugateState:
        """Let the network propose a direction, make it A-conjugate to the last ones, and minimize exactly along it.

        The problem is ½⟨x, Ax⟩ − ⟨b, x⟩, so `problem.hvp` multiplies by A.
        """
        residual = -state.gradient
        unit_residual = residual / jnp.where(state.gradient_norm > 0, state.gradient_norm, 1)
        proposal = self.network(unit_residual).astype(residual.dtype)

        # Gram–Schmidt in the inner product of A: subtract Σ_j ⟨proposal, Ad_j⟩ / ⟨d_j, Ad_j⟩ d_j. Each inner product
        # sums over all axes of the grid.
        conjugation_coefficients = jnp.tensordot(state.images, proposal, residual.ndim) / state.curvatures
        direction = proposal - jnp.tensordot(conjugation_coefficients, state.directions, 1)

        # A curvature ⟨d, Ad⟩ ≤ 0 makes the next point NaN, and the run then says that it diverged.
        A_direction = problem.hvp(state.x, direction)
        curvature = jnp.vdot(direction, A_direction)
        step_size = jnp.where(curvature > 0, jnp.vdot(direction, residual) / curvature, jnp.nan)
        evaluation = evaluate(problem, state.x + step_size * direction)

        def push(newest: Array, history: Array) -> Array:
            """Put the newest entry first, and keep only `self.memory` entries."""
            return jnp.concatenate([newest[None], history])[: self.memory]

        return ConjugateState(
            **evaluation,
            calls=state.calls + Calls(gradient=1, hvp=1),
            directions=push(direction, state.directions),
            images=push(A_direction, state.images),
            curvatures=push(curvature, state.curvatures),
            initial_residual_norm=state.initial_residual_norm,
            done=evaluation["gradient_norm"] <= self.tolerance * state.initial_residual_norm,
        )

    def cause(self, problem: Problem, state: ConjugateState, *, key: Array | None) -> str:
        return "the operator is not positive definite along a direction"


@takes_modules("network")
def conjugate_directions(
    network: Callable[[Grid], Grid], tolerance: float = 1e-4, *, memory: int = 2
) -> ConjugateDirections:
    """The solver of `deep_conjugate_direction`, for quadratic objectives such as `LinearSystem`.

    **Arguments:** `network`: f, from a grid of norm 1 to a direction; `tolerance`: the run ends at this times the first
    ‖b − Ax‖; `memory`: how many past directions a new one is made conjugate to.

    **Raises:** `InputError` for what is no function, and numbers out of range.
    """
    if not callable(network):
        raise InputError(
            "network", got=type(network).__name__, expected="a function from a grid to a grid of the same shape"
        )
    check_positive("tolerance", tolerance)
    check_count("memory", memory, 0)
    return ConjugateDirections(network, tolerance, int(memory))


def deep_conjugate_direction(
    product: _Operator,
    b: npt.ArrayLike,
    network: Callable[[Grid], Grid] | None = None,
    *,
    tolerance: float = 1e-4,
    memory: int = 2,
    steps: int = 1000,
    x0: npt.ArrayLike | None = None,
    progress: bool | str = "auto",
) -> Solution:
    """Solve Ax = b with directions from a network (Kaneda et al. 2023).

    **Arguments:**
    - `product`: A, symmetric and positive definite: a function from arrays of the shape of `b` to such arrays, or a
      SciPy sparse matrix that multiplies `b.ravel()`.
    - `b`: the right side, a grid of one to three dimensions.
    - `network`: from `learn_directions`, which trains it on one system of a kind; without one the steps are those of
      conjugate gradients.
    - `tolerance`: the run ends where ‖b − Ax‖ is at most this times ‖b‖; `memory`: see `conjugate_directions`.
    - `steps`: the step limit; `x0`: the initial point, by default 0.
    - `progress`: as for `minimize`.

    **Returns:** the `Solution`; its `gradient_norm` is ‖b − Ax‖.

    **Raises:** `InputError` for data that cannot be used, and an operator that is not symmetric.

    **Example:** Solve a one-dimensional Poisson problem. Without a network from `learn_directions` this is conjugate
    gradients.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> laplacian = lambda x: jnp.convolve(x, jnp.array([-1.0, 2.0, -1.0]), mode="same")
    >>> print(fl.networks.deep_conjugate_direction(laplacian, jnp.ones(5)).x.round(2))
    [2.5 4.  4.5 4.  2.5]
    ```
    """
    check_progress_option(progress)
    right_side = as_floats("b", b, "a real array")

    product = _as_symmetric_operator(product, right_side)
    check_positive("tolerance", tolerance)

    if x0 is None:
        start = jnp.zeros_like(right_side)
        residual = right_side
    else:
        expected = f"a real array of shape {right_side.shape}"
        start = as_floats("x0", x0, expected, ndim=right_side.ndim)
        if start.shape != right_side.shape:
            raise InputError("x0", got=trees.describe_array(start), expected=expected)
        residual = right_side - product(start)

    # The solver's tolerance is relative to the first residual, while the user's is relative to ‖b‖. Convert it, unless
    # b is zero.
    residual_norm = float(np.linalg.norm(residual))
    if residual_norm > 0:
        reference_norm = float(np.linalg.norm(right_side)) or residual_norm
        tolerance = tolerance * reference_norm / residual_norm

    solver = conjugate_directions(_identity if network is None else network, tolerance, memory=memory)
    return loop.run(LinearSystem(product, jnp.asarray(right_side)), start, solver, steps=steps, progress=progress)


def _identity(r: Grid) -> Grid:
    return r


def _as_symmetric_operator(operator: _Operator, template: Grid) -> _Product:
    """Convert the user's operator to a function of grids shaped as `template`, and check that it is symmetric."""
    from scipy.sparse import issparse

    product = _wrap_sparse_matrix(operator, template) if issparse(operator) else cast(_Product, operator)
    _check_symmetric(product, template)
    return product


def _wrap_sparse_matrix(matrix: PyTree, example_grid: Grid) -> _Product:
    """Return a JAX function that multiplies a grid, taken as a flat vector, by a SciPy sparse matrix.

    `example_grid` has the shape and the dtype of the function's arguments and results.
    """
    from jax.experimental.sparse import BCOO

    size = np.size(example_grid)
    if matrix.shape != (size, size) or np.iscomplexobj(matrix):
        got = f"a sparse matrix of shape {matrix.shape} and type {matrix.dtype}"
        raise InputError(
            "product", got, expected=f"a real one of shape {(size, size)}, for a grid of shape {np.shape(example_grid)}"
        )
    jax_matrix = BCOO.from_scipy_sparse(matrix.astype(jnp.result_type(example_grid)))

    def multiply(grid: Grid) -> Grid:
        return (jax_matrix @ grid.ravel()).reshape(grid.shape)

    return multiply


def _check_symmetric(product: _Product, example_grid: Grid) -> None:
    """Raise `InputError` unless the operator `product` is a symmetric map A of grids that JAX can trace.

    It must keep the shape of `example_grid`, and satisfy ⟨u, Av⟩ = ⟨Au, v⟩ up to rounding for one random pair u, v.
    """
    expected = (
        f"a function, written with jax.numpy, that maps arrays of shape {np.shape(example_grid)} to such, linearly"
    )
    u, v = jax.random.normal(jax.random.key(0), (2, *np.shape(example_grid)), jnp.result_type(example_grid))
    try:
        jax.eval_shape(product, u)  # functions of NumPy arrays fail here
        A_u = product(u)
        A_v = product(v)
    except Exception as error:
        got = f"{type(product).__name__}, which fails with {summarize_error(error)}"
        raise InputError("product", got, expected) from error
    if np.shape(A_u) != np.shape(example_grid) or not trees.is_floating(A_u):
        raise InputError("product", got=f"a function that returns {trees.describe_array(A_u)}", expected=expected)

    u_dot_Av = float(jnp.vdot(u, A_v))
    Au_dot_v = float(jnp.vdot(A_u, v))
    tolerance = _SYMMETRY_TOLERANCE * float(jnp.linalg.norm(A_u.ravel())) * float(jnp.linalg.norm(v.ravel()))

    # Written with `not`, the test also rejects NaN.
    if not abs(u_dot_Av - Au_dot_v) <= tolerance:
        raise InputError(
            "product", got=f"⟨u, Av⟩ = {u_dot_Av:.6g} and ⟨Au, v⟩ = {Au_dot_v:.6g}", expected="a symmetric operator"
        )


# ---- training ---------------------------------------------------------------------------------------


def learn_directions(
    product: _Operator,
    shape: Sequence[int],
    *,
    ritz: int = 800,
    examples: int = 4000,
    steps: int = 1200,
    channels: int = 12,
    levels: int = 4,
    key: Array | int = 0,
    progress: bool | str = "auto",
) -> UNet:
    """Train a network that proposes search directions for linear systems Ax = b on a grid.

    The trained network also serves similar systems, and grids of other sizes. So train it on a small grid with a plain
    domain that has no obstacles.

    **Arguments:**
    - `product`: the symmetric operator A, as a function or a sparse matrix.
    - `shape`: the shape of the grid, with one to three axes.
    - `ritz`: the number of Ritz vectors, which are approximate eigenvectors of A. It is capped at the size of the grid.
    - `examples`: the number of right sides b for the training. They are drawn from the span of the Ritz vectors.
    - `steps`: the number of Adam steps, each on 16 examples.
    - `channels`, `levels`: the width and the depth of the U-Net. Each further level doubles how far the network sees.
    - `key`: a JAX PRNG key or an integer seed, for the data, the network and the minibatches.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for numbers out of range, and for an operator that is not symmetric.
    """
    check_progress_option(progress)
    check_counts("shape", shape, 2)
    check_count("ritz", ritz, 1)
    check_count("examples", examples, 1)
    check_count("steps", steps, 1)
    check_count("channels", channels, 1)
    check_count("levels", levels, 1)

    example_grid = jnp.zeros(tuple(map(int, shape)))
    data_key, network_key, run_key = jax.random.split(as_random_key(key, "the training"), 3)

    # Rescale an operator whose norm is far from 1. That does not change the best directions.
    operator = _as_symmetric_operator(product, example_grid)
    scaled_operator = _normalize_operator(operator, probe=jax.random.normal(data_key, example_grid.shape))
    ritz_vector_count = min(ritz, example_grid.size)
    right_sides = _draw_right_sides(scaled_operator, example_grid, ritz_vector_count, examples, data_key)

    # The loss is the squared residual after one exact step along the network's direction, so no solutions are needed.
    problem = DirectionLoss(scaled_operator, right_sides, min(_BATCH_SIZE, examples))
    network = UNet(network_key, example_grid.ndim, channels, levels)
    solver = optimizer(decaying_adam, learning_rate=_LEARNING_RATE, steps=steps)
    return loop.run(problem, network, solver, steps=steps, stop=None, key=run_key, progress=progress).x


class DirectionLoss(EmpiricalRisk):
    """The mean of ‖r − α A f(r)‖² over unit grids r, of a network f; records see a few of them."""

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(minibatch=1)

    product: Callable[[Grid], Grid] = eqx.field(static=True, default=_identity)

    def __init__(self, product: Callable[[Grid], Grid], rows: Float[Array, "n ..."], batch_size: int | None = None):
        super().__init__(rows, batch_size, lower_bound=0.0)
        self.product = product

    def measure(self, x: Callable[[Grid], Grid]) -> dict[str, Float[Array, ""]]:
        return {"value": jnp.mean(self.losses(x, self.data[: self.batch_size]))}

    def losses(self, x: Callable[[Grid], Grid], batch: Float[Array, "n ..."]) -> Float[Array, " n"]:
        """Return the squared residual of each right side after one exact step along the direction of the network x."""

        def squared_residual(right_side: Grid) -> Float[Array, ""]:
            direction = x(right_side)
            image = self.product(direction)
            step_size = jnp.vdot(right_side, direction) / (jnp.vdot(direction, image) + _CURVATURE_GUARD)
            return jnp.sum((right_side - step_size * image) ** 2)

        return jax.vmap(squared_residual)(batch)


def _normalize_operator(product: _Product, probe: Grid) -> _Product:
    """Divide an operator by a power of 2 if its gain on `probe` is far from 1. The best directions stay the same."""
    gain = float(np.linalg.norm(np.asarray(product(probe), np.float64)) / np.linalg.norm(probe))
    is_moderate = _UNSCALED_NORMS[0] < gain < _UNSCALED_NORMS[1]
    if is_moderate or not 0 < gain < np.inf:
        return product
    factor = 2.0 ** -round(np.log2(gain))
    return lambda grid: factor * product(grid)


def _draw_right_sides(product: _Product, template: Grid, num_ritz_vectors: int, num_examples: int, key: Array) -> Grid:
    """Draw random right sides b of the system Ax = b for training, as combinations of Ritz vectors of A.

    `product` multiplies by A. Its Ritz vectors are approximate eigenvectors from the Lanczos process. The lower half of
    the spectrum gets a larger weight.

    Return a stack of `num_examples` grids of norm 1, each with the shape and dtype of `template`.
    """
    start_key, coefficient_key = jax.random.split(key)

    def flat_product(vector: Array) -> Array:
        return product(vector.reshape(template.shape)).ravel()

    # Lanczos gives an orthonormal basis, with one vector in each row, in which A is tridiagonal.
    run_lanczos = jax.jit(lambda start: lanczos_basis(flat_product, start, num_ritz_vectors))
    start = jax.random.normal(start_key, (template.size,), template.dtype)
    basis, lanczos_result = run_lanczos(start / jnp.linalg.norm(start))

    # Diagonalize the tridiagonal matrix. The eigenvectors are columns, sorted by increasing eigenvalue. There are fewer
    # than `num_ritz_vectors` of them if Lanczos has stopped early.
    _, eigenvectors, _ = tridiagonal_eigh(lanczos_result)
    ritz_count = eigenvectors.shape[1]

    # Boost the Ritz vectors with small eigenvalues. As in the paper, this covers the lower half plus 5% (1/20).
    last_boosted_index = ritz_count / 2 + num_ritz_vectors / 20
    ritz_weights = np.where(np.arange(ritz_count) <= last_boosted_index, _LOW_MODE_WEIGHT, 1.0)
    coefficients = jax.random.normal(coefficient_key, (num_examples, ritz_count), template.dtype) * ritz_weights

    # The Ritz vectors are the rows of eigenvectorsᵀ @ basis, with only the rows of the basis that Lanczos has filled.
    right_sides = coefficients @ jnp.asarray(eigenvectors.T, template.dtype) @ basis[: len(eigenvectors)]
    normalized = right_sides / jnp.linalg.norm(right_sides, axis=1, keepdims=True)
    return normalized.reshape(num_examples, *template.shape)
