"""`Examination`: the tests' state at a point. Its `face` is the objective in the scaled free variables x / `units`."""

import dataclasses
import functools
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ....core.results.calls import Calls
from ...problem.matrices import Matrix
from ...rounding import POINT_ERROR_IN_EPSILONS, SUM_ERROR_IN_EPSILONS
from ..budget import Budget
from ..measurements import FreeHessian, LowerPoint, Measurements
from .face import Face, Product, deflate
from .lanczos import estimate_norm
from .spectrum import Spectrum
from .units import choose_units, estimate_curvatures, measure_curvatures

if TYPE_CHECKING:
    from ..at_kinks.traced import KinkState

__all__ = ["MAX_ORDINARY_POINT_NORM", "DescentStep", "Examination", "ExaminationSettings", "draw_unit_vector"]

MAX_ORDINARY_POINT_NORM = 100.0  # beyond this, the size of a point may be only the distance to its origin
_NUM_NOISE_PROBES = 6  # values whose range shows their rounding error to about a factor 2
_NORM_ESTIMATE_STEPS = 6  # of Lanczos' method, which finds the largest eigenvalue to about a tenth in so many
_NORM_STEPS_FROM_SAMPLE = 2  # They start from a sample's leading eigenvector, which is nearly the true one.
_PRODUCT_ERROR_MARGIN = 3  # times the defect of linearity that one triple of products shows
_MAX_FORWARD_ERROR = 0.1  # of the curvature that counts as 0, so that differences hardly widen that tolerance
_MIN_STEP_SCALE = 1e-15  # A point of a smaller norm is 0 in any units, and needs no shorter trial steps.

# Rescaled, a curvature of −1e-4 · ‖H‖ then lowers the value by about the tolerance over the size of its variable.
_CURVATURE_FLOOR_IN_TOLERANCES = 1e3


@dataclasses.dataclass(frozen=True)
class ExaminationSettings:
    """How the curvature is to be measured within the user's limits.

    **Fields:**
    - `budget`: holds these limits, and the user's problem, whose precision sets the rounding error of the point.
    - `uses_dense_hessian`: whether all eigenvalues are computed. Otherwise Lanczos' method runs within the budget.
    - `has_cheap_hessian`: whether the problem offers the Hessian as a matrix at no cost that counts.
    - `sample_hessian`: an approximation of the Hessian, which preconditions Lanczos' method.
    - `known_hessian`: the Hessian, if a factorization has computed it already.
    """

    tolerance: float
    budget: Budget
    uses_dense_hessian: bool
    has_cheap_hessian: bool
    sample_hessian: np.ndarray | None
    known_hessian: Matrix | None


class DescentStep(NamedTuple):
    """A point below the examined one: `step` along the unit vector `direction`, lower by `decrease`."""

    direction: np.ndarray
    step: float
    decrease: float


def draw_unit_vector(random: np.random.Generator, n: int) -> np.ndarray:
    """Return a random unit vector of length n."""
    v = random.standard_normal(n)
    return v / np.linalg.norm(v)


class Examination:
    """The state of the tests of the center of a `face`. They fill in `measurements`, which are in the user's units.

    All other numbers are in the face's variables u, in which `hessian_norm` is ‖H‖. `point_scale` is the norm of the
    point, or a length that the Hessian suggests if that is more. `step_tolerance` is the relative distance up to which
    the point counts as being at a minimum.

    The derivatives are those of `smooth_face`. That is the face itself, or on kinks the smooth piece along them.
    """

    def __init__(self, face: Face, settings: ExaminationSettings):
        """Compute the value and the gradient at the center. The later tests fill in the other attributes."""
        self.face = face
        self.smooth_face = face
        self.settings = settings
        self.limits = settings.budget.limits
        self.random = self.limits.random_generator()
        self.machine_epsilon = settings.budget.problem.machine_epsilon
        self.dtype = face.problem.dtype
        self.n = face.n
        self.step_tolerance = settings.tolerance**0.5
        self.lower_bound = face.problem.lower_bound
        self._earlier_products = face.problem.objective.calls["hvp"]

        self.hessian: np.ndarray | None = None
        self.hessian_norm = 0.0
        self.zero_curvature = 0.0  # the largest magnitude that counts as 0
        self.gradient_error = 0.0  # of finite differences
        self.product_error = 0.0
        self.spectrum: Spectrum | None = None
        self.kink_state: KinkState | None = None
        self.lower_point: LowerPoint | None = None
        self.reason_suffix = ""  # text to append to the explanation of the verdict

        self.value, self.gradient = face.value_and_gradient(np.zeros(self.n))
        self.summation_error = SUM_ERROR_IN_EPSILONS * self.machine_epsilon * abs(self.value)
        self._locate_point()
        self.measurements = Measurements(
            value=self.value,
            tolerance=settings.tolerance,
            dimension=self.n - len(face.normals),
            gradient_norm=self.gradient_norm,
            lower_bound=self.lower_bound,
            multipliers=face.multipliers,
        )

    def _locate_point(self) -> None:
        """Set the point in the face's units, and its norm."""
        self.flat_point = self.face.point

        # Divide by the largest entry (at least 1) before squaring, so that the norm cannot overflow.
        overflow_guard = float(np.max(np.abs(self.flat_point), initial=1.0))
        self.point_norm = overflow_guard * float(np.linalg.norm(self.flat_point / overflow_guard))
        self.point_scale = max(self.point_norm, 1.0)

    @property
    def gradient_norm(self) -> float:
        """The norm of the gradient."""
        return float(np.linalg.norm(self.gradient))

    @property
    def num_products(self) -> int:
        """The number of products with the Hessian that this examination has taken."""
        return self.face.problem.objective.calls["hvp"] - self._earlier_products

    def count(self, calls: Calls) -> None:
        """Count the calls of programs that are not the problem's own."""
        self.face.problem.objective.calls.update(calls.as_dict())

    # ---- units and the Hessian's scale -------------------------------------------------------------

    def measure_scales(self) -> None:
        """Rescale the variables, and measure ‖H‖ and the errors of the derivatives."""
        unscaled_gradient = self.gradient
        self._equilibrate()
        self.measure_hessian_norm()
        self._measure_derivative_errors()

        # If Hessian products by forward differences are too inexact, undo the scaling and start over with exact ones.
        max_error = _MAX_FORWARD_ERROR * self.limits.curvature_tolerance * self.hessian_norm
        if self.face.takes_forward_products and not self.product_error <= max_error:
            self.face.takes_forward_products = False
            self.face.set_units(np.ones(self.n))
            self._locate_point()
            self.product_error = 0.0
            self.restrict_to_piece(self.face, unscaled_gradient)
            self.measure_scales()

    def _equilibrate(self) -> None:
        """Estimate the curvature along each variable, and rescale the variables so that these become about equal."""
        face = self.face
        settings = self.settings

        # Curvatures below the floors may be rounding errors. A dense Hessian without a high cost needs no floors.
        sizes = np.maximum(np.abs(self.flat_point), 1)
        floors = _CURVATURE_FLOOR_IN_TOLERANCES * settings.tolerance * abs(self.value) / sizes**2
        if settings.uses_dense_hessian and not face.problem.route.descends_first:
            floors = np.zeros(self.n)

        if settings.uses_dense_hessian:
            self.hessian = self._form_hessian()
            if face.problem.constraints is None:
                self.measurements.free_hessian = FreeHessian(face.is_free, self.hessian)
            curvatures = measure_curvatures(self.hessian)
        elif settings.sample_hessian is not None:
            curvatures = measure_curvatures(face.restrict_matrix(settings.sample_hessian))
        else:
            curvatures = estimate_curvatures(face.hessian_product(), floors, self.random)

        units = choose_units(curvatures, floors, face.jacobian, self.dtype)
        self._rescale(units)

        free_curvatures = curvatures if self.hessian is None else np.abs(self.hessian.diagonal()) / units**2
        all_curvatures = np.full(len(face.center), np.inf)  # A variable on its bound counts as infinitely stiff.
        all_curvatures[face.is_free] = free_curvatures
        self.measurements.record_flatness(curvatures=all_curvatures)

    def _rescale(self, units: np.ndarray) -> None:
        """Convert the point and its derivatives from the user's variables x to x / `units`."""
        self.face.set_units(units)
        self._locate_point()
        self.gradient = deflate(units * self.gradient, self.face.normals)
        if self.hessian is not None:
            self.hessian = units[:, None] * self.hessian * units

    def _form_hessian(self) -> np.ndarray:
        settings = self.settings
        if settings.known_hessian is not None:
            return self.face.restrict_matrix(settings.known_hessian)
        return self.face.hessian_matrix() if settings.has_cheap_hessian else self.face.hessian_from_products()

    @functools.cached_property
    def _center_product(self) -> Product:
        return self.smooth_face.hessian_product()

    def hessian_times(self, v: np.ndarray) -> np.ndarray:
        """Return the product of the Hessian with a vector."""
        return self._center_product(v) if self.hessian is None else self.hessian @ v

    def restrict_to_piece(self, piece: Face, gradient: np.ndarray) -> None:
        """Take all further derivatives from a smooth `piece` of the objective, which has this `gradient`."""
        self.smooth_face = piece
        self.gradient = gradient
        vars(self).pop("_center_product", None)
        self.hessian = piece.hessian_from_products() if self.settings.uses_dense_hessian else None

    def measure_hessian_norm(self) -> None:
        """Estimate ‖H‖ on the constraints' tangent space by Lanczos steps. It is NaN if the Hessian is not finite."""
        normals = self.face.normals

        def multiply(v: np.ndarray) -> np.ndarray:
            return deflate(self.hessian_times(deflate(v, normals)), normals)

        steps = _NORM_ESTIMATE_STEPS if self.hessian is None else 4 * _NORM_ESTIMATE_STEPS
        start = self.random.standard_normal(self.n)
        if self.settings.sample_hessian is not None:  # The Hessian of subsampled data gives a better start.
            eigenvalues, vectors = np.linalg.eigh(self.face.restrict_matrix(self.settings.sample_hessian))
            start = vectors[:, np.argmax(np.abs(eigenvalues))].copy()
            steps = _NORM_STEPS_FROM_SAMPLE
        self.set_hessian_norm(estimate_norm(multiply, start, min(steps, self.n)))

    def set_hessian_norm(self, hessian_norm: float) -> None:
        """Take an estimate of ‖H‖. The length 1 is none of the problem's, so it serves only where no other does."""
        self.hessian_norm = hessian_norm
        if hessian_norm > 0:
            length_of_value = float(np.sqrt(2 * abs(self.value) / hessian_norm))
            self.point_scale = max(self.point_norm, min(length_of_value, 1.0)) or 1.0

    # ---- errors ------------------------------------------------------------------------------------

    def _measure_derivative_errors(self) -> None:
        """Measure the errors that finite differences leave in the gradient and in a product with a unit vector."""
        face = self.face
        objective = face.problem.objective
        gradient_errors = objective.gradient_error(face.center)
        self.gradient_error = float(np.linalg.norm(face.to_face_gradient(gradient_errors)))

        if self.settings.uses_dense_hessian and self.settings.has_cheap_hessian:
            hessian_error = objective.hessian_error(face.center)
            if hessian_error is not None:
                self.product_error = float(np.linalg.norm(face.restrict_matrix(hessian_error)))
        elif face.takes_forward_products:
            self.product_error = self._measure_forward_error()
        elif not all(function.has_exact_products for function in face.problem.unstacked_functions):
            self.product_error = self._measure_linearity_defect()
        self.measurements.gradient_error = float(np.linalg.norm(gradient_errors[face.is_free]))
        self.measurements.product_error = self.product_error

    def _measure_forward_error(self) -> float:
        """Compare a forward with a backward difference. The worst row counts, since a mean would hide one variable."""
        signs = self.random.choice([-1.0, 1.0], self.n)
        mismatch = np.max(np.abs(self.hessian_times(signs) + self.hessian_times(-signs)))

        # Both steps are rounded alike, so the comparison does not show that error.
        relative_step_error = self.machine_epsilon * np.max(np.abs(self.flat_point)) / self.face.forward_step
        return float(mismatch + relative_step_error * self.hessian_norm)

    def _measure_linearity_defect(self) -> float:
        """Return a multiple of ‖Hu + Hv − H(u + v)‖ for random unit vectors, or 0 if rounding explains it."""
        u = draw_unit_vector(self.random, self.n)
        v = draw_unit_vector(self.random, self.n) / 2  # In one dimension, u + v would otherwise be 0 or 2u.
        defect = float(np.linalg.norm(self.hessian_times(u) + self.hessian_times(v) - self._center_product(u + v)))
        is_rounding_error = defect <= SUM_ERROR_IN_EPSILONS * self.machine_epsilon * self.hessian_norm
        return 0.0 if is_rounding_error else _PRODUCT_ERROR_MARGIN * defect

    @property
    def gradient_noise(self) -> float:
        """The size of the gradient's error."""
        terms = self.hessian_norm * self.point_scale + self.face.gradient_terms
        return 10 * self.machine_epsilon * terms + self.gradient_error

    @functools.cached_property
    def _rise_over_sizes(self) -> float:
        """½ Σ Hᵢᵢ xᵢ²: the mean rise of the quadratic model when each variable moves by its own size."""
        sizes = np.abs(self.flat_point) if self.flat_point.any() else np.ones(self.n)
        if self.hessian is not None:
            return 0.5 * float(np.abs(self.hessian.diagonal()) @ sizes**2)

        # Hutchinson's estimate, from one vector of random signs.
        v = sizes / self.point_scale * self.random.choice([-1.0, 1.0], self.n)
        return 0.5 * float(np.square(self.point_scale)) * abs(float(np.nan_to_num(v @ self.hessian_times(v))))

    def rise_from_rounding(self, num_epsilons: float = POINT_ERROR_IN_EPSILONS) -> float:
        """How far the value rises from a minimum when each variable is off by so many units of rounding."""
        return (num_epsilons * self.machine_epsilon) ** 2 * self._rise_over_sizes

    def value_rounding_error(self, value: float) -> float:
        """The largest error of the value at a minimum: of the sum itself, and since the point is rounded too."""
        return SUM_ERROR_IN_EPSILONS * self.machine_epsilon * abs(value) + self.rise_from_rounding()

    @functools.cached_property
    def value_noise(self) -> float:
        """The measured rounding error of the value: how it scatters when the point changes in its last bits."""
        return self.measure_scatter(num_epsilons=2)

    def measure_scatter(self, num_epsilons: int) -> float:
        """Return the range of the values about their linear model, if the point is off by so many units of rounding."""
        errors = [0.0]
        for _ in range(_NUM_NOISE_PROBES):
            offsets = self.random.integers(-num_epsilons, num_epsilons + 1, self.n)
            moved_point = self.flat_point * (1 + self.machine_epsilon * offsets)
            shift = moved_point.astype(self.dtype) - self.flat_point
            errors.append(self.smooth_face.value(shift) - self.value - float(shift @ self.gradient))
        return float(np.ptp(errors)) if np.isfinite(errors).all() else 0.0

    # ---- values around the point -------------------------------------------------------------------

    @property
    def trial_steps(self) -> np.ndarray:
        """Trial step lengths, ascending by factors of 2: from the finest feature to far beyond the point's size."""
        longest = 16 * max(self.point_norm, 1.0)
        shortest = max(self.point_scale, _MIN_STEP_SCALE) * 2.0 ** (-59 if self.settings.has_cheap_hessian else -27)
        return longest * 2.0 ** np.arange(np.ceil(np.log2(shortest / longest)), 1)

    def measure_decrease(self, shift: np.ndarray) -> float:
        """Return f(x) − f(x + shift), or −∞ where the value is not finite."""
        value = self.face.value(shift)
        return self.value - value if np.isfinite(value) else -np.inf

    def record_descent(self, descent: DescentStep | None) -> str:
        """Store a lower point, and return a phrase about it for the reason."""
        x = None if descent is None else self.face.point_at(descent.step * descent.direction)
        if descent is None or x is None:
            return ""
        self.lower_point = LowerPoint(x, descent.decrease)
        distance = float(np.linalg.norm(x - self.face.center))
        return f"; but at a distance of {distance:.1e} the value is lower by {descent.decrease:.2g}"
