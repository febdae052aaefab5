"""`CertificateLimits`: the tolerances and budgets of a certificate."""

import dataclasses
import time
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager

import jax
import numpy as np
from jaxtyping import Array
from numpy.typing import DTypeLike

from ...core.errors import check_count, check_fraction, check_positive
from ...core.running._job import check_interruption, current_team
from ...core.running.progress import ProgressBar, check_progress_option, deferring_interrupts
from ...core.running.setup import as_random_key
from ..rounding import default_tolerance

__all__ = ["CertificateLimits", "ExaminationStopped", "ProgressCallback"]

ProgressCallback = Callable[[int, int], None]
"""Is called with the number of products so far and the largest number. An exception ends the work."""


class ExaminationStopped(Exception):
    """The user or the clock ended the tests. The message is the reason of the verdict "inconclusive"."""


@dataclasses.dataclass(frozen=True)
class CertificateLimits:
    """The options of `certify` that do not state the problem."""

    key: Array | int | None = None
    tolerance: float | None = None
    curvature_tolerance: float = 1e-4
    failure_probability: float = 1e-3
    max_hvp: int = 2000
    seconds: float | None = None
    progress: bool | str = "auto"

    def __post_init__(self) -> None:
        """Refuse tolerances and budgets that are out of range."""
        for name in ("tolerance", "seconds"):
            if getattr(self, name) is not None:
                check_positive(name, getattr(self, name))
        for name in ("curvature_tolerance", "failure_probability"):
            check_positive(name, getattr(self, name))
            check_fraction(name, getattr(self, name))
        check_count("max_hvp", self.max_hvp, 4)
        check_progress_option(self.progress)

    def tolerance_for_dtype(self, dtype: DTypeLike) -> float:
        """`tolerance`, or its default for this precision."""
        if self.tolerance is not None:
            return float(self.tolerance)
        return default_tolerance(float(np.spacing(np.ones((), dtype))))

    @property
    def time_limit_text(self) -> str:
        """The time limit for a message. It may be that of another process."""
        return "the time limit" if self.seconds is None else f"the time limit of {self.seconds:g} s"

    def is_late(self, start_time: float) -> bool:
        """Return whether the time limit has passed on any of the processes, which must all take the same steps."""
        is_late_here = self.seconds is not None and time.perf_counter() - start_time > self.seconds
        (is_late,) = current_team().max_over_processes(is_late_here)  # Another process may have a limit.
        return bool(is_late)

    @contextmanager
    def watching(self, start_time: float) -> Generator[ProgressCallback]:
        """Yield a function that shows progress, and raises `ExaminationStopped` after Ctrl-C or the time limit."""
        with deferring_interrupts() as interrupted, closing(ProgressBar("certify", self.max_hvp, self.progress)) as bar:

            def report_progress(num_products: int, max_products: int) -> None:
                bar.update(num_products, f"of at most {max_products} products")
                check_interruption()
                is_late = self.seconds is not None and time.perf_counter() - start_time > self.seconds
                is_interrupted, is_late = current_team().max_over_processes(interrupted(), is_late)
                if is_interrupted or is_late:
                    cause = "interrupted" if is_interrupted else f"{self.time_limit_text} was reached"
                    raise ExaminationStopped(f"{cause} before the verdict was certain")

            yield report_progress

    def random_generator(self) -> np.random.Generator:
        """Random numbers from the key, on the host, where nothing has to be compiled for them."""
        key = 0 if self.key is None else self.key
        if isinstance(key, int | np.integer) and not isinstance(key, bool):
            return np.random.default_rng(abs(int(key)))
        return np.random.default_rng(np.asarray(jax.random.key_data(as_random_key(key, "the certificate"))))
