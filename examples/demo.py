"""The default solver and a fit with standard errors, each beside an answer that is known independently.

    python examples/demo.py [FOLDER]

writes a report into FOLDER (by default `demo-report`).
"""

from __future__ import annotations

import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from fallline.report.fit import Picture
from fallline.report.page import Section, write_page

# NIST's Statistical Reference Dataset Rat42: the yield of a pasture over time, and the certified values ± errors.
DAYS = np.array([9.0, 14, 21, 28, 42, 57, 63, 70, 79])
YIELD = np.array([8.93, 10.8, 18.59, 22.33, 39.35, 56.11, 61.73, 64.62, 67.08])
CERTIFIED = {
    "limit": (72.462237576, 1.7340283401),
    "delay": (2.6180768402, 0.088295217536),
    "rate": (0.067359200066, 0.0034465663377),
}
STUDENT_95 = 2.447  # for 6 degrees of freedom


def growth(p: dict[str, jax.Array], days: np.ndarray) -> jax.Array:
    return p["limit"] / (1 + jnp.exp(p["delay"] - p["rate"] * days))


def two_wells(x: jax.Array) -> jax.Array:
    """A saddle at (0, 0), of value 1, between two minima at (0, ±1), of value 0."""
    return x[0] ** 2 + (x[1] ** 2 - 1) ** 2


def fit_with_errors() -> list[Section]:
    fit = fl.minimize(fl.Residuals(growth, DAYS, YIELD), {"limit": 1.0, "delay": 0.0, "rate": 0.0})
    found = fit.uncertainty
    table = [
        (name, "{:.6g} ± {:.4g}; NIST: {:.6g} ± {:.4g}".format(value, error, *CERTIFIED[name]))
        for name, value, error in zip(found.names, found.values, found.standard_errors, strict=True)
    ]
    print(f"== A growth curve, fitted from a poor initial point ==\n{fit}\n")
    print("\n".join(f"  {name:6} {text}" for name, text in table))

    line = np.linspace(DAYS[0], DAYS[-1], 200)
    derivatives = jax.jacfwd(growth)(fit.x, line)
    jacobian = np.stack([derivatives[name] for name in found.names], axis=1)
    band = STUDENT_95 * np.sqrt(np.einsum("ni,ij,nj->n", jacobian, found.covariance, jacobian))
    fitted, curve = (np.asarray(growth(fit.x, days)) for days in (DAYS, line))
    picture = Picture(("time", "yield"), DAYS, YIELD, None, fitted, line, curve, band)
    caption = "The data, the fitted curve with its 95% confidence band, and the residuals."
    return [Section("A fit with standard errors", table=table, figures=[(picture.draw(), caption)], code=str(fit))]


def past_a_saddle() -> list[Section]:
    from scipy import optimize

    start = np.array([1.0, 0.0])
    theirs = optimize.minimize(two_wells, start, jac=jax.grad(two_wells))
    ours = fl.minimize(two_wells, start)
    table = [
        ("SciPy's BFGS", f"success {theirs.success} at value {theirs.fun:.3g}"),
        ("fallline.certify there", str(fl.certify(two_wells, theirs.x).verdict)),
        ("fallline.minimize", f"{ours.certificate.verdict} at value {float(ours.value):.3g}"),
    ]
    print("\n== The default solver on x² + (y² − 1)², from (1, 0) ==")
    print("\n".join(f"  {name:23} {text}" for name, text in table))
    text = "On x² + (y² − 1)² the gradient leads from (1, 0) straight to a saddle. The minimum is 0."
    return [Section("The default solver leaves saddles", text=text, table=table, code=str(ours.certificate))]


def main(folder: Path) -> None:
    jax.config.update("jax_enable_x64", True)
    sections = [*fit_with_errors(), *past_a_saddle()]
    folder.mkdir(parents=True, exist_ok=True)
    lead = "fallline ends at a certified minimum with standard errors, or says what the point is instead."
    footer = "To repeat it: python examples/demo.py"
    write_page(folder / "index.html", title="fallline", lead=lead, sections=sections, footer=footer)
    print(f"\nThe report: {folder / 'index.html'}")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "demo-report"))
