"""A verdict on a point, with its evidence."""

from __future__ import annotations

import dataclasses
import enum
from typing import Any, Literal

from jaxtyping import PyTree

from ..errors import join_first_names
from ._outcome import Outcome
from .calls import Calls

__all__ = ["Certificate", "Verdict"]

_MAX_LISTED_MULTIPLIERS = 6  # so that they fit in about one line


class Verdict(enum.StrEnum):
    """What kind of point it is. `inconclusive` means that the evidence or the precision does not suffice."""

    NOT_STATIONARY = "not stationary"
    STRICT_SADDLE = "strict saddle"
    SECOND_ORDER_STATIONARY = "second-order stationary to tolerance"
    LOCAL_MINIMUM = "local minimum"
    MINIMUM_MODULO_SYMMETRY = "minimum modulo symmetry"
    GLOBAL_MINIMUM = "global minimum"
    INCONCLUSIVE = "inconclusive"


@dataclasses.dataclass(frozen=True, eq=False)
class Certificate(Outcome):
    """What kind of point `x` is, and the numbers that show it.

    **The verdict and its reason:** `verdict`, `reason` (one sentence); `obstacle`: "kink" or "plateau" where finite
    differences or the values around the point have shown one, and it has prevented a verdict; "corner" at a minimum
    along the active limits that lacks a proof, since they are degenerate or have too many faces; "asymptote"
    where variables run away; "budget" where the allowed products did not suffice.

    **First order:** `value`; `gradient_norm`; `gradient_scale`: the gradient counts as zero at
    `tolerance` times this, which is usually ‖H‖ · max(‖x‖, 1). `predicted_decrease`: what Newton's step would
    still gain; None where it was not computed.

    **Second order** (on the complement of the declared symmetry, dimension `dimension`):
    - `rayleigh`: vᵀHv for the unit vector `direction`, and `residual` = ‖Hv − (vᵀHv)v‖: the point has
      an eigenvalue within `residual` of `rayleigh`, and λ_min is at most `rayleigh`.
    - `lower`: a lower bound of λ_min. `method` says how it was found: "dense" (eigenvalues) or "factorization" (the
      inertia of LDLᵀ), in which rounding errors are included, or "lanczos"
      (holds with probability at least 1 − `failure_probability`, from `lanczos_steps` steps with a random
      start, and `spread`, the range of the spectrum).
    - `curvature_tolerance`: the negative curvature that counts as zero: the given relative tolerance times ‖H‖. A
      curvature counts as positive if `lower` is, however small that is.
    - `symmetry_dimension`: the number of directions left out because the objective declares them symmetric;
      `symmetry_residual`: the largest ‖Ht‖/‖H‖ measured on unit tangents t (None without symmetry, and at kinks).

    **Finite differences** (`Oracles`): `gradient_error`, `product_error`: measured errors of the gradient and
    of a Hessian–vector product with a unit vector. Smaller gradients and curvatures count as zero. Both are 0 for exact
    derivatives.

    **Nearby:** `distance`: a minimum is proved to lie within this distance of `x`, by Newton's step (Kantorovich's
    theorem); None where that was not proved. `smooth_radius`: the approximate distance to the nearest nondifferentiable
    point (kink); None where the objective has none.

    **Bounds and constraints:** `multipliers`: the Lagrange multipliers of the active bounds and constraints, by the
    name of the variable or the number of the constraint;
    `infeasibility`: how far the constraints are from being met, relative to their change when each variable moves by
    its own size (None without constraints).

    **Negative-curvature direction:** `direction` (a pytree like `x`, unit norm) and `step`: f(x + step·direction) was
    measured to be `decrease` below f(x). None where no such direction was found.
    """

    verdict: Verdict
    reason: str
    x: PyTree = dataclasses.field(repr=False)
    value: float
    gradient_norm: float
    gradient_scale: float
    tolerance: float
    dimension: int
    lower_bound: float | None = None
    value_tolerance: float | None = None
    rayleigh: float | None = None
    residual: float | None = None
    lower: float | None = None
    largest: float | None = None
    spread: float | None = None
    curvature_tolerance: float | None = None
    method: str | None = None
    lanczos_steps: int | None = None
    failure_probability: float | None = None
    symmetry_dimension: int = 0
    symmetry_residual: float | None = None
    gradient_error: float = 0.0
    product_error: float = 0.0
    distance: float | None = None
    smooth_radius: float | None = None
    multipliers: dict[str, float] = dataclasses.field(default_factory=dict)
    infeasibility: float | None = None
    direction: PyTree | None = dataclasses.field(default=None, repr=False)
    step: float | None = None
    decrease: float | None = None
    calls: Calls = dataclasses.field(default_factory=Calls)
    seconds: float = 0.0
    obstacle: Literal["kink", "plateau", "corner", "asymptote", "budget"] | None = None
    predicted_decrease: float | None = None

    @property
    def is_minimum(self) -> bool:
        """Whether the verdict is one of the three minima."""
        return self.verdict in (Verdict.LOCAL_MINIMUM, Verdict.MINIMUM_MODULO_SYMMETRY, Verdict.GLOBAL_MINIMUM)

    @property
    def held(self) -> str:
        """The active bounds and constraints, with their multipliers, in words."""
        entries = [f"{name} (multiplier {value:.2g})" for name, value in self.multipliers.items()]
        return join_first_names(entries, _MAX_LISTED_MULTIPLIERS)

    def evidence(self) -> dict[str, Any]:
        """The numbers as a flat dictionary of plain Python values, without the point and the direction."""
        omitted = {"x", "direction", "calls"}
        numbers = {
            field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.name not in omitted
        }
        numbers["verdict"] = str(self.verdict)
        return {**numbers, "calls": self.calls.as_dict()}

    def __str__(self) -> str:
        rows = [*self._first_order_rows(), *self._second_order_rows(), *self._neighborhood_rows()]
        rows.append(("calls", f"{self.calls}, {self.seconds:.2f} s"))
        lines = [f"  {label:<17}{text}" for label, text in rows]
        return "\n".join([f"{self.verdict}: {self.reason}", *lines])

    def _first_order_rows(self) -> list[tuple[str, str]]:
        """Return the labels and texts of the printed rows on the value and the gradient."""
        rows = [("value", f"{self.value:.10g}")]
        if self.lower_bound is not None:
            text = f"{self.lower_bound:.10g}"
            if self.value_tolerance is not None:
                text += f"  (tolerance {self.value_tolerance:.1e})"
            rows.append(("lower bound", text))

        threshold = self.tolerance * self.gradient_scale
        rows.append(("gradient norm", f"{self.gradient_norm:.3e}  (tolerance {threshold:.1e})"))
        return rows

    def _second_order_rows(self) -> list[tuple[str, str]]:
        """Return the labels and texts of the printed rows on the Hessian, and on the errors of finite differences."""
        rows = []

        # The first row gives the Rayleigh quotient of the approximate eigenvector v, with the residual ‖Hv − (vᵀHv)v‖
        # and the threshold that has decided. A positive curvature only has to exceed its error, down to the bound.
        curvature = self.rayleigh
        if curvature is not None:
            threshold = self.curvature_tolerance
            if self.lower is not None and self.lower > 0:
                threshold = max(curvature - self.lower, 0)
            accuracy = f"residual {self.residual:.1e}; tolerance {threshold:.1e}"
            rows.append(("curvature", f"{curvature:.6e} along the lowest eigenvector v  ({accuracy})"))

        eigenvalue_bound = self.lower
        if eigenvalue_bound is not None:
            rows.append(("eigenvalues", f"at least {eigenvalue_bound:.6e}  ({self._describe_eigenvalue_method()})"))

        # The tangents t of declared symmetries are deflated from the Hessian. They should satisfy Ht = 0.
        if self.symmetry_dimension:
            text = f"{self.symmetry_dimension} flat directions left out"
            if self.symmetry_residual is not None:
                text += f", with a relative curvature of at most {self.symmetry_residual:.1e}"
            rows.append(("symmetry", text))

        errors = {"gradient": self.gradient_error, "Hessian-vector product": self.product_error}
        accuracies = [f"{name} to within {error:.1e}" for name, error in errors.items() if error]
        if accuracies:
            rows.append(("accuracy", ", ".join(accuracies) + "  (finite differences)"))
        return rows

    def _describe_eigenvalue_method(self) -> str:
        """Say how the lower bound on the smallest eigenvalue was found, and how reliable it is."""
        if self.method != "lanczos":
            hessian = "factorized" if self.method == "factorization" else self.method
            return f"of the {hessian} Hessian, allowing for rounding errors"
        confidence = 1 - (self.failure_probability or 0)
        return f"with probability {confidence:g} after {self.lanczos_steps} Lanczos steps; range {self.spread:.3g}"

    def _neighborhood_rows(self) -> list[tuple[str, str]]:
        """Return the printed rows, as (label, text), that describe the point's surroundings and its constraints."""
        rows = []

        if self.distance is not None:
            rows.append(("exact minimum", f"at most {self.distance:.1e} away  (from the length of a Newton step)"))
        if self.smooth_radius is not None:
            rows.append(("nearest kink", f"about {self.smooth_radius:.1e} away"))
        if self.infeasibility is not None:
            rows.append(("infeasibility", f"{self.infeasibility:.1e}"))

        if self.multipliers:
            rows.append(("active", self.held))

        # At a saddle, a step of length `step` lowers the value by `decrease`. The step goes along the direction of
        # negative curvature, which the printed certificate calls v.
        if self.decrease is not None:
            rows.append(("escape", f"a step of {self.step:.3g} along v lowers the value by {self.decrease:.6g}"))
        return rows
