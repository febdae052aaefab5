"""Phase retrieval: recover a signal from the magnitudes of linear measurements.

    yᵢ = |(A x)ᵢ|²,   i = 1 … m

The data determine x only up to its sign, or up to a phase for complex measurements.

Source: Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview*, IEEE
Transactions on Signal Processing 67 (2019), Section VIII.
"""

from __future__ import annotations

import functools
from pathlib import Path

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ..core.errors import check_choice, check_count, check_positive
from ..core.results.solution import Solution
from ..data.files import read_magnitudes
from ..data.reading import ReadSummary
from ..recovery.phase.phase_retrieval import METHODS
from ..recovery.phase.phase_retrieval import phase_retrieval as retrieve
from ..recovery.problem import Recovery
from ..recovery.recover import default_stopping_rule
from ..recovery.result import Recovered, judge_recovery
from ..recovery.starts import start
from .digits import digits
from .instance import Instance, OutputFile, OutputTable, as_default_float

__all__ = ["phase_retrieval", "tabulate_signal"]

_DEFAULT_MEASUREMENTS = 384  # These are six for each of the 64 pixels of a digit.


def phase_retrieval(
    data: str | None = None, method: str = "truncated-amplitude", noise: float = 0.1, seed: int = 0
) -> Instance:
    """Recover a signal from the magnitudes of linear measurements.

    **Arguments:**
    - `data`: a `.npz` file with the matrix `A`, of shape (m, n), and `magnitudes` |A x| (or `intensities`, their
      squares), of shape (m,). By default a handwritten digit of 64 pixels and 384 random measurements.
    - `method`: one of the methods of `fallline.recovery.phase_retrieval`.
    - `noise`: the noise level to tolerate. A run counts as converged only if the relative misfit of the magnitudes is
      at most this number.
    - `seed`: draws the digit and the measurements of the default problem.

    The signal is real if the matrix is.

    **Raises:** `InputError` for a file that cannot be used, or numbers out of range.
    """
    method = method.replace("_", "-")
    check_choice("method", method, METHODS)
    check_positive("noise", noise)
    check_count("seed", seed, 0)

    # The true signal is known only for the default problem, a digit with Gaussian measurements.
    signal = None
    if data is None:
        generator = np.random.default_rng(seed)
        pixels, _ = digits()
        signal = as_default_float(generator.choice(pixels))
        matrix = generator.standard_normal((_DEFAULT_MEASUREMENTS, signal.size))
        intensities = (matrix @ signal) ** 2
    else:
        matrix, intensities = read_magnitudes(data)

    is_real = not np.iscomplexobj(matrix)
    default_float_dtype = as_default_float(0).dtype
    default_complex_dtype = np.result_type(default_float_dtype, np.complex64)
    rows = matrix.astype(default_float_dtype if is_real else default_complex_dtype)

    # A method's recipe names its loss, its kind of initial point, and its solver with a default step size.
    recipe = METHODS[method]
    problem = Recovery(rows, as_default_float(intensities), loss=recipe.loss(is_real))
    initialize = start(recipe.start, real=is_real)  # a function (problem, key) -> initial point

    def measure(x: Array) -> dict[str, float]:
        """Return the misfit, and the error if the true signal is known."""
        measures = {"misfit of the magnitudes": float(problem.misfit(x))}
        if signal is not None:
            measures["relative error of the digit"] = float(problem.distance(x, jnp.asarray(signal)))
        return measures

    signal_size = problem.op.size
    source = "a digit" if data is None else Path(data).name
    content = f"A of shape {matrix.shape} and its measurements"
    return Instance(
        problem=problem,
        start=lambda key: initialize(problem, key),
        description=f"Phase retrieval: {source}, {len(rows)} magnitudes of {signal_size} coordinates, by {method}.",
        answer="the signal itself, up to its sign or phase, if there are enough measurements",
        measure=measure,
        solver=recipe.solver(recipe.default_step_size(is_real)),
        stop=default_stopping_rule(problem),
        judge=functools.partial(judge_unless_recovered, problem, noise),
        readings=() if data is None else (ReadSummary(source, "NumPy", content),),
        outputs=lambda x: {"signal.csv": tabulate_signal(x)},
        driver=None if data is None else functools.partial(retrieve, rows, problem.y, method, noise=noise),
    )


def judge_unless_recovered(problem: Recovery, noise: float, solution: Solution) -> Solution:
    """Withdraw the convergence of a run whose misfit is above `noise`. A driver's result has been judged already."""
    return solution if isinstance(solution, Recovered) else judge_recovery(problem, solution, noise)


def tabulate_signal(x: Array) -> OutputFile:
    """Tabulate a recovered signal, in two columns if it is complex."""
    values = np.ravel(x)
    if np.iscomplexobj(values):
        sheet = OutputTable(["real", "imaginary"], [np.real(values), np.imag(values)])
    else:
        sheet = OutputTable(["value"], [values])
    return OutputFile("the signal, up to its sign or phase", sheet)
