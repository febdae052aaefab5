"""diffGrad, M-FAC, AdAdaGrad and target-based surrogates beside their authors' optimizers."""

import copy
from types import SimpleNamespace
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import torch

import fallline as fl
from fallline.descent.batch_size import InnerProductTest, NormTest
from fallline.descent.target_surrogate import armijo

from .checkouts import Repository
from .comparison import (
    FEATURES,
    START,
    STEPS,
    TARGETS,
    Comparison,
    mean_squared_error,
    run_each_length,
    run_torch_optimizer,
    squared_errors,
    step_key,
    tensor,
)

DIFFGRAD = Repository("shivram1987/diffGrad", "73233ba4708701cf552bcecb1f065d46d2d77164")
M_FAC = Repository("IST-DASLab/M-FAC", "8116367fb537b48484e2e4bde24f11f42b117f8a")
ADADAGRAD = Repository("timlautk/AdAdaGrad", "cc126fba4b57c8ea1ffcd5ff5d30dc8891bf9f17")
SURROGATES = Repository(
    "WilderLavington/Target-Based-Surrogates-For-Stochastic-Optimization", "205dde6ab514f1eea3472326b67397ea8982e551"
)


def run_optax(transformation):
    return [run.x for run in run_each_length(mean_squared_error, START, fl.optimizer(transformation))]


def our_diffgrad(eps):
    return run_optax(fl.descent.diffgrad(0.2, 0.8, 0.95, eps, weight_decay=0.1))


def their_diffgrad(repository, eps):
    code = repository.load("diffGrad_v2.py", "diffgrad", Optimizer=torch.optim.Optimizer)
    return run_torch_optimizer(lambda x: code.diffgrad(x, 0.2, (0.8, 0.95), eps, weight_decay=0.1))


def our_m_fac():
    return run_optax(fl.descent.m_fac(0.3, m=3, lam=0.5, momentum=0.6, weight_decay=0.1))


def eliminate_without_pivoting(matrix, pivot):
    """Stand in for `torch.lu`, which always pivots on a CPU. The matrix is positive definite, and only U is used."""
    factor = torch.linalg.cholesky(matrix, upper=True)
    return factor.diagonal()[:, None] * factor, None


def their_m_fac(repository):
    in_turn = SimpleNamespace(parallel_apply=lambda calls, inputs: [f(x) for f, x in zip(calls, inputs, strict=True)])
    code = repository.load("optim.py", "HInvFastUpMulti MFAC", USE_CUDA=False, nn=SimpleNamespace(parallel=in_turn))
    with mock.patch.multiple(torch, lu=eliminate_without_pivoting, float=torch.float64):
        return run_torch_optimizer(
            lambda x: code.MFAC(x, 0.3, 0.6, 0.1, ngrads=3, damp=0.5, moddev="cpu", optdev="cpu")
        )


def our_adadagrad(norm_test):
    problem = fl.FiniteSum(squared_errors, (FEATURES, TARGETS), batch_size=len(TARGETS))
    test = NormTest(0.7) if norm_test else InnerProductTest(0.6, nu=0.8)
    solver = fl.descent.adadagrad(0.6, test=test, batch_size=3, initial_accumulator=0.3)
    return [[*run.x, run.state.batch_size] for run in run_each_length(problem, START, solver)]


def their_adadagrad(repository, norm_test):
    code = repository.load("adagradnorm.py", "Adagradnorm", Optimizer=torch.optim.Optimizer)
    tests = repository.load(
        "tests.py", "var_sample_grad norm_test var_sample_batch_grad_orthogonality inner_product_orthogonality_test"
    )
    x = tensor(START[None])  # With one row, their accumulator for each row is the paper's scalar.
    optimizer = code.Adagradnorm([x], lr=0.6, initial_accumulator_value=0.3)
    n = len(TARGETS)
    batch_size = 3
    iterates = []
    for t in range(1, STEPS + 1):
        rows = np.asarray(jax.random.randint(jax.random.fold_in(step_key(t), 0), (n,), 0, n))[:batch_size]
        gradients = torch.func.jacrev(squared_errors)(x[0], (tensor(FEATURES[rows]), tensor(TARGETS[rows])))
        x.grad = gradients.mean(0, keepdim=True)
        optimizer.step()
        if norm_test:
            requested_size, *_ = tests.norm_test({"x": gradients}, 0.7)
        else:
            requested_size, *_ = tests.inner_product_orthogonality_test({"x": gradients}, 0.6, 0.8)
        batch_size = min(requested_size, n)
        iterates.append([*x[0].tolist(), batch_size])
    return iterates


SURROGATE_STEP = 0.2


def our_target_surrogate(first_trial):
    problem = fl.descent.TargetLoss(lambda x, rows: jnp.tanh(rows @ x), lambda z, y: (z - y) ** 2, (FEATURES, TARGETS))
    inner = armijo(first_trial, c=0.3, decrease=0.7, expand=1.5)
    solver = fl.descent.target_surrogate(SURROGATE_STEP, inner_steps=3, inner=inner)
    return [run.x for run in run_each_length(problem, START, solver)]


def their_target_surrogate(repository, first_trial):
    """Their first trial always has the length 10."""
    helpers = repository.load("helpers.py", "get_grad_list compute_grad_norm check_armijo_conditions timer")
    search = repository.load("optimizers/lsopt.py", "LSOpt", deepcopy=copy.deepcopy, **vars(helpers))
    code = repository.load("optimizers/sgd_fmdopt.py", "SGD_FMDOpt", **vars(search))

    model = torch.nn.Sequential(torch.nn.Linear(4, 1, bias=False), torch.nn.Tanh())
    model[0].weight.data = tensor(START[None])
    inner = {"lr": 10, "n_batches_per_epoch": 1, "c": 0.3, "beta_update": 0.7, "expand_coeff": 1.5}
    eta = 1 / (2 * len(TARGETS) * SURROGATE_STEP)
    optimizer = code.SGD_FMDOpt(model.parameters(), m=3, eta=eta, surr_optim_args=inner)
    iterates = []
    for _ in range(STEPS):
        optimizer.step(lambda call_backward: (torch.nn.MSELoss(), tensor(FEATURES), tensor(TARGETS[:, None]), model))
        iterates.append(model[0].weight[0].tolist())
    return iterates


_diffgrad = (DIFFGRAD, our_diffgrad, their_diffgrad)
_adadagrad = (ADADAGRAD, our_adadagrad, their_adadagrad)
_surrogate = (SURROGATES, our_target_surrogate, their_target_surrogate)
COMPARISONS = [
    Comparison("diffgrad", "iterates, negligible ε", *_diffgrad, {"eps": 1e-30}),
    Comparison(
        "diffgrad", "iterates, ε = 0.01", *_diffgrad, {"eps": 0.01}, departure="adds ε before the bias correction"
    ),
    Comparison("m-fac", "iterates", M_FAC, our_m_fac, their_m_fac),
    Comparison("adadagrad", "iterates, norm test", *_adadagrad, {"norm_test": True}),
    Comparison("adadagrad", "iterates, inner-product test", *_adadagrad, {"norm_test": False}),
    Comparison("target-surrogate", "iterates, equal first trials", *_surrogate, {"first_trial": 20 * SURROGATE_STEP}),
    Comparison("target-surrogate", "iterates", *_surrogate, {"first_trial": 10.0}, departure="first trial step"),
]
