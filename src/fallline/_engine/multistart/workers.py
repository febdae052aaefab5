"""What a thread or another process does for a search: it takes the caller's settings and problem, and descends."""

from __future__ import annotations

import contextlib
import sys
import threading
import uuid
from collections.abc import Callable, Generator, Mapping
from typing import NamedTuple

import jax
import numpy as np

from ...core.arrays._generic_points import perturb
from ...core.errors import InputError, summarize_error
from ...core.models.tensors import import_torch
from ...core.objectives.trial_errors import tolerating_trial_errors
from ...core.running._job import set_job
from ...core.tracing._masked_derivatives import masking_derivatives
from ...core.tracing._traversal import has_callbacks
from ..problem.compiled import Compiled
from ..problem.interacting_rows import find_blocked_rows
from ..problem.problem import HostProblem
from ..problem.specification import ProblemSpec, open_host_problem
from ..problem.widening import widen_problem
from .components import value_if_allowed
from .descents import Outcome, SearchStopped, Trial, descend
from .forms import ProblemForms, count_separately

__all__ = ["Report", "SentDescent", "Shipment", "calls_python", "descend_aside", "read_jax_settings"]

# JAX keeps these for each thread, and a call of `minimize` may have changed them.
_JAX_SETTINGS = (
    "enable_x64",
    "default_matmul_precision",
    "numpy_dtype_promotion",
    "numpy_rank_promotion",
    "debug_nans",
    "debug_infs",
)
_MAX_VALUE_DIFFERENCE = 1e-3  # relative, between processes; other hardware may round a long program differently
_NUM_PROBES = 4  # calls at one point, whose range shows the noise of a simulator
_NOISE_MARGIN = 30  # times that range, which so few calls may underestimate

_unpacked = threading.local()  # The threads of one worker must not share the caches of a problem.


class Report(NamedTuple):
    """The `outcome` of a descent, or why the worker cannot run the problem; and the errors at its trial points."""

    outcome: Outcome | str
    first_error: BaseException | None = None
    num_errors: int = 0


def read_jax_settings() -> dict[str, object]:
    """Return the settings of this thread that a worker needs."""
    return {name: getattr(jax, name).value for name in _JAX_SETTINGS}


@contextlib.contextmanager
def _using_settings(settings: Mapping[str, object]) -> Generator[None]:
    with contextlib.ExitStack() as stack, set_job(None), masking_derivatives(), np.errstate(all="ignore"):
        for name, value in settings.items():
            stack.enter_context(getattr(jax, name)(value))
        yield


def descend_aside(
    problem: HostProblem, trial: Trial, settings: Mapping[str, object], check_limits: Callable[[], None]
) -> Report:
    """Make a descent outside the thread of the call, which has these `settings` of JAX."""
    with _using_settings(settings), tolerating_trial_errors() as errors:
        return Report(descend(problem, trial, check_limits), errors.first, errors.count)


def calls_python(problem: HostProblem) -> bool:
    """Return whether the gradient of a compiled problem has callbacks, which may not be safe in threads."""
    function = problem.objective.function
    assert isinstance(function, Compiled)

    gradient = jax.value_and_grad(lambda x, data: function.signature.call(data, x)[0])
    return has_callbacks(jax.make_jaxpr(gradient)(np.zeros(function.n, function.dtype), function.data))


class Shipment(NamedTuple):
    """A problem for other processes, which convert it once for each `token`.

    **Fields:**
    - `pickled_spec`: the user's arguments, which are converted with JAX's 64 bits on or off as `has_64_bits` says.
    - `dtype`, `has_blocks`: the precision of the search, and whether its loss gets the rows in blocks.
    - `torch_settings`: PyTorch's default dtype and its number of threads, if it is loaded.
    - `probe`, `values`: a point with the caller's values, by which a worker confirms that it has the same function.
    """

    token: str
    pickled_spec: bytes
    has_64_bits: bool
    dtype: np.dtype
    has_blocks: bool
    jax_settings: Mapping[str, object]
    torch_settings: tuple[str, int] | None
    probe: np.ndarray
    values: tuple[float, ...]

    @classmethod
    def pack(cls, spec: ProblemSpec, problem: HostProblem, *, has_64_bits: bool) -> Shipment:
        """Prepare the `problem` of `spec`. Raise an `InputError` if it cannot be pickled."""
        import cloudpickle

        try:
            pickled_spec = cloudpickle.dumps(spec)
        except Exception as error:  # Objects refuse pickling by errors of any kind.
            got = f"a problem that cannot be sent to other processes ({summarize_error(error)})"
            expected = "1, or a function that refers to no open file, lock, connection or generator"
            raise InputError("workers", got, expected) from error

        torch = sys.modules.get("torch") if b"torch" in pickled_spec else None
        torch_settings = torch and (str(torch.get_default_dtype()).removeprefix("torch."), torch.get_num_threads())
        probe = problem.clip_to_bounds(perturb(problem.flat_start))
        return cls(
            token=uuid.uuid4().hex,
            pickled_spec=pickled_spec,
            has_64_bits=has_64_bits,
            dtype=problem.dtype,
            has_blocks=find_blocked_rows(problem) is not None,
            jax_settings=read_jax_settings(),
            torch_settings=torch_settings,
            probe=probe,
            values=tuple(value_if_allowed(count_separately(problem), probe) for _ in range(_NUM_PROBES)),
        )

    def descend(self, trial: Trial, check_limits: Callable[[], None]) -> Report:
        """Make a descent in a worker."""
        check_limits()
        if getattr(_unpacked, "token", None) != self.token:
            try:
                with _using_settings(self.jax_settings), tolerating_trial_errors():
                    problem = self._unpack()
                    value = value_if_allowed(problem, self.probe)
            except Exception as error:  # Unpickling runs the user's code.
                return Report(f"a problem that a worker could not load ({summarize_error(error)})")
            expected = self.values[0]
            noise = _NOISE_MARGIN * np.ptp(np.nan_to_num(self.values, posinf=0, neginf=0))
            if not np.isclose(value, expected, rtol=_MAX_VALUE_DIFFERENCE, atol=noise, equal_nan=True):
                return Report(f"a function with the value {value:.6g} in a worker, where it is {expected:.6g} here")
            _unpacked.token = self.token
            _unpacked.forms = ProblemForms(problem)
        with _using_settings(self.jax_settings):
            problem = _unpacked.forms.for_trial(trial)
        return descend_aside(problem, trial, self.jax_settings, check_limits)

    def _unpack(self) -> HostProblem:
        import cloudpickle

        if self.torch_settings is not None:
            torch = import_torch()
            dtype_name, num_threads = self.torch_settings
            torch.set_default_dtype(getattr(torch, dtype_name))
            torch.set_num_threads(num_threads)

        with jax.enable_x64(self.has_64_bits):
            spec = cloudpickle.loads(self.pickled_spec)
            with open_host_problem(spec, may_use_float64=False) as problem:
                rows = find_blocked_rows(problem)
                if rows is not None and not self.has_blocks:
                    problem = rows.join()
                if problem.dtype == self.dtype:
                    return problem
                return widen_problem(spec, problem, problem.flat_start) or problem


class SentDescent:
    """The function that a user's `map` gets for one round. Its calls in this process end when the round is dropped."""

    def __init__(self, shipment: Shipment):
        self._shipment = shipment
        self._is_dropped = False
        self._num_running = 0
        self._condition = threading.Condition()

    def __reduce__(self) -> tuple[type, tuple[Shipment]]:
        return SentDescent, (self._shipment,)

    def __call__(self, trial: Trial) -> Report:
        with self._condition:
            self._check_round()
            self._num_running += 1
        try:
            return self._shipment.descend(trial, self._check_round)
        finally:
            with self._condition:
                self._num_running -= 1
                self._condition.notify_all()

    def _check_round(self) -> None:
        if self._is_dropped:
            raise SearchStopped

    def drop(self) -> None:
        """Wait until no thread of this process calls the user's function for this round any more."""
        with self._condition:
            self._is_dropped = True
            self._condition.wait_for(lambda: not self._num_running)
