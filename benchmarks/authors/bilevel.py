"""LV-HBA and BO-REP beside their authors' code."""

import copy
import dataclasses
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from sklearn.metrics import accuracy_score

import fallline as fl
from fallline.bilevel.polyhedra import Affine

from .checkouts import Repository
from .comparison import FEATURES, STEPS, TARGETS, Comparison, run_each_length, tensor

LV_HBA = Repository("SUSTech-Optimization/LV-HBA", "6a55cb348b5de65c9fc439ce483605b5cadd1ab0")
BO_REP = Repository(
    "MingruiLiu-ML-Lab/Bilevel-Optimization-under-Unbounded-Smoothness", "1b06bcf97053d5d8e44493f314bb5189551e342d"
)


def our_lv_hba(row_length):
    """Run the example that is built into their loop. It has three blocks of 100 equal variables, whose sum is 0."""

    def upper(x, y):
        return jnp.sum((x - y[100:]) ** 2 + (y[:100] - 1) ** 2) / 2

    def lower(x, y):
        return jnp.sum(y[:100] ** 2 / 2 - x * y[:100] + y[100:])

    constraint = Affine(np.full((1, 300), row_length / np.sqrt(300)), [0.0])
    problem = fl.bilevel.CoupledBilevel(upper, lower, constraint)
    inner = {"inner_step_size": 0.1, "multiplier_step_size": 0.3, "proximity": 2.0, "multiplier_proximity": 1.5}
    solver = fl.bilevel.lv_hba(0.005, **inner, penalty=0.025, growth=0.3)
    state = solver.init(problem, (jnp.full(100, -20.0), jnp.full(200, 10.0)), key=None)
    state = dataclasses.replace(state, z=-np.sign(constraint.matrix[:, 0]))  # They start at z = −1.
    step = jax.jit(lambda state: solver.step(problem, state, key=None))
    for _ in range(STEPS):
        state = step(state)
        yield np.concatenate(state.x)[::100]


def their_lv_hba(repository, row_length):
    ones = {f"e{k}": np.ones((100 * k, 1)) for k in (1, 2, 3)}
    blocks = {"A": np.eye(200)[:100], "B": np.eye(200)[100:]}
    code = repository.load("Toy-example/LLC/LV-HBA.py", "proj1 F_x F_y f_x f_y fun", **ones, **blocks)
    coefficient = row_length / np.sqrt(300)
    code.g = lambda x, y: coefficient * (x.sum() + y.sum())
    code.g_x = code.g_y = lambda x, y: coefficient
    code.F_x = mock.Mock(wraps=code.F_x)  # It is called once at each iterate.
    code.fun(STEPS + 1, alpha=0.005, beta=0.3, eta=0.1, _lambda=0, gamma1=2.0, gamma2=1.5, u=np.inf)
    return [np.concatenate(call.args)[::100, 0] for call in code.F_x.call_args_list[1:]]


INPUTS = FEATURES[:6]
LABELS = (TARGETS[:6] > 0).astype(int)
CLASSIFIER = np.random.default_rng(1).normal(size=(2, 4))


def compute_losses(y):
    return optax.softmax_cross_entropy_with_integer_labels(INPUTS @ y.T, LABELS)


def our_bo_rep(lower_step_size):
    """Learn the weights of examples, as their code for data cleaning does, but for a linear classifier."""

    def lower(x, y):
        return jnp.mean(jax.nn.sigmoid(x) * compute_losses(y)) + 1e-4 * jnp.linalg.norm(y)

    problem = fl.bilevel.Bilevel(lambda x, y: compute_losses(y).mean(), lower)
    inner = {"period": 3, "lower_steps": 2, "lower_step_size": lower_step_size, "refinement": 0}
    solver = fl.bilevel.bo_rep(0.3, momentum=0.7, system_step_size=0.4, **inner)
    return [run.x[0] for run in run_each_length(problem, (np.ones(6), CLASSIFIER), solver)]


def their_bo_rep(repository, lower_step_size):
    def make_model(**_):
        model = torch.nn.Linear(4, 2, bias=False)
        model.weight.data = tensor(CLASSIFIER)
        return model

    imports = {"SGD": torch.optim.SGD, "copy": copy, "accuracy_score": accuracy_score}
    code = repository.load("data_cleaning/bo_rep.py", "Learner", RNN=make_model, predict=lambda f, x: f(x), **imports)
    inner = {"interval": 3, "y_warm_start": 1, "inner_update_lr": lower_step_size}
    # The other settings describe their recurrent network.
    settings = mock.Mock(outer_update_lr=0.3, beta=0.7, nu=0.4, grad_normalized=True, epoch=STEPS, **inner)
    batch = (tensor(INPUTS), tensor(LABELS), torch.arange(6))
    for steps in range(1, STEPS + 1):
        learner = code.Learner(settings, 6)
        learner.z_params.zero_()
        with mock.patch.object(torch.Tensor, "cuda", lambda self: self):
            learner([batch] * steps)
        yield learner.lambda_x.tolist()


_lv_hba = (LV_HBA, our_lv_hba, their_lv_hba)
_bo_rep = (BO_REP, our_bo_rep, their_bo_rep)
COMPARISONS = [
    Comparison("lv-hba", "iterates, a unit row", *_lv_hba, {"row_length": 1.0}),
    Comparison("lv-hba", "iterates, a longer row", *_lv_hba, {"row_length": 5.0}, departure="scaled to length 1"),
    # They add 1e-10 to the norm of a small momentum.
    Comparison("bo-rep", "iterates with y at rest", *_bo_rep, {"lower_step_size": 1e-30}, tolerance=1e-7),
    Comparison("bo-rep", "iterates", *_bo_rep, {"lower_step_size": 0.2}, departure="does not clear the gradient of y"),
]
