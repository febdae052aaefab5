"""Convert the attributes of an object that an earlier release has pickled or saved to those of today's class."""

import copy
import functools
import importlib
import math
import types
from collections.abc import Callable, Mapping

from jaxtyping import PyTree

from .options import with_current_options
from .places import place_of
from .renamed import PICKLED_ATTRIBUTES, STORED_FIELDS

__all__ = ["OLD_TUPLES", "upgrade"]

State = dict[str, PyTree]


def upgrade(cls: type, stored: Mapping[str, PyTree]) -> State:
    """Return today's attributes for an instance of `cls`, from those that any release has stored."""
    places = [place for place in map(place_of, cls.__mro__) if place]
    state = dict(stored)
    if not places:
        return state

    for place in places:
        renames = STORED_FIELDS.get(place, {}) | PICKLED_ATTRIBUTES.get(place, {})
        state = {renames.get(name, name): value for name, value in state.items()}
        state = copy.deepcopy(ADDED_ATTRIBUTES.get(place, {})) | state

    # Unlike a plain default, that of a factory is no attribute of the class.
    for field in getattr(cls, "__dataclass_fields__", {}).values():
        if field.name not in state and callable(field.default_factory):
            state[field.name] = field.default_factory()

    for place in places:
        if place in CONVERSIONS:
            state = CONVERSIONS[place](state)
    return state


# Attributes that old objects lack. With these values an object behaves as it did before it had them.
ADDED_ATTRIBUTES: dict[str, dict[str, object]] = {
    "clustering._binary_classifier:SimpleBinaryClassifier": {"standardize": False},
    "clustering._few_shot_estimator:TransductiveFewShot": {"standardize": False},
    "clustering._k_means_estimator:PowerKMeans": {"standardize": False},
    "core.objectives.residuals:Residuals": {
        "sigma_x": None,
        "whitener": None,
        "observed_indices": None,
        "num_omitted": 0,
        "is_integer_input": (),
        "is_part": False,
    },
    "core.running.stopping:_Below": {"measure": "gradient_norm"},
    "descent.rapgrad_rapdual:ProximalState": {"moduli": None},
    "descent.target_surrogate:TargetSurrogate": {"mirror": "euclidean"},
    "diagnosis.monitor:Monitor": {
        "_batches_per_step": 1,
        "_parts_warned_about": set(),
        "_peak_eigenvalue_magnitudes": {},
        "_spectral_shifts": {},
    },
    "federated.ferret:Ferret": {"shared": True, "dense": True},
    "federated.fot:FOT": {"variables": None, "centered": False},
    "landscape.polish:PolishState": {"resting_tolerances": None},
    "policy.networks:Policy": {"observation_units": None},
    "policy.rollout:EpisodeProblem": {"reward_offset": None},
    "policy.team:TeamPolicy": {"observation_units": None},
    "recovery.low_rank._imputer:LowRankImputer": {"_nearest_to_zero": math.nan, "_shrinkage_factor": 1.0},
    "recovery.low_rank._rating_predictor:RatingPredictor": {
        "_compression": None,
        "_shrinkage_factor": 1.0,
        "_offsets": None,
    },
    "recovery.low_rank._robust_low_rank:RobustLowRank": {"noise": None},
    "recovery.low_rank.subgm_robust_recovery:SubGM": {"noise": math.inf},
    "recovery.result:Recovered": {"is_final": False},
}


def _add_if_fitted(state: State, **attributes: object) -> State:
    """Add attributes to a fitted estimator only, since scikit-learn takes any name that ends with "_" for a fit."""
    is_fitted = any(name.endswith("_") for name in state)
    return attributes | state if is_fitted else state


def _gather(state: State, *, into: str, names: tuple[str, ...]) -> State:
    """Move attributes into the dictionary that holds them today."""
    if into not in state:
        state[into] = {name: state.pop(name) for name in names}
    return state


def _move_to_calls(state: State, *, attribute: str, oracle: str) -> State:
    """Move a count that a state held beside its `calls` into these."""
    if attribute in state:
        state["calls"] += type(state["calls"])(**{oracle: state.pop(attribute)})
    return state


def _add_search_status(state: State) -> State:
    """A search has converged if most of its runs agree."""
    if "status" not in state:
        module = importlib.import_module("fallline.core.results.status")
        ending = module.Ending.CONVERGED if 2 * state["agreeing"] > len(state["values"]) > 1 else module.Ending.BUDGET
        state["status"] = module.Status(ending, 0, module.NO_STOPPING_RULE, solver="search")
    return state


def _add_forecast_terms(state: State) -> State:
    """The first forecasts had no trend, no season and no backtest."""
    terms = importlib.import_module("fallline.inference.forecasting").Terms()
    return {"terms": terms, "backtest": None} | state


def _rename_factory_options(state: State) -> State:
    """An optimizer holds the keyword arguments of its factory in two dictionaries."""
    if str(getattr(state["factory"], "__module__", "")).startswith("fallline."):
        for name in ("numbers", "options"):
            state[name] = type(state[name])(with_current_options(state["label"], state[name]))
    return state


# Each function converts the attributes of any release, after they have got today's names.
CONVERSIONS: dict[str, Callable[[State], State]] = {
    "blackbox.search:Found": _add_search_status,
    "clustering._binary_classifier:SimpleBinaryClassifier": functools.partial(
        _add_if_fitted, scales_=None, limits_=(-math.inf, math.inf)
    ),
    "clustering._few_shot_estimator:TransductiveFewShot": functools.partial(_add_if_fitted, scales_=None),
    "clustering._k_means_estimator:PowerKMeans": functools.partial(_add_if_fitted, scales_=None),
    "core.algorithms.optimizer:Optimizer": _rename_factory_options,
    "core.results.calls:Calls": functools.partial(
        _gather, into="counts", names=("gradient", "value", "hvp", "minibatch")
    ),
    "core.results.solution:Solution": functools.partial(_gather, into="measures", names=("value", "gradient_norm")),
    "descent.rapgrad_rapdual:ProximalState": functools.partial(
        _move_to_calls, attribute="component_calls", oracle="component"
    ),
    "descent.target_surrogate:TargetState": functools.partial(
        _move_to_calls, attribute="target_gradients", oracle="target_gradient"
    ),
    "distributed.byzantine_pgd:EscapeState": lambda state: {"batch_value": state["round"].batch_value} | state,
    "inference.forecasting:Forecast": _add_forecast_terms,
    "recovery.deconvolution.bilinear:Convolutions": (
        lambda state: {"grid_margins": ((0, 0),) * len(state["grid"])} | state
    ),
    "recovery.low_rank._rating_predictor:RatingPredictor": functools.partial(_add_if_fitted, is_logarithmic_=False),
}


def _build_released_ferret_tuple(name: str, /, *fields: object) -> object:
    """Build a part of the state of Ferret as it was up to 0.3.0. The first form of `Server` lacked the last fields."""
    cls = getattr(importlib.import_module("fallline.federated._ferret.released"), name)
    return cls(*fields, **dict.fromkeys(cls._fields[len(fields) :]))


# A named tuple is pickled by position. Each function builds an object from fields that today's tuple has refused.
OLD_TUPLES: dict[str, Callable[..., object]] = {
    "_engine.trust_region.spectral:Model": types.SimpleNamespace,  # Before 0.2.0 it was stored by attributes.
    "federated.ferret:Server": functools.partial(_build_released_ferret_tuple, "Server"),
    "federated.ferret:Update": functools.partial(_build_released_ferret_tuple, "Update"),
}
