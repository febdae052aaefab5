"""Objects that an earlier release pickled with other attributes than today's."""

import copy
import functools
import math
import sys
from collections.abc import Callable, Mapping

from jaxtyping import PyTree

from .members import renamed_attributes
from .places import absolute

State = dict[str, PyTree]

# "module": {"Class": {"attribute": value}}, for attributes that old pickles lack and that have no plain default in the
# class. With the value the object behaves as it did before it had the attribute.
ADDED_ATTRIBUTES: dict[str, dict[str, dict[str, object]]] = {
    "constrained.graph_sto_iht": {"GraphSignal": {"undetermined": {}}},
    "core.results.certificate": {"Certificate": {"multipliers": {}}},
    "core.running.stopping": {"_Below": {"measure": "gradient_norm"}},
    "descent.rapgrad_rapdual": {"ProximalState": {"moduli": None}},
    "descent.target_surrogate": {"TargetSurrogate": {"mirror": "euclidean"}},
    "diagnosis.monitor": {
        "Monitor": {"_batches_per_step": 1, "_parts_warned_about": set(), "_peak_eigenvalue_magnitudes": {}}
    },
    "diagnosis.result": {"Diagnosis": {"remedies": {}}},
    "federated.ferret": {"Ferret": {"shared": True, "dense": True}},
    "federated.fot": {"FOT": {"variables": None, "centered": False}},
    "landscape.polish": {"PolishState": {"near": None}},
    "recovery.low_rank.subgm_robust_recovery": {"SubGM": {"noise": math.inf}},
    "recovery.result": {"Recovered": {"undetermined": {}}},
}


def _gather(state: State, *, into: str, names: tuple[str, ...]) -> State:
    """Move attributes into the dictionary that holds them today."""
    if into not in state:
        state[into] = {name: state.pop(name) for name in names}
    return state


def _count_target_gradients(state: State) -> State:
    if "target_gradients" in state:
        state["calls"] += type(state["calls"])(target_gradient=state.pop("target_gradients"))
    return state


def _build_released_ferret_tuple(name: str, /, *fields: object, **named_fields: object) -> object:
    """Build a part of the state of Ferret as it was up to 0.3.0. The first form of `Server` lacked the last fields."""
    cls = getattr(sys.modules[absolute("federated._released_ferret")], name)
    return cls(*fields, **dict.fromkeys(cls._fields[len(fields) :]) | named_fields)


# "module": {"Class": function}, for other changes. The function turns a stored state of any release into today's.
# For a named tuple it gets the fields that today's constructor has refused, and returns the object.
CONVERSIONS: dict[str, dict[str, Callable[..., PyTree]]] = {
    "core.results.calls": {
        "Calls": functools.partial(_gather, into="counts", names=("gradient", "value", "hvp", "minibatch"))
    },
    "core.results.solution": {
        "Solution": functools.partial(_gather, into="measures", names=("value", "gradient_norm"))
    },
    "descent.target_surrogate": {"TargetState": _count_target_gradients},
    "distributed.byzantine_pgd": {"EscapeState": lambda state: {"batch_value": state["round"].batch_value, **state}},
    "federated.ferret": {name: functools.partial(_build_released_ferret_tuple, name) for name in ("Server", "Update")},
}


def accept_old_pickles(cls: type, added: Mapping[str, object], convert: Callable[..., PyTree] | None) -> None:
    """Give a class a `__setstate__` that renames the stored attributes, and applies its rows of the tables above."""
    renames = {old: new for old, new in renamed_attributes(cls).items() if "." not in new}
    restore = getattr(cls, "__setstate__", lambda self, state: vars(self).update(state))
    create: Callable[..., object] = cls.__new__

    def __setstate__(self: object, stored: State) -> None:
        state = {**copy.deepcopy(added), **{renames.get(name, name): value for name, value in stored.items()}}
        restore(self, convert(state) if convert else state)

    @functools.wraps(create)
    def __new__(subclass: type, /, *fields: object, **named_fields: object) -> object:
        try:
            return create(subclass, *fields, **named_fields)
        except TypeError:
            return convert and convert(*fields, **named_fields)

    if issubclass(cls, tuple):  # it is stored by position, and rebuilt by its constructor
        if convert:
            setattr(cls, __new__.__name__, __new__)
    elif renames or added or convert:
        setattr(cls, __setstate__.__name__, __setstate__)
