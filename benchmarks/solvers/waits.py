"""How long a user waits for `minimize`: small models in NumPy, PyTorch and JAX, from three seeds, beside SciPy.

    python -m benchmarks.solvers.waits [numpy] [torch] [jax] [NAME ...]

The peer is BFGS with differences for NumPy, and else L-BFGS-B with the library's gradient. All run in float64. The cost
is the number of calls in NumPy, and else CPU seconds with compiling.

We are level if we succeed, the peer cannot lower our value, and we cost at most twice the peer plus the allowance for a
certificate: 4n² calls, or 1.5 s. Our run is cut at four times that limit. Only a run without arguments is recorded.
"""

import sys
import time
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import torch
from scipy.optimize import minimize

import fallline as fl
from benchmarks.learning.flat_models import DEVELOPMENT, HELD_OUT, LIBRARIES
from benchmarks.timing import report

SEEDS = (0, 1, 2)


class Cut(BaseException):
    """Ends a run that has cost too much."""


def make_peer(xp, loss):
    if xp is np:
        return lambda start: minimize(loss, start, method="BFGS")
    if xp is jnp:
        evaluate = jax.jit(jax.value_and_grad(loss))
    else:

        def evaluate(x):
            x = torch.tensor(x, requires_grad=True)
            value = loss(x)
            return value.item(), torch.autograd.grad(value, x)[0]

    return lambda start: minimize(lambda x: tuple(map(np.asarray, evaluate(x))), start, jac=True, method="L-BFGS-B")


def race(model, xp, seed):
    """Return the outcome of one run beside the peer's."""
    plain_loss, draw = model(xp)
    start = draw(np.random.default_rng(seed))
    calls, deadline = 0, np.inf

    def clock():
        return calls if xp is np else time.process_time()

    def check_deadline(progress=None):
        if clock() > deadline:
            raise Cut

    def loss(p):
        nonlocal calls
        calls += 1
        check_deadline()
        return plain_loss(np.asarray(p) if xp is np else p)  # NumPy's arrays keep JAX from tracing it.

    jax.clear_caches()  # Each seed pays for its compilations.
    began = clock()
    peer = make_peer(xp, loss)
    peer_value = peer(start).fun
    peer_cost = clock() - began
    limit = 2 * peer_cost + (4 * len(start) ** 2 if xp is np else 1.5)
    row = {"level": False, "cut": False, "peer's value": peer_value, "peer's cost": peer_cost}

    began = clock()
    deadline = began + 4 * limit
    callback = check_deadline if xp is jnp else None  # Compiled code never calls the Python function.
    try:
        ours = fl.minimize(loss, torch.tensor(start) if xp is torch else start, callback=callback)
    except Cut:
        return row | {"cut": True, "cost": clock() - began}
    cost, deadline = clock() - began, np.inf

    bound = peer(np.asarray(ours.x)).fun
    is_level = bool(ours.success and ours.value <= bound + 1e-5 * abs(bound) and cost <= limit)
    return row | {"level": is_level, "value": float(ours.value), "cost": cost, "success": bool(ours.success)}


def summarize(runs):
    return {
        "runs": len(runs),
        "level": sum(run["level"] for run in runs),
        "cut": sum(run["cut"] for run in runs),
        "median ratio of costs": float(np.median([run["cost"] / run["peer's cost"] for run in runs])),
    }


def main(names):
    warnings.simplefilter("ignore")
    jax.config.update("jax_enable_x64", True)
    torch.set_num_threads(1)
    groups = {library: (library, DEVELOPMENT, SEEDS) for library in LIBRARIES}
    groups["statsmodels, held out"] = "numpy", HELD_OUT, (0,)
    libraries = LIBRARIES.keys() & set(names) or LIBRARIES.keys()
    model_names = set(names) - libraries

    summary, cases = {}, {}
    for title, (library, models, seeds) in groups.items():
        runs = []
        for model in models:
            if library in libraries and (not model_names or model.__name__ in model_names):
                for seed in seeds:
                    case = f"{library} {model.__name__} {seed}"
                    cases[case] = race(model, LIBRARIES[library], seed)
                    runs.append(cases[case])
                    print(case, cases[case], flush=True)
        if runs:
            summary[title] = summarize(runs)
    if not names:
        report("one descent", summary, "48 of the 54 runs for tuning are level, and none is cut")
        report("runs: each case", cases)


if __name__ == "__main__":
    main(sys.argv[1:])
