"""Solve a nonlinear elliptic equation by a network with one hidden layer, whose error is known.

`neural_pde` takes at most six dimensions. The paper's high dimensions need periodic boundaries here.

The equation is −Δu + r(u) = f on the unit cube, with u = 0 on the boundary. For a reaction r that does not fall its
solution is the minimum of a convex energy, where R′ = r:

    E(u) = ∫ ½ |∇u|² + R(u) − f u

Gradient descent in H¹ starts from u = 0, for sums of sines u = Σ_k c_k ∏_i sin(π k_i x_i):

    u ← u − η (I − Δ)⁻¹ DE(u),   DE(u) = −Δu + r(u) − f

Each product of sines is a sum of 2^(d−1) cosine units, so that the last u is a network already. Its largest c_k make
the network with the wanted number of units.

The Barron norm is ‖u‖_B = Σ_k (1 + ‖k‖) |c_k|.

| paper   | here                         |
|---------|------------------------------|
| ∂_u L   | `reaction`                   |
| f       | `source`                     |
| η       | `step_size`                  |
| ‖u‖_B   | `NeuralSolution.barron_norm` |

Source: T. Marwah, Z. C. Lipton, J. Lu and A. Risteski, *Neural Network Approximations of PDEs Beyond Linearity: A
Representational Perspective*, ICML 2023 (arXiv 2210.12101). The abstract was at hand. The paper proves that small
networks exist; sines, nodes and the bound on the error are our own.

Guarantee: the energy's gap falls by a factor that does not depend on the number of modes, and each step lets the Barron
norm grow by at most η (‖r(u)‖_B + ‖f‖_B) for η ≤ 1. A network with m units drawn by |c_k| has an error of the order of
‖u‖_B/√m. The largest coefficients are never worse than drawn ones.

Departures: without a step size it takes whole steps with (σ − Δ)⁻¹, where σ is the middle of the reaction's slopes.
They contract however steep the reaction is. The paper has a general convex L(x, u, ∇u) instead of |∇u|²/2 + R(u).
Training the weights minimizes the H¹ distance from the solution, not E: a trained network need not be 0 on the
boundary, and E has no minimum at the solution then.

Use it for smooth equations on cubes of up to three dimensions, some more if few modes matter. Where f is not 0 on the
boundary the modes fall slowly: for f = 1 the bound on the error is 10⁻⁴ in one dimension and 2 · 10⁻² in three. Where f
jumps, the bound is only an estimate, and can be half of the true error. For other domains take finite elements.
In many dimensions, `periodic_neural_pde` solves equations with periodic boundaries and a polynomial reaction.
"""

from __future__ import annotations

import dataclasses
import inspect
import itertools
from collections.abc import Callable, Iterator

import jax
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float

from ...core.errors import InputError, check_choice, check_count, check_flag, check_positive
from ...core.results.result import Quality, Result, warn_if_diverged
from ...core.results.status import Ending, Status
from ...core.running.progress import check_progress_option, iterate_with_progress
from ...parts.endings import ended
from ...parts.generators import generator
from .cosine_network import (
    CosineNetwork,
    distill_cosine_network,
    keep_largest_modes,
    sine_series_to_network,
    sparsify_by_sampling,
)
from .elliptic_equation import EllipticEquation, barron_norm

__all__ = ["NeuralSolution", "generate_descent_iterates", "neural_pde"]

_MAX_DIMENSION = 6  # the grid grows exponentially with it
_MAX_NODES = 2**24  # an array of float64 on the grid then takes 134 MB
_MAX_MODES = 256  # along an axis
_MAX_STEPS = 5000
_EXTRA_NODES = (3, 7, 12)  # the error is measured on grids with so many more nodes along each axis
_MAX_NATURAL_GRADIENT_WEIGHTS = 1000  # each step of natural gradients solves a system of this size

# Relative errors: the largest of a success, the one above which advice is given, and the least that float32 shows.
_MAX_SUCCESS_ERROR = 0.05
_MAX_ERROR_WITHOUT_ADVICE = 1e-2
_FLOAT32_ERROR = 1e-5

# The descent ends at a relative change at the level of rounding. The user's functions may compute in 32 bits, so it
# also ends at a small change that has not fallen over a window of steps.
_ROUNDING_LEVEL = 1e-14
_STALL_LEVEL = 1e-5
_STALL_WINDOW = 50

Grid = Float[np.ndarray, "..."]


@dataclasses.dataclass(frozen=True, eq=False)
class NeuralSolution(Result):
    """The solution of an equation as a network, a `Result` whose `x` is the network; a success up to an error of 5%.

    `network`: from rows of coordinates to the solution there; `error`: its L² distance from the exact solution is at
    most this fraction of the solution's norm; `modes_error`: what remains of it with any number of units, since the
    sines are finitely many; `coefficients`: c, of shape (K, …, K); `barron_norm`: of the solution; `steps` of the
    descent.
    """

    network: CosineNetwork
    error: float
    modes_error: float
    coefficients: Grid
    barron_norm: float
    steps: int
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> CosineNetwork:
        return self.network

    @property
    def status(self) -> Status:
        if self.error <= _MAX_SUCCESS_ERROR:
            return ended("neural_pde", Ending.CONVERGED, self.steps)
        return ended("neural_pde", Ending.POOR_FIT if np.isfinite(self.error) else Ending.DIVERGED, self.steps)

    @property
    def quality(self) -> Quality:
        return Quality("bound of the relative error", self.error, 1.0, "u = 0")

    def __str__(self) -> str:
        if not np.isfinite(self.error):
            reason = "the descent failed, or the reaction falls so steeply that there may be several solutions"
            return self.summary(f"not solved: {reason}")

        text = f"{len(self.network.outer)} cosine units; relative error at most {self.error:.1e}"
        if self.error > _MAX_ERROR_WITHOUT_ADVICE:
            lacks_modes = self.modes_error > self.error / 2
            text += ": take more modes" if lacks_modes else ": take more units, or polish them"
        elif self.error < _FLOAT32_ERROR and not jax.config.read("jax_enable_x64"):
            text += " in 64 bits: call the network within jax.enable_x64(True)"
        return self.summary(f"{text}; Barron norm {self.barron_norm:.3g}")


def neural_pde(
    source: Callable[..., npt.ArrayLike],
    reaction: Callable[[Grid], npt.ArrayLike],
    width: int = 640,
    *,
    modes: int | None = None,
    step_size: float | None = None,
    sampled: bool = False,
    polish: str | None = None,
    key: Array | int = 0,
    progress: bool | str = "auto",
) -> NeuralSolution:
    """Solve −Δu + r(u) = f on the unit cube, u = 0 on its boundary, by a network with one hidden layer.

    The solution is first computed in float64 as a sum of modes, which are products of d sines. Each mode is then
    written exactly as 2^(d−1) hidden units with cosine activations.

    **Arguments:**
    - `source`: the function f, such as `lambda x, y: x * y`. It takes one array for each of the d coordinates.
    - `reaction`: the nondecreasing function r, such as `lambda u: u**3`. It is applied to arrays.
    - `width`: the maximum number of hidden units.
    - `modes`: the number of sines along each axis. The default is 32 in one dimension, 16 in two, and 8 in three.
    - `step_size`: a fixed step size η ≤ 1 for the descent u ← u − η (I − Δ)⁻¹ (−Δu + r(u) − f). By default the steps
      adapt to the measured slopes of r.
    - `sampled`: if the width does not suffice for all modes, draw them at random instead of keeping the largest. The
      approximation theorem behind this method uses such a draw.
    - `polish`: if the width does not suffice, train all weights afterward. "natural" uses natural gradients, for up to
      1,000 weights, and "adam" uses Adam. The error is then measured at random points.
    - `key`: a JAX PRNG key or an integer seed, for the drawing and the training.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for functions that fail or do not return one number for each point.

    **Returns:** a `NeuralSolution` with the network and its error bound.

    **Example:** Solve −u″ + u³ = f on [0, 1], with f chosen so that the solution is sin(πx).

    ```pycon
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import fallline as fl
    >>> source = lambda x: jnp.pi**2 * jnp.sin(jnp.pi * x) + jnp.sin(jnp.pi * x) ** 3
    >>> solution = fl.networks.neural_pde(source, lambda u: u**3)
    >>> print(solution.network(np.array([[0.25], [0.5]])).round(3))
    [0.707 1.   ]
    ```
    """
    check_progress_option(progress)
    dimension = _count_coordinates(source)
    if not callable(reaction):
        raise InputError("reaction", got=repr(reaction), expected="a function, such as lambda u: u**3")
    units_per_mode = 2 ** (dimension - 1)
    check_count("width", width, units_per_mode)
    modes = _choose_modes(modes, dimension)
    _check_method(step_size, sampled, polish)
    rng = generator(key, "neural_pde")

    def discretize(extra_nodes: int) -> EllipticEquation:
        """Return the equation on a quadrature grid that has `extra_nodes` additional nodes along each axis."""
        return EllipticEquation(source, reaction, dimension, modes, _count_quadrature_nodes(modes) + extra_nodes)

    # Solve for the coefficients of the sines. Their error is measured on other grids, so that it includes what the
    # first grid cannot see, such as jumps.
    coefficients, steps = _run_descent(discretize(extra_nodes=0), step_size, progress)
    modes_error = max(discretize(extra_nodes).bound_l2_error(coefficients) for extra_nodes in _EXTRA_NODES)

    # Keep as many modes as the width allows, and write them as cosine units. That adds `width_error`.
    max_kept_modes = int(width) // units_per_mode
    truncated = (
        sparsify_by_sampling(coefficients, max_kept_modes, rng)
        if sampled
        else keep_largest_modes(coefficients, max_kept_modes)
    )
    network = sine_series_to_network(truncated)
    width_error = _l2_norm(truncated - coefficients)

    # Training the weights is worthwhile only if the limited width is the larger source of error.
    if polish is not None and width_error > modes_error:
        network, width_error = _fine_tune_network(network, width_error, coefficients, polish, rng)

    solution_norm = _l2_norm(coefficients)
    solution = NeuralSolution(
        network=network,
        error=relative_error(width_error + modes_error, solution_norm),
        modes_error=relative_error(modes_error, solution_norm),
        coefficients=coefficients,
        barron_norm=barron_norm(coefficients),
        steps=steps,
    )
    warn_if_diverged(solution.status)
    return solution


def generate_descent_iterates(equation: EllipticEquation, step_size: float | None = None) -> Iterator[Grid]:
    """Yield the sine coefficients of the iterates u ← u − η (σ − Δ)⁻¹ (−Δu + r(u) − f), beginning with u = 0.

    With a `step_size` η the shift σ is 1, as in the paper. Without one η is 1, and σ the middle of the slopes of r.
    """
    c = np.zeros_like(equation.laplacian_eigenvalues)
    eta = 1.0 if step_size is None else step_size
    while True:
        yield c
        shift = 1.0
        if step_size is None:
            shift = max(np.mean(equation.bound_reaction_derivative(equation.evaluate_at_nodes(c))), 0.0)
        c = c - eta * equation.compute_energy_gradient(c) / (shift + equation.laplacian_eigenvalues)


@np.errstate(all="ignore")
def _run_descent(equation: EllipticEquation, step_size: float | None, progress: bool | str) -> tuple[Grid, int]:
    """Run the preconditioned gradient descent `generate_descent_iterates` until the sine coefficients stop changing.

    Return the last finite coefficients, and the number of steps that led to them.
    """
    changes: list[float] = []
    last_coefficients = np.zeros_like(equation.laplacian_eigenvalues)

    # Skip the first iterate, which is u = 0.
    iterates = itertools.islice(generate_descent_iterates(equation, step_size), 1, _MAX_STEPS + 1)
    for coefficients in iterate_with_progress("neural_pde", iterates, None, progress):
        norm = float(np.linalg.norm(coefficients))
        if not np.isfinite(norm):
            break
        change = float(np.linalg.norm(coefficients - last_coefficients))
        changes.append(change)
        last_coefficients = coefficients

        if change <= _ROUNDING_LEVEL * norm:
            break

        # That level is out of reach if the equation's reaction or source computes in float32. So also stop when the
        # change is small and has stopped falling, compared with the steps before a recent window.
        is_small = change <= _STALL_LEVEL * norm
        earlier_changes = changes[:-_STALL_WINDOW]
        has_stopped_falling = change >= min(earlier_changes, default=np.inf)
        if is_small and has_stopped_falling:
            break
    return last_coefficients, len(changes)


def _fine_tune_network(
    network: CosineNetwork, error: float, coefficients: Grid, method: str, rng: np.random.Generator
) -> tuple[CosineNetwork, float]:
    """Train a cosine network to approximate the full sine series with these `coefficients`.

    `error` is the network's L² distance from the series before the training. `method` is "natural" for natural
    gradients, or "adam".

    Return the better of the trained and the original network, together with its L² error.
    """
    # Besides its input weights, each unit has a bias and an output weight.
    weight_count = network.weights.size + 2 * len(network.outer)
    use_natural_gradients = method == "natural"
    if use_natural_gradients and weight_count > _MAX_NATURAL_GRADIENT_WEIGHTS:
        expected = f"at most {_MAX_NATURAL_GRADIENT_WEIGHTS:,}, or 'adam'"
        raise InputError("polish", got=f"'natural' for {weight_count:,} weights", expected=expected)

    full_network = sine_series_to_network(keep_largest_modes(coefficients, coefficients.size))
    trained, trained_error = distill_cosine_network(network, full_network, rng, use_natural_gradients)
    if trained_error < error:
        return trained, trained_error
    return network, error


def _l2_norm(coefficients: Grid) -> float:
    """Return the L² norm of a sum of sines. A product of d sines has the norm 2^(−d/2)."""
    return 0.5 ** (coefficients.ndim / 2) * float(np.linalg.norm(coefficients))


def relative_error(distance: float, norm: float) -> float:
    """Divide a distance by a norm. The result is 0 for 0/0, and infinite where either is not finite."""
    if not np.isfinite([distance, norm]).all():
        return np.inf
    if norm == 0:
        return 0.0 if distance == 0 else np.inf
    return distance / norm


def _check_method(step_size: float | None, sampled: bool, polish: str | None) -> None:
    if step_size is not None:
        check_positive("step_size", step_size)
        if step_size > 1:
            raise InputError("step_size", got=step_size, expected="at most 1")
    check_flag("sampled", sampled)
    if polish is not None:
        check_choice("polish", polish, ("adam", "natural"))


def _count_coordinates(source: Callable[..., npt.ArrayLike]) -> int:
    """Return the dimension of the problem: the number of arguments that the `source` function requires."""
    expected = "a function of the coordinates, such as lambda x, y: x * y"
    try:
        parameters = inspect.signature(source).parameters.values()
    except TypeError, ValueError:
        raise InputError("source", got=repr(source), expected=expected) from None

    # `*args` and `**kwargs` also have no default. They leave the number open, and are refused by their kind.
    required = [parameter for parameter in parameters if parameter.default is parameter.empty]
    positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    if not required or any(parameter.kind not in positional_kinds for parameter in required):
        raise InputError("source", got="a function whose number of coordinates is open", expected=expected)
    if len(required) > _MAX_DIMENSION:
        raise InputError(
            "source", got=f"a function of {len(required)} coordinates", expected=f"at most {_MAX_DIMENSION}"
        )
    return len(required)


def _count_quadrature_nodes(modes: int) -> int:
    """Return the quadrature nodes along an axis that suffice for the product of a cubic reaction with any mode."""
    return 4 * modes + 8


def _choose_modes(modes: int | None, dimension: int) -> int:
    """Check the number of modes along each axis. The default is 32 in one dimension, and half for each further one."""
    if modes is None:
        return 32 // 2 ** (dimension - 1)
    check_count("modes", modes, 1)

    # This inverts `_count_quadrature_nodes`. The small term keeps an exact root from being rounded down.
    max_nodes_per_axis = _MAX_NODES ** (1 / dimension) + 1e-9
    max_modes = min(_MAX_MODES, int((max_nodes_per_axis - 8) / 4))
    if modes > max_modes:
        raise InputError("modes", got=modes, expected=f"at most {max_modes} in {dimension} dimensions")
    return int(modes)
