"""Surrogate losses: functions of random choices whose derivatives are right on average.

The gradient of E f(z), with z drawn from p, has a term f(z) ∇log p(z) that differentiating one draw of f misses.
The functions here leave the value of a draw as it is and add that term to its derivatives of every order.

Source: Foerster et al., "DiCE: The Infinitely Differentiable Monte Carlo Estimator", ICML 2018.
"""

import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike


def score_factor(log_probability: Array) -> Array:
    """One, with the derivatives of p(z) / p₀(z), where p₀ is p at the present parameters. Entry by entry."""
    return jnp.exp(log_probability - jax.lax.stop_gradient(log_probability))


def score_surrogate(value: Array, log_probability: Array, baseline: ArrayLike = 0.0) -> Array:
    """`value`, with the gradient ∇value + (value - baseline) ∇log_probability. Entry by entry.

    `log_probability` is that of all choices on which `value` depends. A `baseline` that does not depend on these
    choices changes the variance of the gradient and leaves its mean.
    """
    factor = score_factor(log_probability)
    return factor * value + (1 - factor) * jax.lax.stop_gradient(baseline)
