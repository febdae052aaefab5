"""Phase synchronization: the phase of each item from noisy relative phases of pairs. Signs and rotations too.

Finds xᵢ with |xᵢ| = 1 from a Hermitian matrix with Cᵢⱼ ≈ xᵢ x̄ⱼ for the pairs that were measured, and 0 for the others,
by the generalized power method for the maximum-likelihood estimate, max xᴴCx:

    start:  x ← P(leading eigenvector of C), or P(random numbers)
    loop:   x ← P((C + αI) x)

P sets each modulus to 1. The same code finds signs, rotations and other elements of `groups.py`, from a matrix of
blocks Cᵢⱼ ≈ Xᵢ Xⱼᵀ. What it finds is then compared with the best answer that there can be: with the dual matrix

    S = diag(Re(x̄ᵢ (Cx)ᵢ)) − C,      xᴴSx = 0,

each other answer z has zᴴCz = xᴴCx − zᴴSz ≤ xᴴCx + n max(0, −λ_min(S)). So x is a global maximum if S has no negative
eigenvalue, and otherwise this bounds how much better one could be.

| paper      | here                                     |
|------------|------------------------------------------|
| C          | `pairs`                                  |
| x          | `x`, with x₀ = 1                         |
| α          | `shift`                                  |
| λ_min(S)   | `dual`, a lower bound                    |
| σ/√n       | `noise`, an estimate                     |

Sources: N. Boumal, *Nonconvex Phase Synchronization* (2016), Algorithm 1 and Section 4; Y. Zhong and N. Boumal,
*Near-Optimal Bounds for Phase Synchronization* (2018); Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets
Low-Rank Matrix Factorization: An Overview* (2019).

Guarantee: for C = zzᴴ + σW with standard normal noise and σ ≲ √(n / log n), the method converges linearly from the
spectral initialization to the global maximum, and the largest error of a phase is of order σ √(log n / n). The
constants are not known; measured, the maximum is certified up to σ ≈ 0.4 √n.

Departures: λ_min(S) is bounded by Lanczos' method on the complement of x, with a failure probability of 1e-6. The
diagonal of C, which changes nothing, is set to 0. Where half of the steps with α = 0 do not settle, which
may be a cycle, the others have α = −λ_min(C). On a sparse graph with long paths, such as a robot's poses, the power
method fails. There the default starts from the lowest eigenvectors of the connection Laplacian, preconditions its steps
with that matrix, and proves the bound by a factorization.

Use it for clocks, antennas, orientations of images, or two groups of items that agree or disagree. `noise` says whether
the pairs determine anything: random ones give more than 0.5. For a position on a ring, with errors of any distribution,
use `joint_alignment`.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Unpack

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Inexact, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import QuickCompileJit
from ...core.errors import InputError, check_choice, check_flag, check_nonnegative
from ...core.results.result import Quality, Result
from ...core.results.status import Ending, Status
from ...core.running._job import accepts_run_options, current_stop_reason
from ...core.running.options import WatchOptions, check_options
from ...core.running.setup import as_random_key
from ...parts._paper import name_algorithm
from ...parts.endings import ended
from ...parts.generators import generator
from ...parts.linalg import leading_eigenpairs
from ._laplacian import Estimate, bandwidth, synchronize
from .dual import compute_dual_bound
from .groups import GROUPS, nearest_orthogonal
from .pairs import PairMatrix, Pairs, compute_leading_eigenpair, read_pair_matrix
from .projected_power import check_stopping_settings, run_power_iteration

__all__ = ["Synchronized", "phase_synchronization"]

_MAX_NOISE = 0.45  # more noise than this is what random pairs show: 0.48 and more from 10 items on, measured
_SHIFT_MARGIN = 1.1  # times −λ_min(C), which Lanczos' method underestimates
_OPTIMALITY_TOLERANCE = 1e-6  # the relative distance from the upper bound that counts as none
# bandwidth over size, below which a graph has long paths; a random one has more from the degree 4 on
_MAX_RELATIVE_BANDWIDTH = 0.25
_MAX_BANDWIDTH = 4000  # bandwidth up to which a factorization takes seconds


@dataclasses.dataclass(frozen=True, eq=False)
class Synchronized(Result):
    """What `phase_synchronization` found, a `Result`.

    **Fields:**
    - `x`: the phases as complex numbers of shape (n,), signs of shape (n,), or matrices of shape (n, d, d); relative to
      the first item, whose element is 1.
    - `agreement`: how well the pairs agree with x, weighted by their size: 1 if all do exactly, near 0 if none does.
    - `noise`: σ/√n as estimated from it, with the average number of partners for n: 0 for exact pairs. The maximum can
      be certified up to about 0.4; random pairs give more than 0.5. NaN if no pair checks another. The error of a
      phase is about `noise` / √2 radians.
    - `value`: xᴴCx; `gap`: another answer can have a value higher by at most this fraction; 0 if x is certified
      optimal.
    - `dual`: a lower bound of λ_min(S).
    - `status`: how the run ended. "converged" only if the maximum is certified and the pairs are not random.
    """

    x: Inexact[np.ndarray, "n ..."]
    agreement: float
    noise: float
    value: float
    gap: float
    dual: float
    status: Status
    warnings: tuple[str, ...] = ()

    @property
    def quality(self) -> Quality:
        return Quality("agreement", self.agreement, 0.0, "a random answer", higher_is_better=True)

    def __str__(self) -> str:
        noise = "no pair checks another" if math.isnan(self.noise) else f"noise {self.noise:.2g} (random pairs: 0.5)"
        is_optimal = self.gap <= _OPTIMALITY_TOLERANCE and self.status.ending is not Ending.UNCERTIFIED
        verdict = "no other answer fits better" if is_optimal else f"another may fit up to {self.gap:.2g} better"
        return self.summary(str(self.status), f"agreement of the pairs {self.agreement:.2g}, {noise}", verdict)


@accepts_run_options
def phase_synchronization(
    pairs: PyTree,
    group: str | None = None,
    *,
    x0: str = "auto",
    shift: float | None = None,
    tolerance: float = 1e-10,
    steps: int = 1000,
    key: Array | int = 0,
    paper: bool = False,
    **options: Unpack[WatchOptions],
) -> Synchronized:
    """Find the phase, sign or rotation of each item from noisy relative ones of pairs (Boumal 2016).

    **Arguments:**
    - `pairs`: C, Hermitian, of shape (n, n) with Cᵢⱼ ≈ xᵢ x̄ⱼ, or (n, n, d, d) with blocks Cᵢⱼ ≈ Xᵢ Xⱼᵀ; 0 for a pair
      that was not measured. Larger entries weigh more. Also a `scipy.sparse` matrix of shape (n, n).
    - `group`: one of `GROUPS`; by default phases for a complex matrix, signs for a real one, rotations for blocks.
    - `x0`: `"spectral"` or `"random"`, the start of the paper's power method. `"auto"` usually means `"spectral"`. But
      the power method is slow if few pairs join the items by long paths. Unless a `shift` is given, `"auto"` then uses
      the connection Laplacian for the start, the steps and the proof of optimality.
    - `shift`: the α ≥ 0 of the power method's step x ← project((C + αI) x), in the units of C. By default it is 0, and
      −λ_min(C) after half of the steps.
    - `tolerance`: the run ends when a step is at most this times √n (at least 8 machine epsilons).
    - `steps`: the maximum number of steps.
    - `key`: a JAX PRNG key or an integer seed, for the initial point and the randomized proof of optimality.
    - `paper`: whether to run the power method on any graph.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `Synchronized`: `x`, `agreement`, `noise`, `value`, `gap`, `dual`, `status`.

    **Raises:** `InputError` for a matrix that is not Hermitian or has NaN, for items that the pairs do not connect, and
    where another argument cannot be used.

    **Example:** Recover 50 phases from all their noisy pairwise differences. A gap of 0 certifies the global optimum.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> z, noise = np.exp(2j * np.pi * rng.random(50)), rng.normal(size=(50, 50))
    >>> result = fl.recovery.phase_synchronization(np.outer(z, z.conj()) + (noise + noise.T) / 2)
    >>> print(f"correlation {abs(np.vdot(z, result.x)) / 50:.2f}, gap {result.gap:.2f}")
    correlation 1.00, gap 0.00
    ```
    """
    check_flag("paper", paper)
    check_options(options, WatchOptions)
    measurements = read_pair_matrix("pairs", pairs)
    column_of_x = measurements.vector_template  # the shape (n, d, 1) and the dtype of one column of the unknowns
    group = _choose_group(column_of_x, group)
    check_choice("x0", x0, ("auto", "spectral", "random"))
    if shift is not None:
        check_nonnegative("shift", shift)
    check_stopping_settings(tolerance, steps)
    prng_key = as_random_key(key, "phase_synchronization")
    rng = generator(prng_key, "phase_synchronization")

    def run_power_method() -> Estimate:
        return _run_power_method(measurements, group, x0, shift, tolerance, steps, prng_key, rng)

    # The Laplacian is an option only for a sparse graph, and if the user has not asked for the paper's method.
    sparse = measurements.sparse
    if paper or sparse is None or x0 != "auto" or shift is not None:
        return _make_result(measurements, group, run_power_method())

    # There are n items with d × d blocks.
    n, d, _ = column_of_x.shape

    def run_laplacian_method() -> Estimate:
        return synchronize(sparse, d, group, tolerance, steps, rng)

    # A small bandwidth shows long paths, on which the power method is slow.
    matrix_bandwidth = bandwidth(sparse)
    has_long_paths = matrix_bandwidth <= min(_MAX_RELATIVE_BANDWIDTH * n * d, _MAX_BANDWIDTH)
    if has_long_paths:
        return name_algorithm(_make_result(measurements, group, run_laplacian_method()), "laplacian-synchronization")

    # Hubs and uneven weights hide long paths from the bandwidth, so the Laplacian is still tried after a failure.
    estimate = run_power_method()
    if not estimate.is_proved and not current_stop_reason() and matrix_bandwidth <= _MAX_BANDWIDTH:
        second_estimate = run_laplacian_method()
        if second_estimate.is_proved or second_estimate.value > estimate.value:
            return name_algorithm(_make_result(measurements, group, second_estimate), "laplacian-synchronization")
    return _make_result(measurements, group, estimate)


def _make_result(pairs: Pairs, group: str, estimate: Estimate) -> Synchronized:
    """Express an estimate relative to the first item and in the user's units, with its gap, noise level and status.

    The estimate X has n blocks of d × d, one group element for each item. Its value is tr(XᴴCX), where C is the matrix
    of the pairs divided by `pairs.scale`.
    """
    column_of_x = pairs.vector_template  # has the shape (n, d, 1), and the dtype of X
    n, d, _ = column_of_x.shape
    dtype = np.result_type(column_of_x.dtype, np.complex64) if group == "phases" else column_of_x.dtype

    # The elements are determined up to a common factor, which is chosen to make the first one the identity.
    relative_elements = (estimate.x @ estimate.x[0].conj().T).astype(dtype)

    agreement = estimate.value / pairs.max_value
    noise = _estimate_noise(agreement, pairs.num_pairs, n)

    # The bound is on the least eigenvalue of Λ − C, where Λ holds the Lagrange multipliers at X. If it is −δ, no other
    # X can raise the value by more than n d δ.
    max_improvement = n * d * max(0.0, -estimate.eigenvalue_bound)
    relative_gap = max_improvement / estimate.value if estimate.value > 0 else math.inf
    return Synchronized(
        x=relative_elements[:, 0, 0] if d == 1 else relative_elements,
        agreement=agreement,
        noise=noise,
        value=pairs.scale * estimate.value,
        gap=relative_gap,
        dual=pairs.scale * estimate.eigenvalue_bound,
        status=_judge_estimate(estimate, noise),
    )


def _judge_estimate(estimate: Estimate, noise: float) -> Status:
    """Return the status of a run: converged only if its answer is proved optimal, and the pairs are not random.

    `noise` is the estimated noise level, which is about 0.5 for random pairs. An interruption or a spent budget takes
    precedence over all other endings.
    """
    early_stop = current_stop_reason()
    cause = ""
    if early_stop:
        ending = early_stop
    elif noise > _MAX_NOISE:
        ending = Ending.POOR_FIT
        cause = f"the pairs agree hardly better than random ones, noise {noise:.2g}"
    elif estimate.is_proved:
        ending = Ending.CONVERGED
    else:
        ending = Ending.UNCERTIFIED if estimate.has_settled else Ending.STEP_LIMIT
    return ended("phase_synchronization", ending, estimate.steps, cause)


def _run_power_method(
    pairs: Pairs,
    group: str,
    x0: str,
    shift: float | None,
    tolerance: float,
    steps: int,
    key: Array,
    rng: np.random.Generator,
) -> Estimate:
    """Iterate x ← P((C + αI) x), where P projects on the group, and try to prove the result optimal.

    C is the matrix of the `pairs`, with n × n blocks of d × d, divided by `pairs.scale`. `x0` names the start:
    "random", or else the spectral start.

    Without a `shift` α, the first half of the steps has α = 0, which is fastest but may end in a cycle. If they do not
    converge, the second half uses an α that is large enough to rule out cycles.
    """
    matrix = pairs.matrix
    n, d, _ = pairs.vector_template.shape

    # The random blocks are the random start, and also start the iterations for eigenvectors.
    real, imaginary = rng.standard_normal((2, n, d, d)).astype(trees.real_dtype(pairs.vector_template))
    random_blocks = real + 1j * imaginary if group == "phases" else real
    start = jnp.asarray(random_blocks) if x0 == "random" else _compiled_spectral_start(matrix, random_blocks, key)

    alpha = 0.0 if shift is None else shift / pairs.scale
    first_steps = math.ceil(steps / 2) if shift is None else steps
    run = run_power_iteration(matrix, GROUPS[group], start, alpha, tolerance, first_steps)
    steps_taken = int(run.steps)

    if steps > first_steps and not (run.settled or run.interrupted):
        # With α ≥ −λ_min(C) the objective never falls, so that there is no cycle.
        alpha = _SHIFT_MARGIN * max(0.0, -float(_compiled_min_eigenvalue(matrix, random_blocks)))
        run = run_power_iteration(matrix, GROUPS[group], run.x, alpha, tolerance, steps - first_steps)
        steps_taken += int(run.steps)

    # The value is tr(xᴴCx). The bound −δ is on the least eigenvalue of Λ − C, where Λ holds the Lagrange multipliers.
    # No other x can raise the value by more than n d δ.
    value, dual_eigenvalue_bound = compute_dual_bound(matrix, run.x, rng)
    is_proved = value > 0 and -n * d * dual_eigenvalue_bound <= _OPTIMALITY_TOLERANCE * value
    return Estimate(np.asarray(run.x), value, dual_eigenvalue_bound, steps_taken, bool(run.settled), is_proved)


def _choose_group(template: jax.ShapeDtypeStruct, group: str | None) -> str:
    """Check that the user's group fits the kind of entries that the matrix has, or choose the usual one for it.

    `template` has the matrix's dtype and the shape (items, d, 1), where d × d is the shape of a block.
    """
    # The first of the possible groups is the default.
    if template.shape[1] > 1:
        entry_kind = "blocks"
        possible_groups = ("rotations", "orthogonal", "permutations")
    elif jnp.issubdtype(template.dtype, jnp.complexfloating):
        entry_kind = "complex numbers"
        possible_groups = ("phases",)
    else:
        entry_kind = "numbers"
        possible_groups = ("signs", "phases")

    if group is None:
        return possible_groups[0]
    check_choice("group", group, GROUPS)
    if group not in possible_groups:
        raise InputError("group", got=f"'{group}' with a matrix of {entry_kind}", expected="one that fits the matrix")
    return group


def _spectral_start(matrix: PairMatrix, random_blocks: Inexact[Array, "n d d"], key: Array) -> Inexact[Array, "n d d"]:
    """Compute the d leading eigenvectors of the matrix, as one d × d block for each of the n items.

    For d = 1, `random_blocks` starts the iteration. Otherwise it gives only the shape and the dtype.
    """
    n, d, _ = random_blocks.shape
    if d == 1:
        return compute_leading_eigenpair(matrix, random_blocks)[1]

    def multiply(vectors: Array) -> Array:
        return matrix(vectors.reshape(n, d, -1)).reshape(n * d, -1)

    eigenvectors = leading_eigenpairs(multiply, n * d, d, key, random_blocks.dtype)[1]
    blocks = eigenvectors.reshape(n, d, d)

    # Up to scale, the eigenvectors are about X Q, for the true elements X and an unknown orthogonal Q. Dividing by the
    # orthogonal part of one block removes Q; that of the largest determinant is the most reliable.
    anchor = blocks[jnp.argmax(jnp.abs(jnp.linalg.det(blocks)))]
    return blocks @ nearest_orthogonal(anchor).T


def _min_eigenvalue(matrix: PairMatrix, random_blocks: Inexact[Array, "n d d"]) -> Float[Array, ""]:
    """Estimate the least eigenvalue of the matrix, as the negative of the largest one of its negative."""
    return -compute_leading_eigenpair(lambda v: -matrix(v), random_blocks[:, :, :1])[0]


_compiled_spectral_start = QuickCompileJit(_spectral_start, ())
_compiled_min_eigenvalue = QuickCompileJit(_min_eigenvalue, ())


def _estimate_noise(agreement: float, pairs: int, items: int) -> float:
    """Estimate the noise level σ/√n from how well the pairs agree with the answer, which was fitted to them.

    A spanning tree of pairs can always be met. Only the others check the answer, and without any the result is NaN.
    """
    redundant_pairs = pairs - items + 1
    if redundant_pairs < 1:
        return math.nan
    if agreement <= 0:
        return math.inf
    mean_degree = 2 * pairs / items
    return math.sqrt(max(1 / agreement**2 - 1, 0.0) * pairs / redundant_pairs / mean_degree)
