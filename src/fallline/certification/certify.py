"""`certify` says what kind of point an optimizer stopped at; `escape` steps from a saddle to a lower value.

The default solver gets its certificates from the same function of the engine, `certify_point`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable
from typing import cast

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from .._engine.certificate.by_products.large_models import (
    certify_by_gradient_step,
    evaluate_jax_gradient,
    evaluate_module_gradient,
    is_large_network,
    keep_module_precision,
)
from .._engine.certificate.by_products.module_curvature import certify_module, is_large_module
from .._engine.certificate.examine import certify_point
from .._engine.certificate.limits import CertificateLimits
from .._engine.certificate.rule import check_lower_bound
from .._engine.plan import MAX_DENSE_SPECTRUM_SIZE
from .._engine.problem.interacting_rows import find_blocked_rows
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec, full_precision, open_host_problem
from ..core.arrays import inputs, trees
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import InputError, is_traced, warn_user
from ..core.models import as_array, is_tensor, is_torch_module
from ..core.models._torch_blocks import RowBlocks
from ..core.models._torch_call import recognize_torch_call
from ..core.models._torch_row_mean import RowMeanProblem
from ..core.models.torch_model import copy_with_parameters
from ..core.models.torch_problem import TorchProblem
from ..core.objectives.constrained import Constrained
from ..core.objectives.host_calls import reraising_callback_errors
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.results.certificate import Certificate, Verdict
from ..core.running._job import acting_together
from ..core.running._ranks import find_ranks, warn_if_ranks_fit_alone
from ..core.tracing._captured_precision import switching_to_64_bits

__all__ = ["certify", "escape"]


@allows_nonfinite
def certify(
    problem: Problem | Callable[..., PyTree],
    x: PyTree,
    *,
    lower: PyTree = None,
    upper: PyTree = None,
    constraints: PyTree = None,
    args: tuple = (),
    has_aux: bool = False,
    key: Array | int | None = None,
    tolerance: float | None = None,
    curvature_tolerance: float = 1e-4,
    failure_probability: float = 1e-3,
    max_hvp: int = 2000,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Certificate:
    """Find out what kind of point `x` is: a minimum, a saddle, or not stationary.

    **Arguments:**
    - `problem`, `x`, `lower`, `upper`, `constraints`, `args`, `has_aux`: the same as for `minimize`.
      The point is examined in the precision that `minimize` would use. Variables that the objective pushes against a
      bound are held fixed. The curvature is measured in the remaining variables, along the constraints.
      `x` may hold tensors, or be a `torch.nn.Module`, which is not changed. `problem` then returns a scalar tensor.
      If a module has more than 4 million parameters and no bounds or constraints, a minimum is never proved.
    - `key`: a key of `jax.random`, or a seed, for the random initial vector of Lanczos' method. That method is
      used if the number of real variables exceeds 2,000 or `max_hvp`. No key is needed for fewer variables, or if a
      factorization of the Hessian gives the verdict.
    - `tolerance`: a point is stationary if the gradient can lower the value by at most `tolerance` · |f|. Where f is
      near 0, a point is stationary if each variable is within √`tolerance` of its minimum. The default is 1e-6, or 1e3
      times the machine epsilon if that is more (1e-4 in float32).
    - `curvature_tolerance`: curvature counts as zero up to this times ‖H‖.
    - `failure_probability`: the probability that a lower bound on λ_min from Lanczos' method is wrong.
    - `max_hvp`: the largest number of Hessian–vector products for the spectrum.
    - `seconds`: a time limit. After it, or after the first Ctrl-C, the certificate has what is known so far.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Certificate`. Its verdict is one of: not stationary; strict saddle (with its
    direction and a measured decrease); second-order stationary to tolerance; local minimum; minimum
    modulo symmetry; global minimum (the declared lower bound is met); inconclusive.

    **Raises:** `InputError` for arguments that cannot be used, for declared symmetry directions along which the
    objective is not constant, and for a value below the declared lower bound.

    **Source:** van Dorsselaer, Hochstenbach and van der Vorst, *Computing probabilistic bounds for extreme eigenvalues
    of symmetric matrices with the Lanczos method*, SIAM J. Matrix Anal. Appl. 22 (2001).

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> for x in ([0.0, 0.0], [1.0, 0.0]):
    ...     print(fl.certify(lambda x: (x[0] ** 2 - 1) ** 2 + x[1] ** 2, x).verdict)
    strict saddle
    local minimum
    ```
    """
    start_time = time.perf_counter()
    limits = CertificateLimits(key, tolerance, curvature_tolerance, failure_probability, max_hvp, seconds, progress)
    if is_traced((x, args)):
        raise InputError("x", got="a traced value", expected="concrete arrays: certify runs outside jit")

    spec = ProblemSpec(problem, x, args, has_aux, constraints, lower, upper, may_clip_start=False)
    warn_if_ranks_fit_alone(problem, x)
    with acting_together(find_ranks(problem)):
        certificate, x = _certify_in_its_library(spec, limits, start_time)

    # The caller may later overwrite its NumPy arrays, which must not change the certificate.
    x_copy = jax.tree.map(lambda leaf: leaf.copy() if isinstance(leaf, np.ndarray) else leaf, x)
    return dataclasses.replace(certificate, x=x_copy, seconds=time.perf_counter() - start_time)


def _certify_in_its_library(
    spec: ProblemSpec, limits: CertificateLimits, start_time: float
) -> tuple[Certificate, PyTree]:
    """Certify the point `spec.x0`, which may be in PyTorch. Return the certificate, and the point that it reports."""
    x = spec.x0
    torch_call = recognize_torch_call(
        spec.problem, x, spec.args, spec.has_aux, reads_streams=True, constraints=spec.bind_constraints()
    )
    if torch_call is not None:
        spec = spec.for_torch(torch_call)
    if isinstance(spec.problem, RowMeanProblem) and isinstance(blocks := spec.problem.model.blocks, RowBlocks):
        with keep_module_precision(spec.problem), open_host_problem(spec) as problem:
            if _join_interacting_rows(problem) is not problem:
                spec.problem.model.blocks = blocks.joined()

    has_tensors = torch_call is not None and not is_torch_module(x)
    certificate = None
    if isinstance(spec.problem, TorchProblem) and not has_tensors and _is_unconstrained(spec):
        certificate = _try_low_memory_tests(spec.problem, spec.x0, limits, start_time)
    if certificate is None:
        with keep_module_precision(spec.problem):
            certificate = _certify_function(spec, limits, start_time)
    if torch_call is not None and has_tensors:
        x = torch_call.start
        certificate = torch_call.export_certificate(certificate, x)
    return certificate, x


def _join_interacting_rows(problem: HostProblem) -> HostProblem:
    """Return a problem with all its rows at once, if shuffled blocks of them change the value at its point."""
    rows = find_blocked_rows(problem)
    if rows is None or not rows.interact_at(problem.flat_start):
        return problem
    if rows.fit_in_memory:
        return rows.join()
    warn_user(
        "the loss of a row depends on other rows, but all do not fit into memory, so shuffled blocks are examined"
    )
    return problem


def _is_unconstrained(spec: ProblemSpec) -> bool:
    return spec.lower is None and spec.upper is None and spec.constraints is None


def _certify_function(spec: ProblemSpec, limits: CertificateLimits, start_time: float) -> Certificate:
    """Certify the point `spec.x0` of a function that is written in JAX, NumPy or PyTorch.

    `spec` holds the arguments that state the problem, and the time limit counts from `start_time`. Raise an
    `InputError` if the value is clearly below the declared lower bound.
    """
    _refuse_integer_point(spec.x0)

    gradient_certificate = _certify_large_point_by_gradient(spec, limits, start_time)
    if gradient_certificate:
        return gradient_certificate

    with open_host_problem(spec) as problem, reraising_callback_errors():
        problem = problem if isinstance(spec.problem, RowMeanProblem) else _join_interacting_rows(problem)
        x = problem.flat_start
        setup_calls = Calls(hvp=problem.objective.calls["hvp"])  # spent on estimating the sparsity of the Hessian
        certificate = certify_point(problem, x, multipliers=None, limits=limits, start_time=start_time).certificate
        certificate = dataclasses.replace(certificate, calls=certificate.calls + setup_calls)

    # `value_tolerance` is the absolute error of the value. It is set only if the value was compared with a declared
    # lower bound. A value at that bound is a global minimum. Any other value may be below the bound, which is an error.
    value_tolerance = certificate.value_tolerance
    if value_tolerance is not None and certificate.verdict is not Verdict.GLOBAL_MINIMUM:
        check_lower_bound(certificate.value, certificate.lower_bound, certificate.tolerance, errors=value_tolerance)
    return certificate


def _refuse_integer_point(x: PyTree) -> None:
    """Raise an `InputError` if `x` consists of Python integers, which do not say in which precision to examine it."""
    if all(type(leaf) is int for leaf in jax.tree.leaves(x)):
        inputs.split_parameters(x)  # This raises the standard error for a point without floating-point numbers.


def _certify_large_point_by_gradient(
    spec: ProblemSpec, limits: CertificateLimits, start_time: float
) -> Certificate | None:
    """Try to show with one gradient that the parameters `spec.x0` of a large network are not stationary.

    It is enough that a step against the gradient lowers the value. This spares the full examination, which would hold
    a dozen copies of the parameters in memory. The test applies only without bounds and constraints.

    Return the certificate, or None if the full examination is needed. The caller fills in the certificate's `x`.
    """
    parameters = eqx.filter(spec.x0, eqx.is_inexact_array)
    if isinstance(spec.problem, TorchProblem) or not is_large_network(parameters):
        return None

    has_constraint_arguments = not _is_unconstrained(spec)
    if has_constraint_arguments or isinstance(spec.problem, Constrained):
        return None

    precision = switching_to_64_bits(*spec.user_objects) if inputs.is_float64(spec.x0) else contextlib.nullcontext()
    with full_precision(), precision:
        try:
            prepared = spec.prepare_for_jax()
        except InputError:  # The full examination calls the function without tracing, or reports the error.
            return None
        tolerance = limits.tolerance_for_dtype(trees.real_dtype(prepared.x))
        with reraising_callback_errors():
            evaluation = evaluate_jax_gradient(prepared)
            return certify_by_gradient_step(evaluation, tolerance, limits, start_time)


def _try_low_memory_tests(
    problem: TorchProblem, x: PyTree, limits: CertificateLimits, start_time: float
) -> Certificate | None:
    """Try to certify the parameters `x` of an unconstrained PyTorch module with only a few vectors in memory.

    1. If the module is too large for a dense Hessian, or is in half precision, try a step against the gradient. A lower
    value shows that the point is not stationary.
    2. If the module has millions of parameters, run a low-memory version of Lanczos' method.

    Return the certificate, or None if the general tests are needed. The certificate has a field `x` for the point that
    it reports. That field is passed as `x=None` below, and the caller fills it in.
    """
    # The adapter evaluates the module at flat vectors of parameters.
    adapter = problem.model
    is_dense_hessian_too_costly = adapter.size > min(MAX_DENSE_SPECTRUM_SIZE, limits.max_hvp)
    is_half_precision = adapter.machine_epsilon > np.finfo(np.float32).eps
    if is_dense_hessian_too_costly or is_half_precision:
        tolerance = limits.tolerance_for_dtype(adapter.dtype)
        certificate = certify_by_gradient_step(evaluate_module_gradient(problem, x), tolerance, limits, start_time)
        if certificate:
            return certificate

    needs_low_memory_lanczos = is_large_module(problem)
    if not needs_low_memory_lanczos:
        return None
    if limits.key is None:
        raise InputError(
            "key", got=None, expected=f"a key or a seed: with {adapter.size} real variables Lanczos starts at random"
        )
    random = limits.random_generator()
    return certify_module(problem, point=x, limits=limits, random=random, start_time=start_time)


def escape(certificate: Certificate) -> PyTree:
    """The point with a lower value that the certificate has found, along negative curvature at a saddle.

    **Arguments:** `certificate` — a result of `certify`.

    **Returns:** `x + step · direction`, in the form of the certified point; its value is lower by
    `certificate.decrease`. Of a PyTorch module it is a copy.

    **Raises:** `InputError` where the certificate has no such point.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> loss = lambda x: (x[0] ** 2 - 1) ** 2 + x[1] ** 2
    >>> saddle = fl.certify(loss, [0.0, 0.0])
    >>> print(loss(fl.escape(saddle)) < saddle.value)
    True
    ```
    """
    if not isinstance(certificate, Certificate):
        raise InputError("certificate", got=type(certificate).__name__, expected="a Certificate from certify")
    step = certificate.step
    if step is None:
        is_stationary = certificate.verdict is not Verdict.NOT_STATIONARY
        hint = "no lower point was found" if is_stationary else "call minimize from this point"
        raise InputError("certificate", got=f"'{certificate.verdict}'", expected=f"'{Verdict.STRICT_SADDLE}'; {hint}")

    # The direction of a PyTorch module is a dictionary by the names of its parameters.
    if is_torch_module(certificate.x):
        parameters = dict(certificate.x.named_parameters())
        directions = cast(dict[str, np.ndarray], certificate.direction)
        new_parameters = {
            name: as_array(parameters[name]) + step * np.asarray(direction) for name, direction in directions.items()
        }
        return copy_with_parameters(certificate.x, new_parameters)

    if any(map(is_tensor, jax.tree.leaves(certificate.direction))):
        return jax.tree.map(lambda x, direction: x + step * direction, certificate.x, certificate.direction)

    point, rebuild = inputs.split_parameters(certificate.x)
    direction = jax.tree.map(jax.numpy.asarray, certificate.direction)  # in JAX's precision, as the point is
    new_flat_point = trees.flatten(point) + step * trees.flatten(direction)
    return rebuild(trees.unflatten(new_flat_point, point))
