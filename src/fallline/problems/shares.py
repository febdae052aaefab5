"""Linear unmixing: each signal as a mixture of known endmembers.

    f(X) = Σᵢ ‖yᵢ − Σⱼ xᵢⱼ pⱼ‖² / Σᵢ ‖yᵢ‖²,   xᵢⱼ ≥ 0 and Σⱼ xᵢⱼ = 1

for signals y and parts p. Each signal is a problem of its own, and `vmap` of `minimize` solves many at once. How far f
can be above its minimum is known at any point: by Σᵢ (⟨gᵢ, xᵢ⟩ − minⱼ gᵢⱼ), where g is the gradient.

Source: D. C. Heinz and C.-I Chang, *Fully Constrained Least Squares Linear Spectral Mixture Analysis Method for
Material Quantification in Hyperspectral Imagery*, IEEE Transactions on Geoscience and Remote Sensing 39 (2001).
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int

from ..core.algorithms.solver import Solver, State
from ..core.errors import InputError, check_positive, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls, counts_as_int32
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.stopping import StoppingRule
from ..data.files import Mixtures, read_mixtures
from ..data.packaged import INDIAN_PINES_CLASSES, load_indian_pines_labels, load_indian_pines_scene
from ..data.reading import ReadSummary
from ..recovery.result import judge_recovery
from ..solvers.minimize import minimize
from .instance import Images, Instance, OutputFile, OutputTable, as_default_float, override_termination

__all__ = ["shares"]

_SIGNALS_PER_STEP = 2048  # This bounds the memory of a step.
_MAX_SHOWN_PARTS = 8  # Pictures and measures show only the most abundant parts.


class Unmixing(Problem):
    """The unmixing of all signals, in the coordinates of an orthonormal basis of the span of the parts.

    `energy` is the sum of the squared signals, by which the objective is divided. `loss_outside_span` is a
    constant part of the objective.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "shares"})
    measures: ClassVar[tuple[str, ...]] = ("value", "gap")
    measuring: ClassVar[Calls] = Calls(value=1)

    signals: Float[Array, "signals r"]
    parts: Float[Array, "r parts"]
    energy: Float[Array, ""]
    loss_outside_span: Float[Array, ""]

    def value(self, x: Float[Array, "... parts"]) -> Float[Array, ""]:
        return self.measure(x)["value"]

    def value_and_gradient(self, x: Any) -> Any:
        raise InputError(
            "problem",
            got="shares",
            expected="a problem without constraints; the gap says how good these abundances are",
        )

    def measure(self, x: Float[Array, "... parts"]) -> dict[str, Float[Array, ""]]:
        """Return the objective at the abundances `x`, and the Frank–Wolfe gap, which bounds its excess."""
        abundances = x.reshape(len(self.signals), -1)
        residual = abundances @ self.parts.T - self.signals
        gradient = 2 * residual @ self.parts
        gap = jnp.sum(gradient * abundances) - jnp.sum(jnp.min(gradient, axis=1))
        return {"value": jnp.sum(residual**2) / self.energy + self.loss_outside_span, "gap": gap / self.energy}

    def misfit(self, x: Float[Array, "... parts"]) -> Float[Array, ""]:
        """Return the relative misfit of all signals."""
        return jnp.sqrt(self.value(x))

    def shares(self, signals: Float[Array, "some r"]) -> Float[Array, "some parts"]:
        """Find the best abundances of each of these signals, starting from equal ones."""
        start = jnp.full(self.parts.shape[1], 1 / self.parts.shape[1], signals.dtype)

        def unmix(signal: Float[Array, " r"]) -> Float[Array, " parts"]:
            return minimize(_squared_residual, start, args=(self.parts, signal), lower=0, constraints=_sum_constraint).x

        return jax.vmap(unmix)(signals)

    @property
    def prices(self) -> Mapping[str, float]:
        """The common cost weights; a call of `shares` counts as one."""
        return {**DEFAULT_ORACLE_COSTS, "shares": 1.0}


def _squared_residual(x: Array, parts: Array, signal: Array) -> Array:
    """Return the squared distance of a signal from the mixture of the parts with the abundances `x`."""
    return jnp.sum((parts @ x - signal) ** 2)


def _sum_constraint(x: Array, parts: Array, signal: Array) -> Array:
    """Return by how much the sum of the abundances `x` exceeds 1, which the constraint makes zero."""
    return jnp.sum(x) - 1


class _Blocks(State):
    """The state of `BlockByBlock`."""

    next_signal: Int[Array, ""]
    gap: Float[Array, ""]


class BlockByBlock(Solver):
    """A solver for `Unmixing` that solves one block of signals exactly in each step."""

    needs: ClassVar[frozenset[str]] = frozenset({"shares"})

    def stopping(self) -> StoppingRule | None:
        return None  # The last step sets `done`.

    def init(self, problem: Any, x: Array, *, key: Array | None) -> _Blocks:
        calls = counts_as_int32(Calls(value=1, shares=0))
        return _Blocks(x, calls, jnp.int32(0), done=jnp.bool_(False), **problem.measure(x))

    def step(self, problem: Any, state: _Blocks, *, key: Array | None) -> _Blocks:
        """Unmix the next block of signals exactly, and store the result in their rows of `x`.

        Each signal is a mixture of known signals, the endmembers. Its shares are the weights of that mixture.
        """
        signal_count = len(problem.signals)
        block_size = min(_SIGNALS_PER_STEP, signal_count)

        # JAX shifts a slice that would pass the end, so the last block overlaps the one before it.
        signals = jax.lax.dynamic_slice_in_dim(problem.signals, state.next_signal, block_size)
        old_shares = state.x.reshape(signal_count, -1)

        # `problem.shares` solves for the best shares of these signals.
        solved_shares = problem.shares(signals).astype(old_shares.dtype)
        new_shares = jax.lax.dynamic_update_slice_in_dim(old_shares, solved_shares, state.next_signal, axis=0)

        x = new_shares.reshape(state.x.shape)
        block_end = state.next_signal + block_size
        value_and_gap = problem.measure(x)  # the objective, and a bound on its distance from the minimum
        calls = state.calls + Calls(value=1, shares=1)  # one evaluation of the objective, and one solve of a block
        return _Blocks(x, calls, next_signal=block_end, done=block_end >= signal_count, **value_and_gap)


def shares(data: str | None = None, noise: float = 0.1) -> Instance:
    """Linear unmixing: write each signal as a mixture of known parts, and find the share of each part.

    In remote sensing, the parts are called endmembers, and their shares are called abundances.

    **Arguments:**
    - `data`: a `.npz` file with `signals`, of shape (…, n), and `parts`, of shape (k, n), perhaps with their `names`.
      By default the 21,025 pixels of the hyperspectral scene Indian Pines, and the mean spectra of its 16 classes.
    - `noise`: the noise level to tolerate. A run counts as converged only if the relative misfit of the signals is at
      most this number.

    Shares are at least 0, and the shares of a signal add up to 1.

    **Raises:** `InputError` for a file that cannot be used, or a number out of range.
    """
    check_positive("noise", noise)
    signals, parts, names = _load_indian_pines() if data is None else read_mixtures(data)
    part_count = len(parts)
    rows = signals.reshape(-1, signals.shape[-1])

    # The shares are unique only if the parts are affinely independent.
    if np.linalg.matrix_rank(parts[1:] - parts[0]) < part_count - 1:
        warn_user("some parts are mixtures of others: other abundances fit the signals as well as these")
    problem = _build_unmixing_problem(rows, parts)

    def measure(x: Array) -> dict[str, float]:
        """Return the worst misfit of a signal, and the mean shares of the most common parts."""
        share_matrix = np.asarray(x, np.float64).reshape(-1, part_count)
        norms = np.linalg.norm(rows, axis=1)
        misfits = np.linalg.norm(share_matrix @ parts - rows, axis=1) / np.where(norms > 0, norms, 1)
        measures = {"largest relative misfit of a signal": float(misfits.max())}

        means = share_matrix.mean(axis=0)
        for part in np.argsort(-means)[:_MAX_SHOWN_PARTS]:
            measures[f"mean share of {names[part]}"] = float(means[part])
        return measures

    def view(x0: Array, x: Array) -> Images:
        """Show a map of the share of each of the most common parts. The initial shares `x0` are not shown."""
        maps = np.asarray(x)
        shown_parts = np.argsort(-maps.mean(axis=(0, 1)))[:_MAX_SHOWN_PARTS]
        return {f"share of {names[part]}": maps[..., part] for part in shown_parts}

    def judge(solution: Solution) -> Solution:
        """Withdraw the convergence of a run whose gap is above rounding, or whose misfit is above `noise`."""
        gap = float(solution.measures["gap"])

        # The Frank–Wolfe gap bounds how far the objective is above its minimum. Rounding leaves an error of about √ε in
        # the shares, for the machine epsilon ε, and the gap is proportional to that error.
        max_gap = 10 * np.finfo(as_default_float(0).dtype).eps ** 0.5
        if solution.status.converged and not gap <= max_gap:
            solution = override_termination(
                solution, Ending.UNCERTIFIED, f"the misfit² may be {gap:.1g} above its minimum"
            )
        return judge_recovery(problem, solution, noise)

    def outputs(x: Array) -> dict[str, OutputFile]:
        """Return a table with a line for each signal: its position in `signals`, counted from 0, and its shares."""
        # One row of indices for each leading axis of `signals`, such as the row and the column of a pixel.
        indices = np.indices(signals.shape[:-1]).reshape(-1, len(rows))
        axes = ["row", "column"] if len(indices) == 2 else [f"index {axis}" for axis in range(len(indices))]
        share_matrix = np.asarray(x).reshape(-1, part_count)
        sheet = OutputTable([*axes, *names], [*indices, *share_matrix.T])
        return {"shares.csv": OutputFile("the shares of each signal, after its place (from 0)", sheet)}

    content = f"signals of shape {signals.shape} and parts of shape {parts.shape}"
    source = "Indian Pines" if data is None else Path(data).name
    return Instance(
        problem=problem,
        start=lambda key: jnp.full((*signals.shape[:-1], part_count), as_default_float(1 / part_count)),
        description=f"The shares of {part_count} parts in {len(rows)} signals of {rows.shape[1]} numbers: {source}.",
        answer="shares of at least 0 that add up to 1; the misfit² is at most `gap` above its minimum",
        measure=measure,
        view=view if signals.ndim == 3 else None,
        solver=BlockByBlock(),
        judge=judge,
        readings=() if data is None else (ReadSummary(source, "NumPy", content),),
        outputs=outputs,
    )


def _build_unmixing_problem(signals: Float[np.ndarray, "signals n"], parts: Float[np.ndarray, "parts n"]) -> Unmixing:
    """Pose the problem in the span of the parts, since only distances within it depend on the abundances.

    With the QR factorization of the transposed `parts`, each signal is replaced by its coordinates in the basis Q, and
    the parts by the columns of R. Both are scaled so that the longest part has norm 1. The "energy" of the signals is
    their sum of squares.
    """
    basis, triangle = np.linalg.qr(parts.T)
    unit = float(np.max(np.linalg.norm(parts, axis=1))) or 1.0
    coordinates = signals @ basis
    energy = float(np.sum(signals**2)) or 1.0
    energy_outside_span = float(np.sum((signals - coordinates @ basis.T) ** 2))
    return Unmixing(
        signals=jnp.asarray(as_default_float(coordinates / unit)),
        parts=jnp.asarray(as_default_float(triangle / unit)),
        energy=jnp.asarray(as_default_float(energy / unit**2)),
        loss_outside_span=jnp.asarray(as_default_float(energy_outside_span / energy)),
    )


def _load_indian_pines() -> Mixtures:
    """Return the pixels of Indian Pines as signals, and the mean spectra of its classes as parts."""
    scene = load_indian_pines_scene()
    labels = load_indian_pines_labels()
    parts = np.stack([scene[labels == label].mean(axis=0) for label in range(1, len(INDIAN_PINES_CLASSES) + 1)])
    return Mixtures(scene, parts, INDIAN_PINES_CLASSES)
