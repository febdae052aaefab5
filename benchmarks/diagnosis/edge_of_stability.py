"""Full-batch training climbs until its rate is just stable, and stays there (Cohen et al. 2021, 2022). Does `diagnose`
put that edge at 1?

A tanh network learns the digits of scikit-learn. Each row is one training: the rate over the largest stable one, as the
median of ten looks during its last steps.
"""

from __future__ import annotations

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from sklearn.datasets import load_digits

from benchmarks.timing import report
from fallline.diagnosis.curvature import preconditioned
from fallline.diagnosis.training import Training

STEPS, LOOKS, EVERY = 5000, 10, 20


def loss(model, batch):
    """Squared, since under cross-entropy the curvature falls again as soon as all examples are right."""
    x, y = batch
    return jnp.mean(jnp.sum((jax.vmap(model)(x) - jax.nn.one_hot(y, 10)) ** 2, axis=1)) / 2


def observed(update: optax.GradientTransformation, batch) -> float:
    model = eqx.nn.MLP(64, 10, 100, 2, activation=jnp.tanh, key=jax.random.key(0))
    x, rest = eqx.partition(model, eqx.is_inexact_array)

    @eqx.filter_jit
    def steps(x, state, count):
        def step(_, carry):
            x, state = carry
            change, state = update.update(jax.grad(lambda x: loss(eqx.combine(x, rest), batch))(x), state, x)
            return optax.apply_updates(x, change), state

        return jax.lax.fori_loop(0, count, step, (x, state))

    x, state = steps(x, update.init(x), STEPS)
    found = []
    for _ in range(LOOKS):
        x, state = steps(x, state, EVERY)
        training = Training(loss, eqx.combine(x, rest), [batch], update, state, 0)
        response = training.response()
        sharpness = preconditioned(training, jnp.sqrt(response.rates), [0], [0, 0])
        found.append(sharpness.value * float(response.alternating) / 2)
    return float(np.median(found))


def main() -> None:
    images, labels = load_digits(return_X_y=True)
    images = ((images - images.mean()) / images.std()).astype(np.float32)[:500]
    batch = images, labels[:500]
    tried = {
        "gradient descent, rate 0.2": optax.sgd(0.2),
        "gradient descent, rate 0.1": optax.sgd(0.1),
        "momentum 0.9, rate 0.1": optax.sgd(0.1, momentum=0.9),
        "Nesterov 0.9, rate 0.05": optax.sgd(0.05, momentum=0.9, nesterov=True),
        "RMSProp, rate 5e-5": optax.rmsprop(5e-5, decay=0.99),
        "Adam, rate 3e-4": optax.adam(3e-4),
    }
    rows = {name: observed(update, batch) for name, update in tried.items()}
    report("learning rate over the largest stable one, at the edge of stability", rows, "1, within 15%")


if __name__ == "__main__":
    main()
