"""DADAO, Mem-SGD, Signum, CO2 and the network lasso beside their authors' code."""

from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import scipy
import torch

import fallline as fl
from fallline.distributed.cluster.sharded import Sharded
from fallline.distributed.codecs import TopK
from fallline.distributed.dadao import draw_events

from .checkouts import Repository
from .comparison import (
    FEATURES,
    START,
    STEPS,
    TARGETS,
    Comparison,
    run_each_length,
    run_torch_optimizer,
    squared_errors,
    step_key,
    tensor,
)

DADAO = Repository("AdelNabli/DADAO", "eed1ed1b21a66da393f55433c26f7920b465eabe")
MEM_SGD = Repository("epfml/sparsifiedSGD", "e8d23375f76ce1dc3d2c9253d040ed337656fa47")
SIGNUM = Repository("jiaweizzhao/signSGD-with-Majority-Vote", "5bebcd0f6920dc484db61c4637aea46db96d0871")
CO2 = Repository("weigao266/fairscale-CO2", "55aaca56ee57302a4d96fc730a5596fa562dac0f")
NETWORK_LASSO = Repository("davidhallac/NetworkLasso", "466071eb4ca65b1deebc8684f772d3ec5956e9d3")

SHARDS = (FEATURES.reshape(4, 10, 4), TARGETS.reshape(4, 10))


def make_dadao():
    return fl.distributed.dadao([(0, 1), (1, 2), (2, 3)], strong_convexity=0.4, smoothness=6.0, events=30)


def our_dadao():
    return [
        run.state.replicas for run in run_each_length(Sharded(squared_errors, SHARDS, None), 0 * START, make_dadao())
    ]


def their_dadao(repository):
    utilities = repository.load("utils.py", "create_pi_ij")
    code = repository.load("optimizers.py", "Optimizer DADAO_optimizer", **vars(utilities))
    losses = repository.load("cvx_functions.py", "linear_regression").linear_regression(4, 4, 10)
    losses.theta_i.data.zero_()
    solver = make_dadao()
    features, targets = map(tensor, SHARDS)
    optimizer = code.DADAO_optimizer(losses, features, targets[..., None], solver.chi_1, None, 4, mu=0.4, L=6.0)
    for t in range(1, STEPS + 1):
        times, pairs = (array.tolist() for array in draw_events(solver.graph, solver.events, step_key(t), float))
        for time, (i, j) in zip(times, pairs, strict=True):
            optimizer.step(i == j, time, (i, j), i)

        # One of our steps ends with all nodes at the same time, from which the next one counts.
        for i, last_time in enumerate(optimizer.t_last_event):
            optimizer.update_params_i_after_ode(last_time, times[-1], i)
        optimizer.t_last_event[:] = 0
        yield optimizer.X.tolist()


def logistic_losses(x, batch):
    features, signs = batch
    return jnp.logaddexp(0, -signs * (features @ x)) + 0.3 / 2 * x @ x


def our_mem_sgd(averaged):
    problem = Sharded(logistic_losses, (FEATURES[None, :STEPS], np.sign(TARGETS[None, :STEPS])), 1)
    solver = fl.distributed.mem_sgd(TopK(2), strong_convexity=0.3, shift=9.0, gamma=1.5)
    return [run.x if averaged else run.state.inner.x for run in run_each_length(problem, START, solver)]


def use_our_rows(order):
    """Stand in for their shuffle, with the rows that our only worker draws."""
    for t in range(STEPS):
        key = jax.random.split(jax.random.fold_in(step_key(t + 1), 0), 4)[0]
        order[t] = jax.random.randint(key, (1,), 0, STEPS)[0]


def their_mem_sgd(repository, averaged):
    memory = repository.load(
        "memory.py", "GradientMemory", sigmoid=scipy.special.expit, isspmatrix=scipy.sparse.issparse
    )
    base = repository.load("base_logistic.py", "BaseLogistic", **vars(memory))
    code = repository.load("logistic.py", "LogisticSGD", LOSS_PER_EPOCH=1, **vars(base))
    settings = repository.load("parameters.py", "Parameters").Parameters(
        1, "decay", 1.5, 0.3, take_k=2, take_top=True, with_memory=True, estimate="(t+tau)^2", tau=9.0
    )
    iterates = []

    class Recorded(code.LogisticSGD):
        def update_estimate(self, t):
            super().update_estimate(t)
            iterates.append(np.copy(self.w_estimate if averaged else self.w))

    model = Recorded(settings)
    model.w = START.copy()
    model.w_estimate = START.copy()
    with mock.patch.object(np.random, "shuffle", use_our_rows):
        model.fit(FEATURES[:STEPS], np.sign(TARGETS[:STEPS]))
    return iterates


def our_signum():
    problem = Sharded(squared_errors, (FEATURES[None], TARGETS[None]), None)
    solver = fl.distributed.sign_sgd_majority_vote(0.4, 0.6, weight_decay=0.1)
    return [run.x for run in run_each_length(problem, START, solver)]


def their_signum(repository):
    """Run one worker, since their vote needs a compiled extension."""
    names = ("_take_tensors", "_flatten_dense_tensors", "_unflatten_dense_tensors")
    buckets = {name: getattr(torch._utils, name) for name in names}
    alone = SimpleNamespace(all_reduce=lambda message: None)
    code = repository.load(
        "main/Signum_SGD.py", "SGD_distribute", Optimizer=torch.optim.Optimizer, dist=alone, **buckets
    )
    machine = {"compress": False, "all_reduce": True, "local_rank": 0, "gpus_per_machine": 1}
    settings = SimpleNamespace(lr=0.4, momentum=0.6, weight_decay=0.1, signum=True, larc_enable=False, **machine)

    def make_optimizer(parameters):
        optimizer = code.SGD_distribute(parameters, settings, None)
        optimizer.compression_buffer = True  # This puts the decay outside the sign, as in their runs with a vote.
        return optimizer

    return run_torch_optimizer(make_optimizer)


def our_co2():
    solver = fl.distributed.co2(0.05, local_steps=3, momentum=0.4, outer_step_size=0.8, penalty=1.5, overlap=False)
    return [run.x for run in run_each_length(Sharded(squared_errors, SHARDS, None), START, solver)]


def their_co2(repository):
    """Apply their outer step to the mean of plain local steps. Their exchange in the background needs CUDA."""
    file = "fairscale/experimental/nn/data_parallel/gossip/co2.py"
    code = repository.load(file, "CO2DistributedDataParallel._perform_local_optimization")
    x = tensor(START)
    settings = {"outer_momentum": 0.4, "outer_lr": 0.8, "co2_gap_penalty": 1.5, "co2_clip": False}
    state = SimpleNamespace(
        portion_start=0, portion_end=4, old_params=x.clone(), global_momentum_buffer=0 * x, **settings
    )
    gradients = torch.vmap(torch.func.grad(lambda y, shard: squared_errors(y, shard).mean()))
    for _ in range(STEPS):
        models = x.repeat(4, 1)
        for _ in range(3):
            models -= 0.05 * gradients(models, tuple(map(tensor, SHARDS)))
        x = models.mean(0)
        code._perform_local_optimization(state, torch.optim.SGD([x]))
        yield x.tolist()


DISTANCES = np.linspace(0.1, 4, 20)
EDGE_STRENGTH = 0.9
RHO = 1.5


def our_edge_update():
    solvers = [fl.distributed.network_lasso(log_scale=scale) for scale in (None, 0.3)]
    return [solver.shrink_distances(DISTANCES, 2 * EDGE_STRENGTH / RHO) for solver in solvers]


def their_edge_update(repository):
    code = repository.load("z_u_solvers.py", "solveZ", LA=np.linalg)
    for is_convex in (1, 0):
        # They pack two models, two multipliers, the edge's weight, ε, the penalty's kind, ρ, λ and the dimension.
        edges = [np.array([0, distance, 0, 0, 1, 0.3, is_convex, RHO, EDGE_STRENGTH, 1]) for distance in DISTANCES]
        yield [np.ptp(code.solveZ(edge)).item() for edge in edges]


_mem_sgd = (MEM_SGD, our_mem_sgd, their_mem_sgd)
COMPARISONS = [
    Comparison("dadao", "iterates", DADAO, our_dadao, their_dadao),
    Comparison("mem-sgd", "iterates", *_mem_sgd, {"averaged": False}),
    Comparison("mem-sgd", "averages", *_mem_sgd, {"averaged": True}, departure="averages the iterates after each step"),
    Comparison("sign-sgd-majority-vote", "iterates of one worker", SIGNUM, our_signum, their_signum),
    Comparison("co2", "outer steps without overlap", CO2, our_co2, their_co2),
    # They add 1e-6 to a denominator.
    Comparison("network-lasso", "an edge's update", NETWORK_LASSO, our_edge_update, their_edge_update, tolerance=1e-5),
]
