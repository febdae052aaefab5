"""Confidence distributions: how the suite calls them."""

import jax.numpy as jnp
import numpy as np
from scipy import stats

from fallline import inference

RECORD = np.sin(np.arange(1.0, 13.0) ** 2)

CALLS = {
    inference.Backtest: None,
    inference.Forecast: None,
    inference.Predictive: {"law": stats.norm(RECORD)},
    inference.backtest: {"y": RECORD},
    inference.bootstrap_draws: {"fit": np.mean, "y": RECORD, "draws": 5},
    inference.confidence_distributions: {"y": RECORD},
    inference.forecast: {"y": RECORD},
    inference.likelihood_draws: {"loss": jnp.square, "estimate": 0.0},
}
