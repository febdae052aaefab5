"""The peers under constraints, with exact derivatives: SciPy's SLSQP, and an augmented Lagrangian around L-BFGS-B."""

import importlib

import jax
import jax.numpy as jnp
import numpy as np
from scipy import optimize

from benchmarks.learning.peers import make_callback
from benchmarks.learning.task import Answer

_INITIAL_PENALTY = 10.0
_MAX_ROUNDS = 40
_MAX_ERROR = 1e-6  # a tenth of the violation that the race accepts


class FlatTask:
    """A task in JAX or PyTorch as functions of one vector. The constraints are stacked, the equations first."""

    def __init__(self, task):
        self.task = task
        self.in_torch = task.form == "torch"
        self.xp = importlib.import_module("torch") if self.in_torch else jnp
        self.leaves, self.structure = jax.tree.flatten(task.start)
        self.dtype = np.asarray(self.leaves[0]).dtype
        self.x0 = self.ravel(task.start)
        self.bounds = optimize.Bounds(self._ravel_bound(task.lower, -np.inf), self._ravel_bound(task.upper, np.inf))

        self.parts = [part for part in (task.equal, task.below) if part]
        values = [part(task.start) if self.in_torch else jax.eval_shape(part, task.start) for part in self.parts]
        self.is_equation = np.repeat([part is task.equal for part in self.parts], [len(value) for value in values])

    def ravel(self, point):
        leaves = [leaf.detach() if hasattr(leaf, "detach") else leaf for leaf in jax.tree.leaves(point)]
        return np.concatenate([np.asarray(leaf, float).ravel() for leaf in leaves])

    def _ravel_bound(self, bound, default):
        if bound is None:
            return np.full(len(self.x0), default)
        shapes = {key: leaf.shape for key, leaf in self.task.start.items()}
        return self.ravel({key: np.broadcast_to(bound.get(key, default), shape) for key, shape in shapes.items()})

    def unravel(self, x):
        leaves, offset = [], 0
        for leaf in self.leaves:
            size = np.prod(leaf.shape, dtype=int)
            leaves.append(x[offset : offset + size].reshape(leaf.shape))
            offset += size
        return jax.tree.unflatten(self.structure, leaves)

    def loss(self, x):
        return self.task.function(self.unravel(x))

    def constraints(self, x):
        return self.xp.concatenate([part(self.unravel(x)) for part in self.parts])

    def compile(self, function):
        """Return a function of NumPy arrays in float64, which computes in the task's library and precision."""
        compiled = function if self.in_torch else jax.jit(function)

        def call(*arrays):
            arguments = [np.asarray(array, self.dtype) for array in arrays]
            if self.in_torch:
                results = compiled(*map(self.xp.tensor, arguments))
                return jax.tree.map(lambda result: result.detach().numpy().astype(float), results)
            return jax.tree.map(lambda result: np.array(result, float), compiled(*arguments))

        return call

    def compile_with_gradient(self, function):
        """Compile ((value, aux), gradient) for a function that returns (value, aux)."""
        if not self.in_torch:
            return self.compile(jax.value_and_grad(function, has_aux=True))

        def differentiate(x, *others):
            value, aux = function(x.requires_grad_(), *others)
            return (value, aux), self.xp.autograd.grad(value, x)[0]

        return self.compile(differentiate)

    def compile_jacobian(self, function):
        if self.in_torch:
            return self.compile(lambda x: self.xp.autograd.functional.jacobian(function, x))
        return self.compile(jax.jacrev(function))

    def judge(self, point):
        """Return the value at a point, and the largest violation of a constraint or a bound."""
        x = self.ravel(point)
        value, constraints = self.compile(lambda x: (self.loss(x), self.constraints(x)))(x)
        violations = np.where(self.is_equation, abs(constraints), constraints), self.bounds.lb - x, x - self.bounds.ub
        return float(value), float(np.concatenate(violations).max(initial=0))


def run_slsqp(task, is_late):
    flat = FlatTask(task)
    objective = flat.compile_with_gradient(lambda x: (flat.loss(x), ()))
    constraint = optimize.NonlinearConstraint(
        flat.compile(flat.constraints),
        np.where(flat.is_equation, 0, -np.inf),
        0,
        jac=flat.compile_jacobian(flat.constraints),
    )

    def evaluate(x):
        (value, _), gradient = objective(x)
        return float(value), gradient

    result = optimize.minimize(
        evaluate,
        flat.x0,
        jac=True,
        method="SLSQP",
        bounds=flat.bounds,
        constraints=constraint,
        callback=make_callback(is_late),
        options={"maxiter": 5000, "ftol": 1e-8},
    )
    return Answer(result.success, "SLSQP", point=flat.unravel(result.x))


def run_lagrangian(task, is_late):
    """Run the method of multipliers. The penalty grows tenfold whenever the violation has not fallen to a quarter."""
    flat = FlatTask(task)
    min_multipliers = flat.xp.asarray(np.where(flat.is_equation, -np.inf, 0).astype(flat.dtype))

    @flat.compile_with_gradient
    def augmented_lagrangian(x, multipliers, penalty):
        constraints = flat.constraints(x)
        shifted = flat.xp.maximum(multipliers + penalty * constraints, min_multipliers)
        return flat.loss(x) + (shifted - multipliers) @ (shifted + multipliers) / (2 * penalty), constraints

    def evaluate(x, multipliers, penalty):
        (value, _), gradient = augmented_lagrangian(x, multipliers, penalty)
        return float(value), gradient

    x = flat.x0
    multipliers = np.zeros(len(flat.is_equation))
    penalty = _INITIAL_PENALTY
    last_error = np.inf
    for _ in range(_MAX_ROUNDS):
        result = optimize.minimize(
            evaluate,
            x,
            args=(multipliers, penalty),
            jac=True,
            method="L-BFGS-B",
            bounds=flat.bounds,
            callback=make_callback(is_late),
            options={"maxiter": 1000},
        )
        x = result.x
        (_, constraints), _ = augmented_lagrangian(x, multipliers, penalty)
        change = np.where(flat.is_equation, constraints, np.maximum(constraints, -multipliers / penalty))
        multipliers = multipliers + penalty * change
        error = abs(change).max()

        has_run_out_of_steps = result.status == 1
        is_solved = error <= _MAX_ERROR and not has_run_out_of_steps
        if is_solved or is_late():
            break
        if error > max(last_error / 4, _MAX_ERROR):
            penalty *= 10
        last_error = error
    return Answer(is_solved, "augmented Lagrangian", point=flat.unravel(x))


PEERS = {"SLSQP": run_slsqp, "augmented Lagrangian": run_lagrangian}
