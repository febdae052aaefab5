"""The everyday solvers for problems without constraints. Each has exact derivatives, compiled if they are JAX's."""

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import optimize

from benchmarks.learning.task import Answer


def make_callback(is_late):
    """Return a callback that stops a solver of SciPy once it is late."""

    def stop_if_late(_):
        if is_late():
            raise StopIteration

    return stop_if_late


def run_scipy(task, is_late, is_tight):
    """Run `least_squares` on residuals, and L-BFGS-B on a loss."""
    x0, unravel = ravel_pytree(task.start)

    def compile_for_scipy(transform):
        compiled = jax.jit(transform(lambda x: task.function(unravel(x))))
        return lambda x: jax.tree.map(lambda part: np.array(part, float), compiled(x.astype(x0.dtype)))

    start = np.asarray(x0, float)
    if task.form == "residuals":
        options = {"ftol": 1e-15, "xtol": 1e-15, "gtol": 1e-15, "x_scale": "jac"} if is_tight else {}
        residuals, jacobian = compile_for_scipy(lambda function: function), compile_for_scipy(jax.jacfwd)
        result = optimize.least_squares(residuals, start, jacobian, callback=make_callback(is_late), **options)
        return Answer(result.success, "least_squares", result.cost)

    result = optimize.minimize(
        compile_for_scipy(jax.value_and_grad),
        start,
        jac=True,
        method="L-BFGS-B",
        bounds=None if task.lower is None else optimize.Bounds(task.lower),
        callback=make_callback(is_late),
        options={"maxcor": 30, "ftol": 1e-15, "gtol": 1e-12, "maxiter": 10**6, "maxfun": 10**6} if is_tight else {},
    )
    return Answer(result.success, "L-BFGS-B", result.fun)


def run_scipy_on_rows(task, is_late):
    """Run L-BFGS-B with 30 pairs on the mean of the rows' losses. The data are an argument of the compiled gradient."""
    x0, unravel = ravel_pytree(task.start)
    data = jax.device_put(task.data)
    evaluate = jax.jit(jax.value_and_grad(lambda x, data: task.function(unravel(x), data).mean()))

    initial_value = float(evaluate(x0, data)[0])
    result = optimize.minimize(
        lambda x: tuple(map(np.asarray, evaluate(x, data))),
        np.asarray(x0),
        jac=True,
        method="L-BFGS-B",
        callback=make_callback(is_late),
        options={"maxcor": 30},
    )
    return Answer(result.success, "L-BFGS-B", result.fun, initial_value=initial_value)


def run_torch(task, is_late, is_tight):
    """Run `torch.optim.LBFGS` with its strong Wolfe search."""
    import torch

    is_module = isinstance(task.start, torch.nn.Module)
    parameters = task.start.parameters() if is_module else [tensor.requires_grad_() for tensor in task.start]
    options = {"history_size": 30, "tolerance_grad": 1e-12, "tolerance_change": 1e-15} if is_tight else {}
    optimizer = torch.optim.LBFGS(parameters, max_iter=10**6, line_search_fn="strong_wolfe", **options)
    values = []

    def closure():
        if is_late():
            raise TimeoutError
        optimizer.zero_grad()
        loss = task.function(task.start)
        loss.backward()
        values.append(loss.item())
        return loss

    try:
        optimizer.step(closure)
    except TimeoutError:
        return Answer(False, "LBFGS", np.nanmin(values))
    return Answer(True, "LBFGS", np.nanmin(values))
