"""Which functions of the catalog the tests of this folder cover, and why the others need none."""

import functools
import importlib
import inspect
import re

from fallline.claims.registry import catalog

# These take sizes, constants, or quantities that have no unit of the user's.
WITHOUT_DATA = """
    activation_spectrum architecture batch_size_learning_rates birthday_support composition_rate
    computational_robustness critic_samples_needed exponential_linear_nets gradient_signal hard_family least_units
    local_minima_search mixing_constants moment_gap predict_learning_curve product_network radial_risk
    sgld_generalization sparse_classifier stratified_masks training_complexity zigzag_network
"""
# These apply one formula to the weights, scores or graph that they are given: no tolerance or default has a unit.
FORMULAS = """
    acyclicity adversarial adversarial_loss clip_conv_norm dictionary_criticality discrepancy expectation
    gradual_pruning invertible_generator kkt_residual masked masked_loss max_network path_variation project_conv_norm
    prune repair risk_bound unit_axes zonotope_network
"""
# Parts that run inside a function that is tested here.
PARTS = {
    "completion_least_squares": "matrix_completion",
    "conjugate_directions": "deep_conjugate_direction",
    "policy_gradient": "normalized_policy_gradient",
    "projected_power": "phase_synchronization",
    "subgradient": "subgm_robust_recovery",
    "team_ppo": "bayesian_network_actor_critic",
    "trimmed_gradient": "robust_pca",
}
EXEMPT = frozenset({*WITHOUT_DATA.split(), *FORMULAS.split(), *PARTS})


@functools.cache
def functions():
    """Every function of the catalog as "subpackage.name", and `recover`, which runs several of them."""
    listed = {f"{entry.room}.{name}" for entry in catalog().values() for name in entry.kinds}
    return frozenset({*listed, "recovery.recover"})


def function_of(test):
    """The function that a test is about, by its id: the longest name in its parameters, or else in its own name."""
    file, name, parameters = re.fullmatch(r".*test_(\w+)\.py::test_(\w+)(.*)", test).groups()
    for words in parameters, name:
        named = [f for f in functions() if re.search(rf"(?<!\w){f.partition('.')[2]}(?![a-z0-9])", words)]
        if named:
            return max(named, key=lambda f: (len(f.partition(".")[2]), f.startswith(file)))
    return None


def needs_a_step_size(function):
    """Whether a function has no default for its step size, so that it cannot be called with default options."""
    subpackage, name = function.split(".")
    parameters = inspect.signature(getattr(importlib.import_module(f"fallline.{subpackage}"), name)).parameters
    required = {key for key, parameter in parameters.items() if parameter.default is parameter.empty}
    # These two have None in the place of a step size that follows from constants, which must then be given.
    is_probe = name == "dynamical_stability"  # its step size is what it is asked about
    is_wrapper = name == "birth_death"  # of the user's optimizer, which has the step size
    is_required = bool(required & {"step_size", "learning_rate"}) and not is_probe
    return is_required or is_wrapper or name in ("last_iterate", "mem_sgd")
