"""How long a user waits for `minimize`: small models in NumPy, PyTorch and JAX, beside SciPy.

    python -m benchmarks.solvers.waits [--search [--held-out]] [numpy] [torch] [jax] [NAME ...]

The peer is BFGS with differences for NumPy, and else L-BFGS-B with the library's gradient. All run in float64. The cost
is the number of calls in NumPy, and else the CPU seconds of all threads, with compiling.

One descent runs from three seeds. It is level if it succeeds, the peer cannot lower its value, and it costs at most
twice the peer plus the allowance for a certificate: 4n² calls, or 1.5 s.

With --search, `starts=10` races ten restarts from the user's draws, from one seed. It is level if it succeeds, its
value is above their lowest by at most 2% of that one's distance from their median, and it costs at most as much as they
plus twice the allowance. With --held-out, it runs from six seeds on five models on which it was not tuned. Ten further
restarts are the control: they show how often one set of restarts beats another by luck.

Our run is cut at four times its limit. Each mode is recorded unless names restrict it; the others keep their tables.
"""

import argparse
import time
import warnings
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import torch
from scipy.optimize import minimize

import fallline as fl
from benchmarks.learning import held_out_searches
from benchmarks.learning.flat_models import DEVELOPMENT, HELD_OUT, LIBRARIES
from benchmarks.learning.restarts import TIE_FRACTION
from benchmarks.recording import record_part

SEEDS = (0, 1, 2)  # The search, and one descent on the held-out models, have only the first.
HELD_OUT_SEARCH_SEEDS = range(6)
RESTARTS = 10
VALUE_TOLERANCE = 1e-5  # SciPy's defaults leave about this relative error in the value.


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


def compare(value, peer_values):
    """Return whether a value is lower than the restarts' lowest, equal to it within a tie, or higher."""
    lowest = np.nanmin(peer_values)
    tie = TIE_FRACTION * (np.nanmedian(peer_values) - lowest) + VALUE_TOLERANCE * abs(lowest)
    if value < lowest - tie:
        return "lower"
    return "equal" if value <= lowest + tie else "higher"


def race(model, xp, seed, is_search, has_control):
    """Return the outcome of one run beside the peer's."""
    plain_loss, draw = model(xp)
    random = np.random.default_rng(seed)
    starts = [draw(random) for _ in range(RESTARTS if is_search else 1)]
    start = starts[0]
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
    peer_values = [peer(point).fun for point in starts]
    peer_cost = clock() - began
    peer_value = float(np.nanmin(peer_values))
    allowance = 4 * len(start) ** 2 if xp is np else 1.5
    limit = peer_cost + 2 * allowance if is_search else 2 * peer_cost + allowance
    row = {"level": False, "cut": False, "peer's value": peer_value, "peer's cost": peer_cost, "limit": limit}
    if has_control:
        control_values = [peer(draw(random)).fun for _ in range(RESTARTS)]
        row["control"] = compare(np.nanmin(control_values), peer_values)

    began = clock()
    deadline = began + 4 * limit
    callback = check_deadline if xp is jnp else None  # Compiled code never calls the Python function.
    options = {"starts": RESTARTS} if is_search else {}
    try:
        ours = fl.minimize(loss, torch.tensor(start) if xp is torch else start, callback=callback, **options)
    except Cut:
        return row | {"cut": True, "outcome": "higher", "cost": clock() - began}
    cost, deadline = clock() - began, np.inf

    outcome = compare(ours.value, peer_values if is_search else [peer(np.asarray(ours.x)).fun])
    is_level = bool(ours.success and outcome != "higher" and cost <= limit)
    row |= {"level": is_level, "value": float(ours.value), "cost": cost, "success": bool(ours.success)}
    return row | {"outcome": outcome}


def summarize(runs):
    return {
        "runs": len(runs),
        "level": sum(run["level"] for run in runs),
        "cut": sum(run["cut"] for run in runs),
        "median ratio of costs": float(np.median([run["cost"] / run["peer's cost"] for run in runs])),
    }


def count_outcomes(runs):
    """Return how often the search and the control ended lower and higher than the restarts."""
    ours = Counter(run["outcome"] for run in runs)
    control = Counter(run["control"] for run in runs)
    return {
        "lower": ours["lower"],
        "higher": ours["higher"],
        "control: lower": control["lower"],
        "control: higher": control["higher"],
    }


def list_groups(arguments):
    """Return the library, the models and the seeds of each row in the summary."""
    if arguments.held_out:
        return {
            f"{library} {model.__name__.replace('_', ' ')}": (library, [model], HELD_OUT_SEARCH_SEEDS)
            for library, models in held_out_searches.MODELS.items()
            for model in models
        }
    if arguments.search:
        return {library: (library, DEVELOPMENT, SEEDS[:1]) for library in LIBRARIES}
    groups = {library: (library, DEVELOPMENT, SEEDS) for library in LIBRARIES}
    return groups | {"statsmodels, held out": ("numpy", HELD_OUT, SEEDS[:1])}


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these libraries or models")
    parser.add_argument("--search", action="store_true", help="race the search against restarts")
    parser.add_argument("--held-out", action="store_true", help="race the search on its held-out models")
    arguments = parser.parse_intermixed_args()

    if arguments.held_out and not arguments.search:
        parser.error("--held-out needs --search. One descent always runs its held-out models.")
    model_names = [model.__name__ for _, models, _ in list_groups(arguments).values() for model in models]
    known = dict.fromkeys([*LIBRARIES, *model_names])
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"There is no library or model {', '.join(unknown)}. Choose from {', '.join(known)}.")
    return arguments


def main():
    arguments = parse_arguments()
    warnings.simplefilter("ignore")
    jax.config.update("jax_enable_x64", True)
    torch.set_num_threads(1)
    libraries = LIBRARIES.keys() & set(arguments.names) or LIBRARIES.keys()
    model_names = set(arguments.names) - libraries

    summary, cases = {}, {}
    for title, (library, models, seeds) in list_groups(arguments).items():
        runs = []
        for model in models:
            if library in libraries and (not model_names or model.__name__ in model_names):
                for seed in seeds:
                    case = f"{library} {model.__name__} {seed}"
                    cases[case] = race(model, LIBRARIES[library], seed, arguments.search, arguments.held_out)
                    runs.append(cases[case])
                    print(case, cases[case], flush=True)
        if runs:
            summary[title] = summarize(runs) | (count_outcomes(runs) if arguments.held_out else {})
    for title, row in summary.items():
        print(f"{title}: {row}")

    if arguments.names:
        return
    if arguments.held_out:
        record_part({"search, held out": summary, "runs: each held-out search": cases})
    elif arguments.search:
        record_part({"search": summary, "runs: each search": cases})
    else:
        record_part({"one descent": summary, "runs: each case": cases})


if __name__ == "__main__":
    main()
