"""Released names that the library itself no longer has."""

import hashlib
import re
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from .places import load

BEAT_SECONDS = 0.5
MEASURED = ("value", "gradient_norm")
COUNTED = ("calls.gradient", "calls.value", "calls.hvp", "calls.minibatch")


class Point(NamedTuple):
    """The value and the norm of the gradient at a point."""

    value: Array
    norm: Array


def dense(product: Callable[[Array], Array], n: int, dtype: Any, batch: int = 64) -> Float[Array, "n n"]:
    """The matrix of a linear map, column by column, `batch` products at a time."""
    columns = jax.lax.map(lambda i: product(jax.nn.one_hot(i, n, dtype=dtype)), jnp.arange(n), batch_size=batch)
    return columns.T


def evaluate(jaxpr: object, eqn: object, operands: list[Array]) -> list[Array]:
    """Evaluate one equation of a program."""
    return load("core.tracing._traversal:apply_equation")(eqn, operands)


def digest(tree: Any) -> str:
    """A hash of the arrays of a pytree and of everything static in it, the same in every process."""
    leaves, structure = jax.tree.flatten(tree)
    total = hashlib.sha256(re.sub(r"0x[0-9a-f]+", "", str(structure)).encode())
    for leaf in leaves:
        if load("core.running.hosts:is_multiprocess_array")(leaf):
            total.update(load("core.tracing.fingerprint:fingerprint")(leaf).encode())
        elif hasattr(leaf, "dtype"):
            is_key = load("core.arrays.trees:is_random_key")(leaf)
            array = np.ascontiguousarray(jax.random.key_data(leaf) if is_key else leaf)
            total.update(f"{array.dtype}{array.shape}".encode() + array.tobytes())
        else:
            total.update(re.sub(r"0x[0-9a-f]+", "", repr(leaf)).encode())
    return total.hexdigest()[:32]


def train(problem: Any, policy: Any, solver: Any, **options: Any) -> Any:
    """`minimize` from a policy; the status says if nothing was gained."""
    return load("policy.training:train_policy")(problem, lambda _: (policy, solver), **options)


def warn_if_uninterruptible() -> None:
    """Nothing: a run in the background needs no warning."""


@contextmanager
def watched(label: str, steps: int) -> Generator[Callable[[int, str], bool]]:
    """Give `report(step, words)`, which shows progress and says whether Ctrl-C was pressed."""
    make_view = load("core.running._host_loop:ProgressView")
    view = make_view(0)

    def report(step: int, words: str) -> bool:
        nonlocal view
        view = make_view(step, note=words)
        return loop.report_and_check_stop()

    with load("core.running._host_loop:HostLoop")(label, steps, lambda: view) as loop:
        yield report


def in_chunks(label: str, steps: int, size: int, advance: Callable[[int], tuple[bool, str]]) -> bool:
    """Call `advance(limit)` for `size` more steps at a time, until it has ended. Returns whether Ctrl-C ended it."""
    with watched(label, steps) as report:
        for limit in range(size, steps + size, size):
            has_ended, words = advance(min(limit, steps))
            if has_ended or limit >= steps:
                return False
            if report(limit, words):
                return True
    return False


def is_watched(options: Mapping[str, object]) -> bool:
    """Whether options of `minimize` have a callback or a checkpoint."""
    return any(options.get(name) is not None for name in ("callback", "checkpoint"))


def levenberg_marquardt(
    evaluate: Callable[[np.ndarray, np.ndarray], object],
    x: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
    steps: int,
    tolerance: float,
) -> tuple[np.ndarray, object, np.ndarray]:
    """The ends of least-squares runs from the rows of `x`, the normal equations there, and their numbers of steps."""
    taken = np.full(len(x), -1)

    def count_step(which: np.ndarray, points: np.ndarray) -> object:
        taken[which] += 1
        return evaluate(which, points)

    run = load("_engine.trust_region.batched:trust_region_in_batch")
    ends, known = run(count_step, x, lower, upper, steps, tolerance)
    return ends, known, taken
