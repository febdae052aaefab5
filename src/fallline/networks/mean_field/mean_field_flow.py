"""The flow that the units of a wide layer follow under gradient descent, with particles for their distribution.

N particles with the risk R(θ₁, …, θ_N) move by dθᵢ/dt = −N ∂R/∂θᵢ. Where the data look the same from all directions,
only the lengths of the units' weights count: `radial_risk` is then the risk of one-dimensional particles.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from contextlib import closing

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.scipy.stats import norm
from jaxtyping import Array, Float

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, RunError, call_or_raise_input_error
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running.progress import ProgressBar, check_progress_option
from ...parts.endings import ended

__all__ = ["ParticlePath", "mean_field_flow", "radial_risk"]

# The error of each step, relative to the deviation of the particles in each coordinate and to how far they have moved.
_TOLERANCE = 1e-6
_DEFAULT_RAMP = (-2.5, 7.5, 0.5, 1.5)  # the activation in the example of Mei, Montanari and Nguyen
_MIN_RADIUS = 1e-6  # the formulas divide by the radius

_Risk = Callable[[Array], Array]


@dataclasses.dataclass(frozen=True, eq=False)
class ParticlePath(Result):
    """The particles and their risk at each of the times; a `Result` whose `x` are the last particles.

    `baseline`: the risk at the time 0; `evaluations`: of its gradient. A flow that fails raises an error instead.
    """

    times: Float[np.ndarray, " times"]
    particles: Float[np.ndarray, "times n ..."]
    risks: Float[np.ndarray, " times"]
    baseline: float = np.nan
    evaluations: int = 0
    warnings: tuple[str, ...] = ()

    @property
    def x(self) -> Float[np.ndarray, "n ..."]:
        return self.particles[-1]

    @property
    def status(self) -> Status:
        return ended("mean_field_flow", Ending.CONVERGED, self.evaluations)

    @property
    def quality(self) -> Quality:
        return Quality("risk", float(self.risks[-1]), self.baseline, "the initial point")

    def __str__(self) -> str:
        text = f"At the time {self.times[-1]:g} the risk is {self.risks[-1]:.3g}"
        if len(self.times) > 1:
            text += f", after {self.risks[0]:.3g} at the time {self.times[0]:g}"
        return self.summary(text)


def mean_field_flow(
    risk: _Risk, particles: npt.ArrayLike, times: npt.ArrayLike, *, progress: bool | str = "auto"
) -> ParticlePath:
    """Integrate the gradient flow dθᵢ/dt = −N ∂R/∂θᵢ of N particles θᵢ with the risk R, from the time 0.

    **Arguments:**
    - `risk`: a function of all particles, from a formula or from many data, with a derivative in JAX.
    - `particles`: their initial positions, one in each row.
    - `times`: those at which to record the particles; increasing, from 0 on.
    - `progress`: as for `minimize`.

    **Raises:** `InputError` for arguments that do not fit; `RunError` where the flow cannot be followed to the end.
    """
    check_progress_option(progress)
    if not callable(risk):
        raise InputError("risk", got=trees.describe_array(risk), expected="a function of the particles")
    start = as_floats("particles", particles, "an array with a particle in each row")
    times = np.asarray(as_floats("times", times, "increasing numbers from 0 on", ndim=1), np.float64)
    if np.ndim(start) < 1:
        raise InputError("particles", got=trees.describe_array(start), expected="an array with a particle in each row")
    if times[0] < 0 or np.any(np.diff(times) <= 0) or times[-1] == 0:
        raise InputError("times", got=times, expected="increasing numbers from 0 on, the last one above it")

    output = call_or_raise_input_error(
        "risk", getattr(risk, "__name__", "a function"), lambda: jax.eval_shape(risk, start)
    )
    if getattr(output, "shape", None) != () or not jnp.issubdtype(output.dtype, jnp.floating):
        raise InputError(
            "risk",
            got=f"a function that returns {trees.describe_array(output)}",
            expected="one that returns a real number",
        )

    path, evaluations = _integrate_particle_flow(risk, start, times, progress)
    risks = np.asarray([_evaluate_risk(risk, positions) for positions in path])
    return ParticlePath(times, path, risks, baseline=float(_evaluate_risk(risk, start)), evaluations=evaluations)


def _integrate_particle_flow(
    risk: _Risk, particles: np.ndarray, times: np.ndarray, progress: bool | str
) -> tuple[np.ndarray, int]:
    """Integrate the flow dθᵢ/dt = −N ∂R/∂θᵢ of the N `particles` from the time 0, by adaptive Runge–Kutta steps.

    R is the `risk`. Return the positions at each of the `times`, along a new first axis, and the number of gradients
    that were evaluated.
    """
    from scipy.integrate import solve_ivp

    # The unknowns are the displacements, so that the relative tolerance does not depend on the origin. The absolute
    # tolerance of a coordinate follows the particles' spread in it, or their overall size if they all agree there. It
    # is never below the rounding error of the positions.
    start = np.asarray(particles, np.float64)
    overall_scale = max(float(np.sqrt(np.mean(start**2))), np.finfo(np.float32).tiny)
    coordinate_scales = np.where(np.ptp(start, axis=0) > 0, start.std(axis=0), overall_scale)
    rounding_errors = float(jnp.finfo(particles.dtype).eps) * np.abs(start)
    absolute_tolerance = (_TOLERANCE * coordinate_scales + rounding_errors).ravel()

    with np.errstate(all="ignore"), closing(ProgressBar("mean_field_flow", len(times), progress)) as bar:

        def velocity(time: float, displacement: np.ndarray) -> np.ndarray:
            """Return the velocity as SciPy needs it, flat and in float64, and advance the progress bar."""
            bar.update(int(np.searchsorted(times, time)), f"time {time:.3g}")
            positions = (start + displacement.reshape(start.shape)).astype(particles.dtype)
            return np.asarray(_evaluate_velocity(risk, positions), np.float64).ravel()

        solution = solve_ivp(
            velocity, (0, times[-1]), np.zeros(start.size), t_eval=times, rtol=_TOLERANCE, atol=absolute_tolerance
        )
    if not solution.success or not np.isfinite(solution.y).all():
        raise RunError(f"the flow could not be followed to the time {times[-1]:g}: {solution.message}")

    # SciPy returns a column for each time.
    displacements = solution.y.T.reshape(-1, *start.shape)
    return (start + displacements).astype(particles.dtype), solution.nfev


@functools.partial(jax.jit, static_argnums=0)
def _evaluate_velocity(risk: _Risk, particles: Array) -> Array:
    return -len(particles) * jax.grad(risk)(particles)


@functools.partial(jax.jit, static_argnums=0)
def _evaluate_risk(risk: _Risk, particles: Array) -> Array:
    return risk(particles)


def radial_risk(
    radii: npt.ArrayLike,
    spreads: Sequence[float] = (1.8, 0.2),
    labels: Sequence[float] = (1.0, -1.0),
    ramp: tuple[float, float, float, float] = _DEFAULT_RAMP,
) -> Float[Array, ""]:
    """Compute the squared error of a wide layer that tells centered Gaussians apart, in the limit of many dimensions.

    Class k has the label yₖ and inputs x ~ N(0, τₖ² I). The network predicts (1/N) Σᵢ σ(wᵢᵀx). In many dimensions, only
    the norms rᵢ = ‖wᵢ‖ of its N weight vectors matter. With K classes and G ~ N(0, 1), the risk is

        R = (1/K) Σₖ (yₖ − (1/N) Σᵢ E σ(τₖ rᵢ G))².

    **Arguments:**
    - `radii`: the norms rᵢ, one for each unit.
    - `spreads`: the standard deviations τₖ, one for each class.
    - `labels`: the labels yₖ, one for each class.
    - `ramp`: four numbers (s₁, s₂, t₁, t₂) that define the activation. σ(t) is s₁ for t ≤ t₁, is s₂ for t ≥ t₂, and is
      linear in between.

    **Raises:** `InputError` for arguments that do not fit.
    """
    r = as_floats("radii", radii, "a length for each unit", ndim=1)
    tau = as_floats("spreads", spreads, "a number for each class", ndim=1)
    y = as_floats("labels", labels, "a number for each class", ndim=1)
    if len(tau) != len(y) or np.any(np.asarray(tau) <= 0):
        raise InputError("spreads", got=np.asarray(tau), expected=f"a number above 0 for each of the {len(y)} labels")
    ramp_parameters = np.asarray(as_floats("ramp", ramp, "four numbers (s1, s2, t1, t2)", ndim=1)).tolist()

    # The last two numbers are the ends t₁ < t₂ of the ramp's rise.
    if len(ramp_parameters) != 4 or not ramp_parameters[2] < ramp_parameters[3]:
        raise InputError("ramp", got=ramp, expected="four numbers (s1, s2, t1, t2) with t1 < t2")

    # For class k, the input wᵀx of a unit is Gaussian with the standard deviation τₖ r. Rows are classes and columns
    # are units. The floor on r avoids a division by 0.
    deviations = jnp.maximum(jnp.abs(r), _MIN_RADIUS) * jnp.asarray(tau)[:, None]
    predictions = jnp.mean(_expected_ramp(deviations, *ramp_parameters), axis=1)
    return jnp.mean((jnp.asarray(y) - predictions) ** 2)


def _expected_ramp(deviation: Array, s1: float, s2: float, t1: float, t2: float) -> Array:
    """Compute E σ(z) for z ~ N(0, deviation²), where σ rises linearly from s₁ at t₁ to s₂ at t₂ and is flat outside."""
    slope = (s2 - s1) / (t2 - t1)
    lower = t1 / deviation
    upper = t2 / deviation
    ramp_probability = norm.cdf(upper) - norm.cdf(lower)
    constant_terms = s1 * norm.cdf(lower) + s2 * norm.sf(upper) + (s1 - slope * t1) * ramp_probability
    return constant_terms + slope * deviation * (norm.pdf(lower) - norm.pdf(upper))
