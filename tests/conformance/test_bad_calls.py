"""Every public callable with each argument in turn replaced by something that it is not: only documented errors."""

import inspect
import warnings

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from conformance.cases import CALLS
from fallline.claims.registry import catalog
from fallline.core.errors import FalllineError

BAD = {
    "None": None,
    "text": "zebra",
    "object": object(),
    "nan": float("nan"),
    "inf": float("inf"),
    "negative": -3,
    "zero": 0,
    "half": 0.5,
    "huge": 10**40,
    "list": [],
    "dict": {"zebra": 1.0},
    "empty array": np.zeros((0, 2), np.float32),
    "nan array": np.full((2, 3), np.nan, np.float32),
    "ragged": [[1.0], [1.0, 2.0]],
    "function": lambda *args: "zebra",
}
ROOMS = [getattr(fl, room) for room in sorted({row.room for row in catalog().values()})]
PUBLIC = [getattr(place, name) for place in (*ROOMS, fl) for name in place.__all__]
CALLED = [thing for thing in PUBLIC if callable(thing) and CALLS.get(thing, {}) is not None]


def parameters(fn):
    kinds = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    return [name for name, p in inspect.signature(fn).parameters.items() if p.kind not in kinds]


def call(fn, given):
    """Call by name, and use a method that comes out for one step, so that nothing is refused too late."""
    first = next(iter(inspect.signature(fn).parameters.values()), None)
    given = dict(given)
    args = [given.pop(first.name)] if first is not None and first.kind is first.POSITIONAL_ONLY else []
    made = fn(*args, **given)
    if isinstance(made, optax.GradientTransformation):
        x = np.ones(3, np.float32)
        accepted = inspect.signature(made.update).parameters
        if len(accepted) == 3 or fn.__name__ in ("adagrad", "diffgrad"):
            jax.eval_shape(lambda x: made.update(x, made.init(x), x), x)


@pytest.mark.parametrize("fn", CALLED, ids=lambda fn: fn.__name__)
def test_bad_arguments_end_in_documented_errors(fn, x32, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found, needed = [], CALLS.get(fn, {})
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        call(fn, needed)  # the sound call
        for argument in parameters(fn):
            for kind, value in BAD.items():
                try:
                    call(fn, {**needed, argument: value})
                except FalllineError as error:
                    if len(str(error).splitlines()) > 1:
                        found.append(f"{argument}={kind}: a message of several lines")
                except Exception as error:
                    found.append(f"{argument}={kind}: {type(error).__name__}: {str(error)[:80]!r}")
    assert not found, "\n".join(found)
