"""Adaptive batches, the batch-size rule and target surrogates with a convolutional network on all of Fashion-MNIST.

AdAdaGrad, and SGD and Adam at each batch size, take the gradients of two passes over the data. The first step size
at a batch of 256 is what the rule makes of the best one at 32: linear for SGD, by the square root for Adam. Target
surrogates and their baselines get 60 gradients of the loss.
"""

import functools

import optax

import fallline as fl
from benchmarks import fashion

PASSES = 2
LOSS_GRADIENTS = 60


def finite_sum(batch_size):
    return fl.FiniteSum(fashion.loss, fashion.images_and_labels("train"), batch_size=batch_size)


def figures(run):
    return fashion.accuracies(run.x) | {"steps": int(run.steps), "loss": float(run.value)}


def plain(step_size, *, factory, default, batch_size, steps=None):
    step_size = step_size or default()
    solver = fl.optimizer(factory, learning_rate=step_size)
    steps = steps or PASSES * 60_000 // batch_size
    run = fl.minimize(finite_sum(batch_size), fashion.initial_weights(), solver, steps=steps, key=0)
    return figures(run) | {"step size": step_size}


def by_rule(name, kind):
    return fl.descent.scale_learning_rate(fashion.best_run(fashion.kept_runs(name)[0])["step size"], 32, 256, kind)


def adaptive(step_size, *, factory=None, default=None, eta=0.5):
    """With a `factory`, that optimizer takes the place of AdaGradNorm."""
    if factory is None:
        solver = fl.descent.adadagrad(step_size or 1.0)
    else:
        update = fl.optimizer(factory, learning_rate=step_size or default)
        solver = fl.descent.adadagrad(test=fl.descent.NormTest(eta), update=update)
    budget = fl.call_budget(PASSES * 60_000 // 32)
    run = fl.minimize(finite_sum(32), fashion.initial_weights(), solver, steps=10**5, stop=budget, key=0)
    return figures(run) | {"last batch": int(run.state.batch_size)}


def surrogates(step_size):
    cross_entropy = optax.softmax_cross_entropy_with_integer_labels
    problem = fl.descent.TargetLoss(fashion.logits, cross_entropy, fashion.images_and_labels("train"), batch_size=256)
    solver = fl.descent.target_surrogate(step_size or 2.0)  # 1/L
    return figures(fl.minimize(problem, fashion.initial_weights(), solver, steps=LOSS_GRADIENTS, key=0))


def case(factory, default, batch_size, steps=None):
    return functools.partial(plain, factory=factory, default=default, batch_size=batch_size, steps=steps), None, 3


CASES = {
    "SGD, batch 32": case(optax.sgd, lambda: 0.1, 32),
    "SGD, batch 256": case(optax.sgd, lambda: by_rule("SGD, batch 32", "sgd"), 256),
    "Adam, batch 32": case(optax.adam, lambda: 0.001, 32),
    "Adam, batch 256": case(optax.adam, lambda: by_rule("Adam, batch 32", "adaptive"), 256),
    "AdAdaGradNorm": (adaptive, 1.0, 2),
    "AdAdaGrad, η = 1": (functools.partial(adaptive, factory=fl.descent.adagrad, default=0.03, eta=1.0), 0.03, 2),
    "AdAdaGrad, η = 2": (functools.partial(adaptive, factory=fl.descent.adagrad, default=0.03, eta=2.0), 0.03, 2),
    "SGD, 60 gradients": case(optax.sgd, lambda: 0.1, 256, LOSS_GRADIENTS),
    "Adam, 60 gradients": case(optax.adam, lambda: 0.001, 256, LOSS_GRADIENTS),
    "target surrogates, 60 gradients": (surrogates, 2.0, 3),
}

if __name__ == "__main__":
    fashion.main(CASES, "loss", "steps", "last batch")
