"""Programmable variational inference: how the suite calls it."""

from __future__ import annotations

from fallline.inference import Strategy, VariationalFit, expectation, fit, marginal, strategy


def model():
    import numpyro

    return numpyro.sample("z", numpyro.distributions.Normal())


def guide():
    import numpyro

    numpyro.sample("z", numpyro.distributions.Normal(numpyro.param("mean", 1.0)))


CALLS = {
    Strategy: None,
    VariationalFit: None,
    expectation: {"program": model, "key": 0},
    fit: {"model": model, "guide": guide, "steps": 2},
    marginal: {"guide": guide, "hidden": ["z"]},
    strategy: {"name": "reinforce"},
}
