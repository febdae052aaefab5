"""Objects that an earlier release pickled with other attributes than today's."""

import copy
import math
from collections.abc import Mapping

from .members import renamed_attributes

# "module": {"Class": {"attribute": value}}, for attributes that have no default and that old pickles lack. With the
# value the object behaves as it did before it had the attribute.
ADDED_ATTRIBUTES: dict[str, dict[str, dict[str, object]]] = {
    "descent.rapgrad_rapdual": {"ProximalState": {"moduli": None}},
    "descent.target_surrogate": {"TargetSurrogate": {"mirror": "euclidean"}},
    "diagnosis.monitor": {
        "Monitor": {"_batches_per_step": 1, "_parts_warned_about": set(), "_peak_eigenvalue_magnitudes": {}}
    },
    "federated.fot": {"FOT": {"variables": None, "centered": False}},
    "recovery.low_rank.subgm_robust_recovery": {"SubGM": {"noise": math.inf}},
}


def accept_old_pickles(cls: type, added: Mapping[str, object]) -> None:
    """Give a class a `__setstate__` that renames the stored attributes, and supplies those that were `added` since."""
    renames = {old: new for old, new in renamed_attributes(cls).items() if "." not in new}
    if issubclass(cls, tuple) or not (renames or added):  # a named tuple is stored by position
        return
    restore = getattr(cls, "__setstate__", lambda self, state: vars(self).update(state))

    def __setstate__(self: object, state: Mapping[str, object]) -> None:
        restore(self, {**copy.deepcopy(added), **{renames.get(name, name): value for name, value in state.items()}})

    setattr(cls, __setstate__.__name__, __setstate__)
