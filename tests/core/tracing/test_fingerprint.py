"""Whose a checkpoint is: what a run computes, told apart whatever it looks like, and the same in every process."""

import functools
import os
import pty
import subprocess
import sys
import types

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.checkpoints.run_identity import build_identity_header
from fallline.core.running.setup import prepare_run
from fallline.core.running.stopping import StoppingRule
from fallline.core.tracing.fingerprint import fingerprint
from fallline.distributed import Sharded

X0 = np.array([0.3, -1.7], np.float32)
ROWS = np.arange(12, dtype=np.float32).reshape(2, 3, 2)


def square(x):
    return jnp.sum(x**2)


def sgd(rate=0.1, **options):
    return fl.optimizer(optax.sgd, learning_rate=rate, **options)


def sharded(formula, number, shift):
    """Workers whose loss closes over a function, a number and an array."""
    shift = np.full(2, shift, np.float32)
    return {"problem": Sharded(lambda x, rows: number * formula(rows - x - shift).sum(axis=1), ROWS, 2), "key": 0}


def own_class(formula, drawn="x - 1"):
    """A user's subclass, as it reads after its file was edited."""
    source = f"""
class Mine(fl.Problem):
    oracles = fl.Problem.oracles | {{"minibatch"}}
    random = True
    def value(self, x):
        return jnp.sum({formula})
    def minibatch(self, x, key):
        return self.value(x), {drawn}
"""
    names = {"fl": fl, "jnp": jnp}
    exec(source, names)
    return {"problem": names["Mine"](), "key": 0}


def schedule(make, *numbers):
    return {"solver": sgd(make(*numbers))}


def chain(*links):
    """A factory of the user's that chains them, and the same ready-made."""
    return {
        "solver": fl.optimizer(lambda learning_rate: optax.chain(*links, optax.sgd(learning_rate)), learning_rate=1.0)
    }


def ready(*links):
    return {"solver": fl.optimizer(optax.chain(*links))}


def own_rule(slope):
    """The same value, and a derivative of the user's."""

    @jax.custom_vjp
    def loss(x):
        return jnp.sum(x**2)

    loss.defvjp(lambda x: (loss(x), x), lambda x, g: (slope * g * x,))
    return {"problem": loss}


def on_the_host(code, number):
    """A value from a Python function: the program has nothing but a call."""
    names = {"np": np, "number": number, "words": {"some", "words", "in", "a", "set"}}
    exec(f"def value(x):\n    return np.float32({code} + len(words))", names)
    value = names["value"]

    def loss(x):
        found = jax.pure_callback(value, jax.ShapeDtypeStruct((), x.dtype), jax.lax.stop_gradient(x))
        return jnp.sum(x**2) + found

    return {"problem": loss}


def from_modules(code, number):
    """A callback that reads a function and a number from modules of the user's, one in the other."""
    outer = types.ModuleType("outer")
    inner = types.ModuleType("inner")
    outer.__file__ = inner.__file__ = "/home/somebody/work.py"
    outer.inner, inner.number, inner.outer = inner, number, outer
    exec(f"def scale(x): return {code} if x < 100 else other(x)\ndef other(x): return scale(x - 100)", vars(inner))
    names = {"outer": outer}
    exec("def value(x): return outer.inner.scale(x) * outer.inner.number", names)
    value = names["value"]
    shape = jax.ShapeDtypeStruct((), np.float32)
    return {"problem": lambda x: jnp.sum(x**2) + jax.pure_callback(value, shape, jax.lax.stop_gradient(x[0]))}


def guarded(number):
    """An assertion of Equinox: its callback has a number of its own at each trace."""
    return {"problem": lambda x: jnp.sum(number * eqx.error_if(x, x[0] > 100, "too far") ** 2)}


def callable_object(code, number):
    """The same from an object of a class of the user's, whose method calls a function."""
    names = {"np": np}
    exec(
        f"def helper(a):\n    return {code}\nclass Host:\n    def ask(self, x): return np.float32(helper(self.a))",
        names,
    )
    host = names["Host"]()
    host.a, host.itself = number, host
    shape = jax.ShapeDtypeStruct((), np.float32)
    return {"problem": lambda x: jnp.sum(x**2) + jax.pure_callback(functools.partial(host.ask), shape, x[0] > 0)}


class Rule(StoppingRule):
    """A rule whose test is a static field."""

    test: object = eqx.field(static=True)
    needs = frozenset({"value"})

    def __call__(self, seen, memory):
        return self.test(seen.value), memory


RUNS = {
    "sharded": (sharded, [(jnp.square, 1, 0), (jnp.square, 2, 0), (jnp.square, 1, 1), (jnp.cos, 1, 0)]),
    "class": (own_class, [("x**2",), ("x**4",), ("x**2 + 1",), ("x**2", "x + 1")]),
    "cosine": (functools.partial(schedule, optax.cosine_decay_schedule), [(0.1, 100), (0.1, 200), (0.2, 100)]),
    "pieces": (
        functools.partial(schedule, optax.piecewise_constant_schedule),
        [(0.1, {10: 0.5}), (0.1, {20: 0.5}), (0.1, {10: 0.25})],
    ),
    "own schedule": (lambda a: schedule(lambda power: lambda count: 0.1 / (1 + count) ** power, a), [(1,), (2,)]),
    "chain": (
        chain,
        [(optax.clip(1.0), optax.trace(0.5)), (optax.trace(0.5), optax.clip(1.0)), (optax.clip(2.0), optax.trace(0.5))],
    ),
    "ready-made": (
        ready,
        [(optax.sgd(0.1),), (optax.sgd(0.2),), (optax.sgd(0.1), optax.clip(1.0)), (optax.adam(0.1),)],
    ),
    "custom rule": (own_rule, [(2.0,), (3.0,)]),
    "callback": (on_the_host, [("number", 1), ("number", 2), ("number + 1", 1), ("-number", 1)]),
    "callable object": (callable_object, [("a", 1), ("a", 2), ("a + 1", 1), ("-a", 1)]),
    "modules": (from_modules, [("x", 1), ("x", 2), ("-x", 1)]),
    "assertion": (guarded, [(1,), (2,)]),
    "stopping rule": (lambda limit: {"stop": Rule(lambda value: value < limit)}, [(1,), (2,)]),
    "tolerance": (lambda tolerance: {"stop": fl.gradient_norm(tolerance)}, [(1e-3,), (1e-3 * (1 + 1e-6),)]),
    "start": (lambda x0: {"x0": x0}, [(X0,), (X0 + 1,), (X0.astype(jnp.bfloat16),)]),
    "key": (lambda key: {**sharded(jnp.square, 1, 0), "key": key}, [(0,), (1,)]),
}


def found(problem=square, solver=None, x0=X0, stop=None, key=None):
    return build_identity_header(prepare_run(problem, x0, solver or sgd(), (), False, 10, stop, key, ("value",), None))


def prints(name):
    make, variants = RUNS[name]
    return [str(found(**make(*arguments))) for arguments in variants]


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_other_runs_differ_and_the_same_made_anew_does_not(name, x32):
    first = prints(name)
    assert prints(name) == first
    assert len(set(first)) == len(first)


def test_names_and_onlookers_change_nothing(x32):
    def watched(name, seen):
        def loss(x):
            jax.debug.callback(lambda x: seen.append(x), x)
            return jnp.sum(x**2)

        loss.__name__ = name
        return {"problem": jax.jit(loss)}

    assert found(**watched("one", [])) == found(**watched("other", [1.0, 2.0])) != found()
    assert fingerprint(1, {"b": [2.5], "a": (None,)}) == fingerprint(1, {"a": (None,), "b": [2.5]})


ELSEWHERE = """
import sys
sys.path[:0] = sys.argv[1:]
import jax, test_fingerprint as t
assert "\\x1b" in str(jax.make_jaxpr(t.square)(t.X0))
with jax.enable_x64(False):
    print(*t.everything())
"""


def everything():
    return [fingerprint(found(**make(*variants[0]))) for make, variants in RUNS.values()]


@pytest.mark.extended
@pytest.mark.slow
def test_another_process_in_a_terminal_agrees(x32):
    """With strings hashed otherwise, and programs printed in colours."""
    ours, theirs = pty.openpty()
    environment = {**os.environ, "PYTHONHASHSEED": "7", "JAX_ENABLE_X64": "1"}
    command = [sys.executable, "-c", ELSEWHERE, os.path.dirname(__file__)]
    subprocess.run(command, check=True, stdout=theirs, env=environment, timeout=120)
    assert os.read(ours, 10_000).decode().split() == everything()
