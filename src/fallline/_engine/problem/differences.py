"""`Numerical`: a NumPy function with all its derivatives. This module adds the second ones, within the bounds."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...core.objectives._differences import FLOAT64_EPS, MAX_RELATIVE_STEP, estimate_noise_over_step
from ...core.tracing.sparsity_library import import_asdex
from ..named_arrays import NamedArrays, extract_section, join_sections
from .first_differences import FLOAT32_STEP, TINY, FirstDifferences
from .functions import MAX_DENSE_VARIABLES
from .matrices import Matrix, dense, is_dense
from .numpy_function import FLOAT32_EPS
from .sparsity import Coloring

__all__ = ["Numerical"]

_SECOND_STEP_RATIO = 30.0  # ratio of the steps of second and first differences, about ε^(1/4) / ε^(1/3)
_MAX_COLUMN_ERROR = 0.01  # relative; a column of the Jacobian with a larger error is too near 0 to determine a step
_STEP_GROWTH = 4.0  # of a step that is too short; each trial then gains about one digit of the second difference
_MAX_DIFFERENCED_VARIABLES = 1000  # variables of a dense Hessian from differences of a given gradient
_MAX_ASYMMETRY = 1e-5  # of that Hessian, relative; the differences of an exact gradient have about 1e-10
_FLOAT32_PROBE_STEP = 1e-4  # relative; it changes a function of float32 by a thousand units of rounding
_SECOND_DIFFERENCE_TO_NOISE = 500  # about ε^(−1/3) of float32, which balances the errors of a one-sided stencil
_NOISE_MARGIN = 5.0  # the noise varies between points, and too low an estimate would shorten the steps
_MAX_MOVE_OF_HESSIAN = 1e-3  # of its steps; over so short a move, a Hessian changes by about its own error
_MIN_SAMPLED_VARIABLES = 50  # Below, a second Hessian costs less than the descent.
_NUM_ERROR_SAMPLES = 50  # Even for an error of rank 1, their root mean square is within a factor of 2 of its norm.
_MAX_SAMPLED_ERROR = 0.01  # of the least eigenvalue; a sharper estimate could then change no verdict


class _DifferencedHessian(NamedTuple):
    """An objective's Hessian from second differences of its values, with their center and their steps."""

    x: np.ndarray
    steps: np.ndarray
    matrix: np.ndarray

    def holds_at(self, x: np.ndarray) -> bool:
        """Return whether new differences at `x` could not tell their result from this one."""
        return bool(np.all(np.abs(x - self.x) <= _MAX_MOVE_OF_HESSIAN * self.steps))


class Numerical(FirstDifferences):
    """A function of NumPy vectors, with finite differences in the place of the derivatives that are not given.

    **Arguments:**
    - `function(x)`: returns a vector.
    - `lower`, `upper`: the bounds of x, within which the differences stay.
    - `jacobian(x)`, `curvature(x, weights)`, `product(x, weights, v)`: derivatives in closed form. The curvature is the
      Hessian of the weighted sum of the outputs, and the product multiplies it with v.
    - `magnitude`: the norm of the terms that cancel in the function, such as the targets of residuals.
    - `is_scalar`: whether the function is an objective, whose first derivatives vanish where they matter most.
    """

    def __init__(
        self,
        function: Callable[[np.ndarray], np.ndarray],
        lower: np.ndarray,
        upper: np.ndarray,
        *,
        jacobian: Callable[[np.ndarray], Matrix] | None = None,
        curvature: Callable[[np.ndarray, np.ndarray], Matrix] | None = None,
        product: Callable[[np.ndarray, np.ndarray, np.ndarray], np.ndarray] | None = None,
        magnitude: float = 0.0,
        is_scalar: bool = False,
    ):
        super().__init__(function, lower, upper, magnitude)
        self.is_scalar = is_scalar
        self.given_jacobian = jacobian
        self.given_curvature = curvature
        self.given_product = product
        self.uses_differences = curvature is None and product is None

    def forget_measurements(self) -> None:
        super().forget_measurements()
        self._last_hessian: _DifferencedHessian | None = None

    @property
    def derivatives(self) -> tuple[str, ...]:
        if self.given_jacobian is None:
            return ("finite differences",)
        return ("given first derivatives and their differences" if self.uses_differences else "given derivatives",)

    def has_matrices(self, x: np.ndarray) -> bool:
        max_variables = (
            _MAX_DIFFERENCED_VARIABLES if self.uses_differences and self.given_jacobian else MAX_DENSE_VARIABLES
        )
        return not self.is_scalar or self.given_curvature is not None or len(x) <= max_variables

    def export_state(self) -> NamedArrays:
        """Return the measured steps and errors for a checkpoint, with the last Jacobian by differences."""
        memory = {
            "steps": self.difference_steps.copy(),
            "errors": self._column_errors.copy(),
            "noise": np.array(self.last_noise),
        }
        if self.given_jacobian is None and "jacobian" in self._cache:
            point, memory["jacobian"] = self._cache["jacobian"]  # with today's steps it would come out differently
            memory["point"] = np.frombuffer(point)
        return memory | join_sections({"hessian": self._last_hessian._asdict() if self._last_hessian else {}})

    def restore_state(self, memory: NamedArrays) -> None:
        self.difference_steps = np.array(memory["steps"])
        self._column_errors = np.array(memory["errors"])
        self.last_noise = float(memory["noise"])
        self._cache = {"jacobian": (memory["point"].tobytes(), memory["jacobian"])} if "point" in memory else {}
        hessian = extract_section(memory, "hessian")
        self._last_hessian = _DifferencedHessian(**hessian) if hessian else None

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        """Return the Hessian H of weights · F, or BᵀHB for a basis B: as given, from products, or by differences."""
        if self.is_scalar and self.uses_differences and self.given_jacobian is None and basis is None:
            if not (self._last_hessian and self._last_hessian.holds_at(x)):
                steps = self.second_difference_steps(x)
                self._last_hessian = _DifferencedHessian(x, steps, self._differenced_curvature(x, np.ones(1), None, 1))
            return weights[0] * self._last_hessian.matrix
        if self.uses_differences:
            key = np.concatenate([x, weights, [] if basis is None else basis.ravel()])
            return self._cached("curvature", key, lambda _: self._differenced_curvature(x, weights, basis, 1.0))
        if self.given_curvature is not None:
            matrix = self.given_curvature(x.copy(), weights)
            matrix = matrix if is_dense(matrix) or len(x) > _MAX_DIFFERENCED_VARIABLES else dense(matrix)
        else:
            matrix = np.array([self.products(x, weights)(v) for v in np.eye(len(x))])
        return matrix if basis is None else basis.T @ (matrix @ basis)

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        """Return a matrix as large as the error of the Hessian by differences; None for a given Hessian."""
        if not self.uses_differences:
            return None
        key = np.concatenate([x, weights, [] if basis is None else basis.ravel()])
        fine = self.curvature(x, weights, basis)
        if self.is_scalar and self.given_jacobian is None and basis is None and len(x) >= _MIN_SAMPLED_VARIABLES:
            bound = self._cached("sampled error", x, self._sample_hessian_error)
            if np.isfinite(bound).all():
                return weights[0] * np.diag(bound)
        return fine - self._cached("coarse", key, lambda _: self._differenced_curvature(x, weights, basis, 2.0))

    def _sample_hessian_error(self, x: np.ndarray) -> np.ndarray:
        """Return a diagonal that bounds the Hessian's error E, or NaN unless that is far below the least eigenvalue.

        A second difference along a random v measures vᵀEv. If the entries of v are uniform between −2 and 2, its mean
        square exceeds the squared Frobenius norm of E. The units are those in which the Hessian's diagonal is 1.
        """
        hessian = np.asarray(self.curvature(x, np.ones(1)))
        steps = self.second_difference_steps(x)
        can_move = steps > 0
        if not (can_move.any() and np.isfinite(hessian).all() and np.all(hessian.diagonal()[can_move] > 0)):
            return np.full(len(x), np.nan)
        units = can_move / np.sqrt(np.where(can_move, hessian.diagonal(), 1))
        length = np.min(steps[can_move] / units[can_move]) / 8  # These differences should be the more exact ones.
        offsets = length * units * np.random.default_rng(0).uniform(-2, 2, (_NUM_ERROR_SAMPLES, 1, len(x)))
        errors = [self._second_differences(x, np.ones(1), v, np.abs(v), [0]) - v @ hessian @ v.T for v in offsets]
        error = 2 * np.sqrt(np.mean(np.square(errors))) / length**2
        min_eigenvalue = np.linalg.eigvalsh((units[:, None] * hessian * units)[np.ix_(can_move, can_move)])[0]
        return hessian.diagonal() * (error if error <= _MAX_SAMPLED_ERROR * min_eigenvalue else np.nan)

    def second_difference_noise(self, x: np.ndarray) -> np.ndarray:
        """Return the rounding error of each second difference of values, which a comparison of two steps may miss."""
        if not self.uses_differences or self.given_jacobian is not None:
            return np.zeros(len(x))
        steps = self.second_difference_steps(x)
        return self._value_error / np.where(steps > 0, steps, np.inf) ** 2

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        if self.given_product is not None:
            return lambda v: self.given_product(x.copy(), weights, v.copy())  # type: ignore[misc]
        if not self.uses_differences:
            return super().products(x, weights)
        return lambda v: self._gradient_change(x, weights, v, FLOAT64_EPS ** (1 / 3) * np.maximum(np.abs(x), 1))

    def _gradient_change(self, x: np.ndarray, weights: np.ndarray, v: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """The derivative of Jᵀw along `v`, with no variable moved by more than its step."""
        steps = np.minimum(steps, (self.upper - self.lower) / 2)
        v = np.where(steps > 0, v, 0)
        if not v.any():
            return np.zeros(len(x))
        length = 1 / float(np.max(np.abs(v[v != 0]) / steps[v != 0]))
        offset = length * v
        center = np.clip(x, self.lower + np.abs(offset), self.upper - np.abs(offset))
        ahead, behind = (weights @ self.jacobian(self.clip_to_bounds(center + sign * offset)) for sign in (1, -1))
        return (ahead - behind) / (2 * length)

    def _differenced_curvature(
        self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None, step_factor: float
    ) -> Matrix:
        """Return the Hessian H of the weighted sum of the outputs at `x` by finite differences.

        With a `basis` B of columns, return BᵀHB. All steps are multiplied by `step_factor`, so that a comparison of two
        factors shows the error.
        """
        if basis is None and len(x) <= MAX_DENSE_VARIABLES and not weights.any():  # as for inactive constraints
            return np.zeros((len(x), len(x)))

        if self.given_jacobian is None:
            return self._hessian_from_values(x, weights, basis, step_factor)
        jacobian = self.jacobian(x)
        if self.is_scalar and basis is None:
            return self._hessian_from_gradients(x, weights, step_factor)
        return self._hessian_from_products(x, weights, basis, jacobian, step_factor)

    def _hessian_from_products(
        self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None, jacobian: Matrix, step_factor: float
    ) -> Matrix:
        """Return the Hessian H of Σ weightsᵢ · outputᵢ at `x`, from differences of the Jacobian.

        Each product H v is the change of the weighted gradient along v. With a `basis` B of columns, return BᵀHB
        instead. `jacobian` is the Jacobian at `x`, and `step_factor` multiplies all steps of the differences.
        """
        steps = self._choose_steps_for_jacobian(x, jacobian, step_factor)

        def multiply(vectors: np.ndarray) -> np.ndarray:
            """Return the product of H with each row of `vectors`."""
            return np.array([self._gradient_change(x, weights, v, steps) for v in vectors])

        # For a sparse Jacobian J, the pattern of JᵀJ contains that of H. The optional library asdex groups (colors) its
        # columns. One product for each group, with the 0/1 vectors `seeds`, then determines H.
        if basis is None and not is_dense(jacobian) and import_asdex():
            coloring = Coloring.of_hessian(abs(jacobian).T @ abs(jacobian))
            products = multiply(coloring.seeds)
            return coloring.matrix(products)

        columns = np.eye(len(x)) if basis is None else basis
        hessian = multiply(columns.T) @ columns
        return (hessian + hessian.T) / 2

    def _choose_steps_for_jacobian(self, x: np.ndarray, jacobian: Matrix, step_factor: float) -> np.ndarray:
        """Return each variable's step for differences of the Jacobian at `x`, multiplied by `step_factor`."""
        length_scales = np.maximum(np.abs(x), 1)

        # Shorten the length scale of a sensitive variable to (size of the function) / ‖its column of J‖. This is the
        # distance over which the variable changes the function by the function's own size.
        if is_dense(jacobian):
            column_norms = np.linalg.norm(jacobian, axis=0)
            size_of_terms = np.linalg.norm(self.values(x)) + self.magnitude  # including the terms that cancel
            typical_contribution = np.median(column_norms * np.abs(x))  # of one variable xᵢ to the output
            function_size = float(size_of_terms + typical_contribution)

            # Where both x and the function are 0 up to rounding, their sizes give no length.
            if self.magnitude or function_size > FLOAT64_EPS**0.5 * np.median(column_norms):
                length_scales = np.fmin(length_scales, function_size / column_norms)
        return step_factor * FLOAT64_EPS ** (1 / 3) * length_scales

    def _hessian_from_gradients(self, x: np.ndarray, weights: np.ndarray, step_factor: float) -> np.ndarray:
        """Return the Hessian of the weighted objective at `x`, from differences of the given gradient.

        If `step_factor` is 1, each variable's step is chosen adaptively and stored. Otherwise the stored steps are
        multiplied by `step_factor`.
        """

        def weighted_gradient(point: np.ndarray) -> np.ndarray:
            return weights @ self.given_jacobian(point)  # type: ignore[misc]

        gradient_at_x = weights @ self.jacobian(x)
        rounding_error = FLOAT64_EPS * float(np.linalg.norm(gradient_at_x))

        # `_column_errors` holds the measured noise of the user's derivatives, and is 0 until it has been measured.
        noise = max(rounding_error, float(np.linalg.norm(weights * self._column_errors)), TINY)
        adapts_steps = step_factor == 1

        hessian = np.zeros((len(x), len(x)))
        for i in np.flatnonzero(self.lower < self.upper).tolist():
            if adapts_steps:
                hessian[i], self.difference_steps[i], _ = self._partial_derivative(
                    weighted_gradient, x, gradient_at_x, i, noise, uses_five_points=False
                )
            else:
                unit_vector = np.eye(1, len(x), i)[0]
                hessian[i] = self._gradient_change(x, weights, unit_vector, step_factor * self.difference_steps)

        # An asymmetric result may come from a noisy gradient, such as a gradient that is computed in float32.
        is_symmetric = self._is_nearly_symmetric(hessian)
        is_noise_known = self._column_errors.any()
        if adapts_steps and not is_symmetric and not is_noise_known:
            measured_noise = estimate_noise_over_step(
                weighted_gradient, x, gradient_at_x, self.lower, self.upper, _FLOAT32_PROBE_STEP
            )

            # The noise matters if it is not negligible beside the typical change of the gradient over one step. Then
            # store it and start again. The second call finds the noise known, and so does not recurse.
            if measured_noise > _MAX_ASYMMETRY * np.linalg.norm(hessian * self.difference_steps[:, None]) / len(x):
                self._adapt_to_noisy_gradient(x, weights, measured_noise)
                return self._hessian_from_gradients(x, weights, step_factor)
        return (hessian + hessian.T) / 2

    def _is_nearly_symmetric(self, hessian: np.ndarray) -> bool:
        """Return whether a Hessian from finite differences is nearly symmetric in the variables that are not fixed."""
        is_free = self.lower < self.upper
        free_block = hessian[:, is_free][is_free]
        return bool(np.linalg.norm(free_block - free_block.T) <= _MAX_ASYMMETRY * np.linalg.norm(free_block))

    def _adapt_to_noisy_gradient(self, x: np.ndarray, weights: np.ndarray, noise: float) -> None:
        """Record the measured `noise` of the weighted gradient, and switch to the longer steps that suit float32."""
        self._column_errors[:] = _NOISE_MARGIN * noise / np.sqrt(len(x)) / np.linalg.norm(weights)
        self.difference_steps[:] = FLOAT32_STEP * np.maximum(np.abs(x), 1)
        self._cache.pop("noise", None)

    def _hessian_from_values(
        self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None, step_factor: float
    ) -> Matrix:
        """Return the Hessian H of the weighted sum of the outputs at `x`, from second differences of the values.

        With a `basis` B of columns, return BᵀHB. All steps are multiplied by `step_factor`.
        """
        variable_steps = step_factor * self.second_difference_steps(x)

        # The directions are the rows of this matrix. A fixed variable has the step 0, and does not move.
        all_directions = np.eye(len(x)) if basis is None else basis.T
        directions = np.where(variable_steps > 0, all_directions, 0)

        # Rescale each direction d to an offset, in which the variable that moves most moves by exactly its step:
        #     offset = d / maxᵢ(|dᵢ| / stepᵢ).
        max_step_ratios = np.max(
            np.abs(directions) / np.where(variable_steps > 0, variable_steps, 1), axis=1, initial=0
        )
        can_move = max_step_ratios > 0
        rescaling_factors = 1 / np.where(can_move, max_step_ratios, 1)
        offsets = directions * rescaling_factors[:, None]

        # The differences must keep away from the bounds, by how far each offset moves each variable. With a basis,
        # both offsets of a mixed difference may move every variable, so use twice its largest move.
        moves = np.abs(offsets)
        if basis is not None:
            moves = np.broadcast_to(2 * np.max(moves, axis=0), offsets.shape)

        # Compute offsetᵢᵀ H offsetⱼ, and undo the rescaling.
        offset_products = self._second_differences(
            x, weights, offsets, moves, indices=np.flatnonzero(can_move).tolist()
        )
        return offset_products / np.outer(rescaling_factors, rescaling_factors)

    def second_difference_steps(self, x: np.ndarray) -> np.ndarray:
        """Return each variable's step for second differences at `x`, derived from its step for first differences."""
        if self._last_hessian and self._last_hessian.holds_at(x):  # Its error needs the steps that it was made with.
            return self._last_hessian.steps
        self.jacobian(x)  # This call measures `self.difference_steps`.

        # Second differences need longer steps. The five-point steps of an objective are long enough already.
        steps = self.difference_steps * (1 if self.is_scalar else _SECOND_STEP_RATIO)
        max_steps = np.minimum(MAX_RELATIVE_STEP * np.maximum(np.abs(x), 1), (self.upper - self.lower) / 9)
        steps = np.minimum(steps, max_steps)
        if self.is_scalar and self.output_epsilon == FLOAT32_EPS:
            return self._cached("second steps", np.append(x, steps), lambda _: self._shorten_for_float32(x, steps))
        if not self.is_scalar:
            key = np.append(x, steps)
            return self._cached("second steps", key, lambda _: self._lengthen_where_flat(x, steps, max_steps))
        return steps

    def _lengthen_where_flat(self, x: np.ndarray, steps: np.ndarray, max_steps: np.ndarray) -> np.ndarray:
        """Return longer `steps` for a vector function's second differences, in variables whose derivatives vanish.

        The steps were chosen for the relative error of the first derivative. Where that derivative is 0, they can be so
        short that the curvature is lost in rounding.
        """
        jacobian = self.jacobian(x)
        noise = max(self._bound_value_error(x, self.values(x)), self._estimate_term_error(x, jacobian))
        min_difference = noise / self.output_epsilon ** (1 / 3)  # This balances the errors of a one-sided stencil.
        is_flat = self._column_errors > _MAX_COLUMN_ERROR * np.linalg.norm(jacobian, axis=0)

        def is_lost_in_noise(offset: np.ndarray) -> bool:
            center = np.clip(x, self.lower + offset, self.upper - offset)
            behind, middle, ahead = (self.probe(self.clip_to_bounds(center + sign * offset)) for sign in (-1, 0, 1))
            return bool(np.linalg.norm(behind - 2 * middle + ahead) < min_difference)

        steps = steps.copy()
        for i in np.flatnonzero(is_flat).tolist():
            unit_vector = np.eye(1, len(x), i)[0]
            while 0 < steps[i] < max_steps[i] and is_lost_in_noise(steps[i] * unit_vector):
                steps[i] = min(_STEP_GROWTH * steps[i], max_steps[i])
        return steps

    def _shorten_for_float32(self, x: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """Return shorter `steps` for an objective's second differences, if their truncation error exceeds their noise.

        The steps were chosen along the axes. In float32 they are so long that mixed higher derivatives matter too.
        """

        def second_difference(offset: np.ndarray) -> float:
            return self._second_differences(x, np.ones(1), offset[None], spans=offset[None], indices=[0]).item()

        # On a quadratic, half of an offset gives a quarter of the second difference.
        along_axes = np.abs([second_difference(offset) for offset in np.diag(steps)])
        truncation_error = abs(second_difference(steps) - 4 * second_difference(steps / 2))
        if not truncation_error > along_axes.sum() / _SECOND_DIFFERENCE_TO_NOISE:
            return steps
        target = _SECOND_DIFFERENCE_TO_NOISE * self._value_error
        return steps * np.sqrt(target / np.maximum(along_axes, target))

    def _second_differences(
        self, x: np.ndarray, weights: np.ndarray, offsets: np.ndarray, spans: np.ndarray, indices: list[int]
    ) -> np.ndarray:
        """Return the matrix of dᵢᵀ H dⱼ for the rows dᵢ of `offsets`, by second differences.

        H is the Hessian of the weighted sum f of the outputs. The entries follow by polarization from

            dᵀHd ≈ f(c + d) − 2f(c) + f(c − d).

        The center c is `x`, moved away from the bounds if necessary.

        **Arguments:**
        - `spans`: a row for each offset, with the distance that the center must keep from the bounds.
        - `indices`: the rows and columns that are computed. All other entries are 0.
        """
        center_values = {x.tobytes(): self.values(x)}
        is_interior = bool(np.all((self.lower + spans <= x) & (x <= self.upper - spans)))

        def center_for(i: int, j: int) -> np.ndarray:
            if is_interior:
                return x
            margin = np.maximum(spans[i], spans[j])
            return np.clip(x, self.lower + margin, self.upper - margin)

        def second_difference(offset: np.ndarray, center: np.ndarray) -> float:
            key = center.tobytes()
            if key not in center_values:
                center_values[key] = self.probe(center)
            forward_change = self.probe(self.clip_to_bounds(center + offset)) - center_values[key]
            backward_change = self.probe(self.clip_to_bounds(center - offset)) - center_values[key]
            return float(weights @ (forward_change + backward_change))

        matrix = np.zeros((len(offsets), len(offsets)))
        for position, i in enumerate(indices):
            matrix[i, i] = second_difference(offsets[i], center_for(i, i))
            for j in indices[:position]:
                center = center_for(i, j)
                q_of_sum = second_difference(offsets[i] + offsets[j], center)

                # Let q(d) = dᵀHd. If the diagonal entries i and j have the same center, they can be reused:
                #     entry = (q(dᵢ + dⱼ) − q(dᵢ) − q(dⱼ)) / 2.
                # Otherwise one more difference is needed: entry = (q(dᵢ + dⱼ) − q(dᵢ − dⱼ)) / 4.
                if is_interior or np.array_equal(center_for(i, i), center_for(j, j)):
                    matrix[i, j] = (q_of_sum - matrix[i, i] - matrix[j, j]) / 2
                else:
                    matrix[i, j] = (q_of_sum - second_difference(offsets[i] - offsets[j], center)) / 4
                matrix[j, i] = matrix[i, j]
        return matrix
