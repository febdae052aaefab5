"""The default solver's account of steps and of gradients."""

import jax.numpy as jnp
import numpy as np

import fallline as fl


def valley(x):
    return jnp.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


def test_each_step_of_the_trust_region_counts_a_gradient():
    run = fl.minimize(valley, np.array([-1.2, 1.0]), fl.trust_region(), steps=5, stop=None)
    assert run.steps == 5 and run.calls.gradient == 6


def test_the_step_limit_holds_for_both_methods_for_equations_together(x64):
    """The augmented Lagrangian gives up in a narrow valley, and the interior point gets the remaining steps."""

    def narrow(x):
        return 1e7 * (x[1] - x[0] ** 2) ** 2 + (1 - x[0]) ** 2

    run = fl.minimize(narrow, np.array([-1.2, 1.0, 1.0]), constraints=lambda x: x[2], steps=60)
    assert run.status.ending is fl.Ending.STEP_LIMIT and run.steps == 60
