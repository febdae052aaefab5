"""Every public callable with each argument in turn replaced by a bad value, which must raise a documented error."""

import inspect
import re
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

# Which of the values an argument may take, by a word of its annotation. All others must be refused.
BY_ANNOTATION = {
    r"None": {"None"},
    r"\bint\b": {"zero"},
    r"float|Any|Array|PyTree|Scalar|Baseline|ParameterValues|_Start|Schedule|Grid": {"zero", "half"},
    r"Callable|Level|_Loss|Schedule|Program|Workers": {"function"},  # what it returns shows when it is called
}
# The same by its name. Empty containers and ragged lists are pytrees, and 10⁴⁰ is a number.
NUMBER = {"negative", "huge"}
PYTREE = {"None", "list", "dict", "ragged"}
BY_NAME = {
    "checkpoint": {"text"},  # a folder
    "seconds": {"inf"},  # no limit
    **dict.fromkeys(("key", "seed", "lower_bound", "target"), {"negative"}),
    "p": {"inf"},
    "random_state": {"None"},
}
EVERY = set(BAD)
# The same for single functions.
BY_FUNCTION = {
    # Infinity switches a limit off, and so does None where the annotation does not say it.
    "bilevel_penalty": {"proximity": {"inf"}},
    "bo_rep": {"radius": {"inf"}},
    "multi_block_bilevel": {"radius": {"inf"}},
    "lv_hba": {"limit": {"inf"}},
    "consensus_based_optimization": {"alpha": {"inf"}, "largest_noise": {"inf"}},
    "consensus_hopping": {"alpha": {"inf"}},
    "robust_pca": {"incoherence": {"inf"}},
    "trimmed_gradient": {"incoherence": {"inf"}},
    "adapt_batch_size": {"max_batch_size": {"None"}},
    "big_small_steps": {"r": {"None"}},
    "fed_nova": {"epochs": {"None"}},
    "graph_sto_iht": {"edges": {"None"}},
    "log_ratio": {"critic": {"None"}},
    "sgld": {"learning_rate": {"None"}, "clip": {"None"}},
    "sghmc": {"learning_rate": {"None"}, "clip": {"None"}},
    "bayesian_network_actor_critic": {"every": {"None"}},
    "normalized_policy_gradient": {"every": {"None"}},
    # Numbers of any sign or size, arrays of any length, and pytrees.
    "Residuals": {"inputs": PYTREE | NUMBER, "targets": NUMBER, "sigma": {"huge"}},
    "fit": {
        "p0": NUMBER | {"nan"},  # NaN asks for a search
        "lower": NUMBER,
        "upper": NUMBER | {"inf"},
        "sigma": {"huge"},
        "sigma_x": {"huge"},
        "data": {"dict"},
        **dict.fromkeys(("fixed", "shared"), {"None", "list", "empty array"}),
        "constraints": {"list"},
    },
    "global_minimize": {
        "lower": {"negative", "ragged"},
        "upper": {"huge", "ragged"},
        "constraints": {"None", "list", "function"},
        "seconds": {"inf", "huge"},
        "key": {"huge"},
    },
    "below": {"measure": {"text"}, "tolerance": NUMBER},
    "certify": {"lower": {"negative", "list"}, "upper": {"inf", "list"}, "key": {"huge"}, "constraints": {"list"}},
    "diagnose": {"optimizer_state": {"list"}, "model": {"nan array"}},  # NaN is a verdict
    "save": {"path": {"text"}},
    "sweep": {"record": {"list"}},
    "power_k_means": {"s0": NUMBER, "eta": {"huge"}, "s_min": NUMBER},
    "Ball": {"center": NUMBER | PYTREE | {"inf"}},
    "Box": dict.fromkeys(("lower", "upper"), NUMBER | PYTREE | {"inf"}),
    "Constrained": {"least": {"negative", "list"}, "most": {"inf", "huge", "list"}},
    "Hybrid": {"quadratic": PYTREE},
    "SaddlePoint": {"saddle": NUMBER | PYTREE, "escape": NUMBER | PYTREE | {"inf"}, "strength": {"None"}},
    "Trimmed": {"seen": NUMBER | PYTREE | {"inf"}},
    "LittleIsEnough": {"z": NUMBER},
    "Clients": {"clients": {"ragged"}},
    "Stream": {"batches": {"ragged"}},
    "ShardedStream": {"batches": {"ragged"}},
    "niw_meta": {"tasks": {"ragged"}},
    "batch_size_learning_rates": {"batch_sizes": {"list", "empty array"}},
    "effective_batch_size": {"batch_size": {"list", "empty array"}},
    "spike": dict.fromkeys(("eigenvalue", "noise"), {"huge", "list", "empty array"}),
    "density": {"v": NUMBER},
    "mesh_of": {"devices": {"list"}},
    "likelihood_draws": {"args": {"list", "empty array"}},
    "sgld_generalization": dict.fromkeys(("learning_rate", "noise"), {"huge"}),
    "strategy": {"baseline": {"negative", "function"}},
    "implicit_bias": {"x0": NUMBER},
    "shortest_path": {"checkpoints": {"list"}},
    **dict.fromkeys(
        ("adversarial", "fed_adversarial", "fzoos", "robust_accuracy"), {"lower": NUMBER, "upper": NUMBER | {"inf"}}
    ),
    "plug_and_play": {"lower": {"negative"}, "upper": NUMBER | {"inf"}},
    "deep_conjugate_direction": {"b": NUMBER},
    "piecewise_linear_network": dict.fromkeys(("left_slope", "right_slope"), NUMBER),
    "learned_proximal_networks": {"gammas": {"list"}},
    "random_init_phase_retrieval": {"signal": NUMBER},
    "state_evolution": dict.fromkeys(("alpha", "beta"), NUMBER),
    # Formulas for use inside `jit`, which pass NaN on; and data, which a run checks when it begins.
    "noise_isotropy": {"gradients": {"nan array"}},
    "noise_variance": {"x": {"nan", "inf", "huge"}, "data": {"nan array"}},
    "sign_failure_bound": {"s": NUMBER | {"nan", "inf", "nan array"}},
    "interval": {"x": {"nan array"}},
    "FiniteSum": {"data": {"nan array"}},
    "shard": {"data": {"nan array"}},
    "Sharded": {"data": {"nan array"}},
    # Not read in the call that is made here, and plain records.
    "Checkpoint": {"folder": EVERY, "seconds": EVERY},
    "Monitor": {"optimizer": EVERY},
    "minimize": {"key": EVERY, "record": {"list"}, "constraints": {"list"}, "workers": {"function"}},
    "Round": {"label": EVERY},
    "co2_overlapped": {"key": EVERY},
    "convotron": {"key": EVERY},
    "diversify": {"strength": EVERY, "where": EVERY},
    "prune": {"loss": EVERY, "key": EVERY},
    "LinearSystem": {"product": EVERY, "b": EVERY},
    "Pair": {"filter": EVERY, "signal": EVERY},
}


def may_take(fn, argument):
    """The names of the values in `BAD` that are not bad for this argument."""
    if hasattr(fn, "get_params"):  # scikit-learn's estimators check their arguments in `fit`
        return EVERY
    parameter = inspect.signature(fn).parameters[argument]
    words = f"{parameter.annotation} {'None' * (parameter.default is None)}"
    annotated = [kinds for pattern, kinds in BY_ANNOTATION.items() if re.search(pattern, words)]
    return set().union(*annotated, BY_NAME.get(argument, ()), BY_FUNCTION.get(fn.__name__, {}).get(argument, ()))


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


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("fn", CALLED, ids=lambda fn: fn.__name__)
def test_bad_arguments_raise_documented_errors(fn, x32, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    found = faults(fn, CALLS.get(fn, {}))
    assert not found, "\n".join(found)


def test_a_bad_value_that_is_accepted_is_a_fault():
    def careless(steps: int = 1):
        return steps

    found = faults(careless, {})
    assert {"steps=text: accepted", "steps=half: accepted", "steps=negative: accepted"} <= set(found)
    assert "steps=zero: accepted" not in found


def faults(fn, needed):
    found = []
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
                else:
                    if kind not in may_take(fn, argument):
                        found.append(f"{argument}={kind}: accepted")
    return found
