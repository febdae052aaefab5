"""The race of `minimize(..., starts=20)` against restarts of L-BFGS-B, basin hopping, and restarts of EM."""

import multiprocessing
import resource
import time
import warnings
from concurrent.futures import ProcessPoolExecutor

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import optimize

from benchmarks.learning.many_minima import HELD_OUT, RESTARTS
from fallline import FiniteSum, minimize

SEEDS = (0, 1, 2)  # The other peers, and the held-out problems, have only the first.
EXTRA_SECONDS = 3  # for the certificates, which the peer does not have
TIE_FRACTION = 0.02  # of the distance from the restarts' median to their lowest value
PEER_SECONDS = 120  # A peer begins no later descent. Its 20 restarts on the diamonds would take over ten minutes.
PLAIN_SECONDS = 5  # A plain run has reached its peak of memory by then.


def prepare(problem, seed):
    """Set up this process, and return the problem's model and its starts."""
    warnings.simplefilter("ignore")
    jax.config.update("jax_enable_x64", not problem.__name__.startswith("float32"))
    model = problem()
    random = np.random.default_rng(seed)
    return model, [model.draw(random) for _ in range(RESTARTS)]


def flatten_for_scipy(model, start):
    """Return a function that flattens a point, and one that gives the value and the gradient at a flat point."""
    if hasattr(start, "parameters"):
        import torch
        from torch.nn.utils import parameters_to_vector, vector_to_parameters

        def evaluate(x):
            vector_to_parameters(torch.tensor(x), start.parameters())
            value = model.loss(start)
            return value.item(), parameters_to_vector(torch.autograd.grad(value, list(start.parameters()))).numpy()

        return lambda module: parameters_to_vector(module.parameters()).detach().numpy(), evaluate

    unravel = ravel_pytree(start)[1]
    loss = model.loss if model.rows is None else lambda p: model.loss(p, model.rows).mean()
    compiled = jax.jit(jax.value_and_grad(lambda x: loss(unravel(x))))
    return lambda p: np.asarray(ravel_pytree(p)[0], float), lambda x: tuple(np.asarray(a, float) for a in compiled(x))


def run_peers(problem, seed, with_comparisons):
    """Return the values of the restarts, their time, and the row of the other peers, which need not compile."""
    model, starts = prepare(problem, seed)
    settings = {"jac": True, "method": "L-BFGS-B"}
    began = time.process_time()
    flatten, evaluate = flatten_for_scipy(model, starts[0])
    flat_starts = list(map(flatten, starts))

    def is_late(*_):
        return time.process_time() - began > PEER_SECONDS

    values = [optimize.minimize(evaluate, start, **settings).fun for start in flat_starts if not is_late()]
    seconds = time.process_time() - began
    if not with_comparisons:
        return values, seconds, {}

    # Basin hopping gets as many descents. SciPy advises a temperature like the differences between local minima.
    began = time.process_time()
    temperature = np.nanmedian(values) - np.nanmin(values)
    step = np.sqrt(np.var(flat_starts, axis=0).mean())
    hopped = optimize.basinhopping(
        evaluate, flat_starts[0], RESTARTS - 1, temperature, step, settings, callback=is_late, rng=seed
    )
    others = {"basin hopping": f"{hopped.fun:.6g}", "hopping, s": time.process_time() - began, "EM": "", "EM, s": ""}
    if model.fit_by_em:
        began = time.process_time()
        parameters = model.fit_by_em(seed)
        others["EM, s"] = time.process_time() - began

        # EM has other penalties, so an untimed descent takes its answer to the nearest minimum of this loss.
        others["EM"] = f"{optimize.minimize(evaluate, flatten(parameters), **settings).fun:.6g}"
    return values, seconds, others


def run_ours(problem, seed, options):
    model, starts = prepare(problem, seed)
    began = time.process_time()
    solution = minimize(model.loss if model.rows is None else FiniteSum(model.loss, model.rows), starts[0], **options)
    seconds = time.process_time() - began
    return float(solution.value), seconds, solution.success, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def in_new_process(function, *arguments):
    # The server has imported this module, but has computed and compiled nothing.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "pandas"])
    with ProcessPoolExecutor(1, context) as pool:
        return pool.submit(function, *arguments).result()


def race(problem, title, seeds=None, with_comparisons=True):
    """Return the problem's row in the table of each seed. The comparisons are basin hopping, EM and the memory."""
    if seeds is None:
        seeds = SEEDS[:1] if problem in HELD_OUT else SEEDS

    rows = {}
    for seed in seeds:
        values, peer_seconds, others = in_new_process(run_peers, problem, seed, with_comparisons and seed == SEEDS[0])
        value, seconds, success, memory = in_new_process(run_ours, problem, seed, {"starts": RESTARTS})

        lowest = np.nanmin(values)
        tie = max(TIE_FRACTION * (np.nanmedian(values) - lowest), 1e-6 * abs(lowest))
        is_level = success and seconds <= peer_seconds + EXTRA_SECONDS and value <= lowest + tie
        row = {
            "level": "yes" if is_level else "no",
            "ahead": "yes" if is_level and value < lowest - tie else "no",
            "value": f"{value:.6g}",
            "CPU s": seconds,
            "success": success,
            "restarts": f"{lowest:.6g}",
            "restarts, s": peer_seconds,
        }
        if others:
            *_, plain_memory = in_new_process(run_ours, problem, seed, {"seconds": PLAIN_SECONDS})
            row |= others | {"memory / plain run's": memory / plain_memory}
        rows[f"{title}, seed {seed}"] = row
    return rows
