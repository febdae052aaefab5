"""Give a photograph the colors of another one, by optimal transport between their palettes.

The colors of each photograph are collected in cells of a grid, each with its mean color and its fraction of the pixels.
With the potentials v of the other palette's colors

    f(v) = Σᵢ aᵢ log Σⱼ exp(vⱼ − η|xᵢ − yⱼ|²) − Σⱼ bⱼ vⱼ,    ∂f/∂v = (colors that arrive) − b

At the minimum every color of the other photograph is used as often as there. Each pixel moves with its cell.

Source: J. Rabin, S. Ferradans and N. Papadakis, *Adaptive Color Transfer with Relaxed Optimal Transport*, ICIP 2014,
for the idea; `transport.sinkhorn_newton_sparse` finds the potentials.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State, evaluate
from ..core.errors import check_count, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.stopping import StoppingRule
from ..data.images import load_image
from ..data.packaged import load_color_photograph
from ..data.reading import ReadSummary
from ..transport import Plan, costs, sinkhorn_newton_sparse
from .instance import Images, Instance, OutputFile, as_default_float, override_termination

__all__ = ["Palette", "color_transfer"]

# Both limits are fractions of the pixels that get a color which the other photograph does not have so often.
_SOLVER_TOLERANCE = 1e-6  # This is less than one pixel of a usual photograph.
_MAX_CONVERGED_ERROR = 1e-2  # A run with a larger error does not count as converged.


class Palette(NamedTuple):
    """The cells of a photograph: their mean `colors`, `shares` of the pixels, and the `cell` of each pixel."""

    colors: Float[np.ndarray, "k 3"]
    shares: Float[np.ndarray, " k"]
    cell: Int[np.ndarray, "height width"]

    @staticmethod
    def of(picture: Float[np.ndarray, "height width 3"], levels: int) -> Palette:
        """Collect the colors of a picture in the cells of a grid with `levels` levels of red, green and blue."""
        pixels = picture.reshape(-1, 3)
        grid_coordinates = np.minimum((pixels * levels).astype(int), levels - 1)
        grid_index = grid_coordinates @ [levels**2, levels, 1]

        _, cell, counts = np.unique(grid_index, return_inverse=True, return_counts=True)
        sums = np.stack([np.bincount(cell, weights=channel) for channel in pixels.T], axis=1)
        return Palette(colors=sums / counts[:, None], shares=counts / len(pixels), cell=cell.reshape(picture.shape[:2]))

    def recolor(
        self, picture: Float[np.ndarray, "height width 3"], colors: Float[Array | np.ndarray, "k 3"]
    ) -> Float[np.ndarray, "height width 3"]:
        """Shift the pixels of each cell so that their mean becomes that cell's entry of `colors`."""
        change = np.asarray(colors, np.float64) - self.colors
        return np.clip(picture + change[self.cell], 0, 1)


class Matching(Problem):
    """The semi-dual of entropic transport between two palettes, as a function of the second one's potentials.

    `x` and `y` are the colors of the palettes, `a` and `b` their fractions of the pixels, and `eta` is the inverse of
    the regularization. The oracle `plan` finds the whole solution.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"plan"}

    x: Float[Array, "n 3"]
    y: Float[Array, "m 3"]
    a: Float[Array, " n"]
    b: Float[Array, " m"]
    eta: Float[Array, ""]

    def value(self, x: PyTree) -> Float[Array, ""]:
        kernel = costs(self.x, self.y).times(self.eta)
        return jnp.vdot(self.a, kernel.log_sums(x)) - jnp.vdot(self.b, x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        """Evaluate both at the potentials `x`, in two passes over the distances."""
        kernel = costs(self.x, self.y).times(self.eta)
        log_row_sums = kernel.log_sums(x)
        column_sums = kernel.sums(jnp.log(self.a) - log_row_sums, x)[1]
        value = jnp.vdot(self.a, log_row_sums) - jnp.vdot(self.b, x)
        return value, column_sums - self.b

    def plan(self, v: Float[Array, " m"]) -> Plan:
        """Return the transport plan of the column potentials `v`, scaled so that its rows sum to `a`."""
        kernel = costs(self.x, self.y).times(self.eta)
        u = jnp.log(self.a) - kernel.log_sums(v)
        return Plan(kernel, u, v, self.a, self.b, self.eta)


class SinkhornNewtonSparse(Solver):
    """A solver for `Matching` whose single step is a whole run of Sinkhorn–Newton–Sparse."""

    needs: ClassVar[frozenset[str]] = frozenset({"plan"})

    def stopping(self) -> StoppingRule | None:
        return None  # The step sets `done`.

    def init(self, problem: Any, x: Array, *, key: Array | None) -> State:
        return State(calls=counts_as_int32(Calls(gradient=1)), done=jnp.bool_(False), **evaluate(problem, x))

    def step(self, problem: Any, state: State, *, key: Array | None) -> State:
        """Solve the transport problem, and move to its column potentials, shifted to mean zero."""
        fixed = jax.tree.map(jax.lax.stop_gradient, problem)
        # The transport solver takes eta in units of the spread of the costs.
        eta = fixed.eta * costs(fixed.x, fixed.y).spread()
        plan = sinkhorn_newton_sparse(fixed.x, fixed.y, a=fixed.a, b=fixed.b, eta=eta, tolerance=_SOLVER_TOLERANCE)

        evaluation = evaluate(problem, plan.v - jnp.mean(plan.v))
        return State(calls=state.calls + Calls(gradient=1), done=jnp.bool_(True), **evaluation)


def color_transfer(
    data: str | None = None, like: str | None = None, levels: int = 16, eta: float = 1200.0, megapixels: float = 16.0
) -> Instance:
    """Give a photograph the colors of another one.

    An optimal transport plan moves the photograph's histogram of colors to the histogram of the reference. The
    variables v are the dual potentials of this plan, one for each color of the reference.

    **Arguments:**
    - `data`: the image file to recolor. By default scikit-learn's `china.jpg`.
    - `like`: the image file of the reference. By default scikit-learn's `flower.jpg`.
    - `levels`: the number of levels of red, green and blue in the grid on which colors are collected.
    - `eta`: the inverse of the entropic regularization, in units of the largest distance of two colors.
    - `megapixels`: a larger image is reduced to this size.

    **Raises:** `InputError` for a file that is no image, or a number out of range.
    """
    check_count("levels", levels, 2)
    check_positive("eta", eta)
    check_positive("megapixels", megapixels)
    readings: list[ReadSummary] = []

    def load(file: str | None, default: str, argument: str) -> np.ndarray:
        """Read an image file and note the reading, or return the packaged photograph `default`."""
        if file is None:
            return load_color_photograph(default)
        pixels, reading = load_image(str(file), is_color=True, max_pixels=1e6 * megapixels, argument=argument)
        readings.append(reading)
        return pixels

    picture = load(data, "china", "--data")
    reference = load(like, "flower", "like")
    source = Palette.of(picture, levels)
    target = Palette.of(reference, levels)
    problem = _build_transport_problem(source, target, eta)

    def measure(v: Array) -> dict[str, float]:
        """Return how far the plan is from the reference's histogram, and how far it moves the colors."""
        plan = problem.plan(jnp.asarray(v))

        # A misplaced pixel counts twice in the marginal error: one color has too many pixels, and another too few.
        misplaced_fraction = float(plan.marginal_error) / 2
        mean_squared_distance = max(float(plan.cost), 0)
        return {
            "share of the pixels with a color too many": misplaced_fraction,
            "mean distance that a color moves": float(np.sqrt(mean_squared_distance)),  # the quadratic mean
        }

    def recolor(v: Array) -> np.ndarray:
        """Move the colors of the picture by the plan of the potentials `v`."""
        new_colors = problem.plan(jnp.asarray(v)).move()
        return source.recolor(picture, new_colors)

    def view(v0: Array, v: Array) -> Images:
        """Show both photographs and the result. The initial potentials `v0` are not shown."""
        result = recolor(v)
        return {"the photograph": picture, "the colors to take": reference, "the photograph in these colors": result}

    def judge(solution: Solution) -> Solution:
        """Mark a converged run as uncertified if its plan does not reproduce the reference's histogram."""
        # The gradient is the error of the column sums, in which each misplaced pixel counts twice.
        gradient = problem.gradient(jnp.asarray(solution.x))
        misplaced = float(jnp.sum(jnp.abs(gradient))) / 2
        if solution.status.converged and not misplaced <= _MAX_CONVERGED_ERROR:
            cause = f"{misplaced:.1%} of the pixels have a color that the other photograph lacks"
            return override_termination(solution, Ending.UNCERTIFIED, cause)
        return solution

    picture_name = "china.jpg" if data is None else Path(data).name
    reference_name = "flower.jpg" if like is None else Path(like).name
    return Instance(
        problem=problem,
        start=lambda key: jnp.zeros(len(target.colors), as_default_float(0).dtype),
        description=f"{picture_name} in the colors of {reference_name}: a plan between {len(source.colors)} and "
        f"{len(target.colors)} colors.",
        answer="every color is used as often as in the other photograph",
        measure=measure,
        view=view,
        solver=SinkhornNewtonSparse(),
        judge=judge,
        readings=readings,
        outputs=lambda v: {"recolored.png": OutputFile("the photograph in the other colors", recolor(v))},
    )


def _build_transport_problem(source: Palette, target: Palette, eta: float) -> Matching:
    """Pose the transport between two palettes, with `eta` in units of the largest squared distance of two colors."""
    largest_costs = [float(np.max(np.sum((target.colors - color) ** 2, axis=1))) for color in source.colors]
    largest_cost = max(largest_costs) or 1.0
    return Matching(
        x=jnp.asarray(as_default_float(source.colors)),
        y=jnp.asarray(as_default_float(target.colors)),
        a=jnp.asarray(as_default_float(source.shares)),
        b=jnp.asarray(as_default_float(target.shares)),
        eta=jnp.asarray(as_default_float(eta / largest_cost)),
    )
