"""Make the configuration of a Transformers model describe its smaller layers, so that `from_pretrained` loads it.

Each architecture has its own name for the width: `intermediate_size`, `n_inner`, `d_ff`, `mlp_ratio`. So each entry
that could be it is changed in turn, and the model is built from that on the meta device, which allocates nothing.
"""

from __future__ import annotations

import copy
import functools
import importlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from ...core._warning_filters import recorded_warnings
from ...core.models._hugging_face_private import BACKBONE_INDICES
from ...core.models.tensors import import_torch, is_torch_module
from ...core.models.torch_random import preserving_random_state
from .network import Model
from .unit_groups import UnitGroup

NOT_LOADABLE_WARNING = (
    "the model's configuration cannot describe its new widths, so `from_pretrained` will not load it: "
    "save the whole module with `torch.save`"
)

ConfigPath: TypeAlias = tuple[str | int, ...]  # the names that lead to an entry, and possibly a position in its list
ConfigEntries: TypeAlias = Mapping[ConfigPath, Any]  # a configuration holds values of any type
ParameterAxis: TypeAlias = tuple[str, int, int]  # the name of a parameter, one of its axes, and the length of that axis


class ConfigChange(NamedTuple):
    """New `entries` for the configuration of the submodule at `submodule_prefix`, and the groups that they size."""

    submodule_prefix: str
    entries: ConfigEntries
    groups: frozenset[UnitGroup] = frozenset()


def find_config_changes(model: Model, unit_counts: Mapping[UnitGroup, int]) -> list[ConfigChange]:
    """Find the changes of a Transformers configuration that narrow groups of hidden units to the given `unit_counts`.

    It is not known in advance which entry of the configuration sets which width. So each plausible entry is changed on
    trial, and a `ConfigShapeProbe` reports which axes of the parameters get a new length. A change is accepted if it
    narrows some of the groups and resizes nothing else.
    """
    changes = []

    # Each Transformers model inside `model` has its own configuration. Its parameter names start with `prefix`.
    for prefix, submodel in find_transformers_models(model):
        unmatched_groups = {group for group in unit_counts if group.producers[0].weight_name.startswith(prefix)}
        old_and_new_widths = sorted({(group.num_units, unit_counts[group]) for group in unmatched_groups})
        probe = ConfigShapeProbe(prefix, submodel)

        for trial_entries in _list_width_entry_candidates(submodel.config, old_and_new_widths):
            if not unmatched_groups:
                break

            # Observe which axes the trial change resizes.
            observed_axes = probe.find_resized_axes(trial_entries)

            # The trial narrows a group if all axes that must shrink with that group are among the observed axes.
            expected_axes_by_group = {
                group: probe.predict_resized_axes(group, unit_counts[group]) for group in unmatched_groups
            }
            narrowed_groups = frozenset(
                group for group in unmatched_groups if expected_axes_by_group[group] <= observed_axes
            )

            # Accept the trial if the narrowed groups account for every observed axis.
            expected_axes = set().union(*(expected_axes_by_group[group] for group in narrowed_groups))
            if narrowed_groups and observed_axes == expected_axes:
                changes.append(ConfigChange(submodule_prefix=prefix, entries=trial_entries, groups=narrowed_groups))
                unmatched_groups -= narrowed_groups
    return changes


def find_groups_missing_from_config(
    model: Model, groups: Sequence[UnitGroup], config_changes: Sequence[ConfigChange]
) -> list[UnitGroup]:
    """Return the groups inside a Transformers model whose widths no setting gives."""
    owners = tuple(owner for owner, _ in find_transformers_models(model))
    described = {group for setting in config_changes for group in setting.groups}
    return [group for group in groups if group not in described and group.producers[0].weight_name.startswith(owners)]


def apply_config_changes(model: Model, config_changes: Iterable[ConfigChange]) -> None:
    """Write the settings into the model's configuration."""
    for setting in config_changes:
        _set_config_entries(model.get_submodule(setting.submodule_prefix.rstrip(".")).config, setting.entries)


def find_transformers_models(model: Model, prefix: str = "") -> Iterator[tuple[str, Model]]:
    """Yield the outermost Transformers models in a module, each after the prefix of its parameters' names."""
    if not is_torch_module(model):
        return
    if is_transformers_model(model):
        yield prefix, model
    else:
        for name, child in model.named_children():
            yield from find_transformers_models(child, f"{prefix}{name}.")


def is_transformers_model(module: Model) -> bool:
    """Whether a module is a model of Transformers, which is built from its configuration."""
    return any(kind.__name__ == "PreTrainedModel" for kind in type(module).__mro__)


def list_config_entries(config: object) -> dict[ConfigPath, Any]:
    """Return the public entries of a configuration and of those nested in it."""
    entries = {}
    for name, value in vars(config).items():
        if name.startswith("_") and name != BACKBONE_INDICES:  # a backbone saves this one as `out_indices`
            continue
        if hasattr(value, "to_dict"):
            entries |= {(name, *path): inner for path, inner in list_config_entries(value).items()}
        else:
            entries[name,] = value
    return entries


def build_meta_model(model: Model, entries: ConfigEntries) -> Model | None:
    """Build the model without weights, as `from_pretrained` would with these entries in its configuration.

    The parameters are on PyTorch's meta device, so they have shapes but take no memory. `model` is not changed. Return
    None if Transformers refuses the configuration.
    """
    logging = importlib.import_module("transformers").logging
    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        with recorded_warnings(), preserving_random_state():
            # The round trip through a dictionary imitates saving and loading.
            config = copy.deepcopy(model.config)
            _set_config_entries(config, entries)
            reloaded = type(config).from_dict(config.to_dict())
            with import_torch().device("meta"):
                return type(model)(reloaded)
    except Exception:  # a configuration checks its entries, with errors of its own
        return None
    finally:
        logging.set_verbosity(verbosity)


class ConfigShapeProbe:
    """Tells how entries of its configuration change the parameters of a `model`, whose names begin with `owner`."""

    def __init__(self, submodule_prefix: str, model: Model):
        self._submodule_prefix = submodule_prefix
        self._model = model
        self._parameter_names = {submodule_prefix + name for name, _ in model.named_parameters()}
        self._dense_axes = self._list_axes({})

    def find_resized_axes(self, entries: ConfigEntries) -> set[ParameterAxis]:
        """Return the axes that get another length by these entries; none if the entries are invalid."""
        return {axis for axis in self._list_axes(entries) - self._dense_axes if axis[0] in self._parameter_names}

    def predict_resized_axes(self, group: UnitGroup, num_units: int) -> set[ParameterAxis]:
        """Return the axes of a group's parameters with the lengths that they have for `num_units` units."""
        unit_axes = [unit_axis for unit_axis in group.unit_axes if unit_axis.array_name in self._parameter_names]
        return {
            (axis.array_name, axis.axis, axis.positions[:num_units].size // axis.num_groups + axis.num_other_entries)
            for axis in unit_axes
        }

    def _list_axes(self, entries: ConfigEntries) -> set[ParameterAxis]:
        """List all axes of the parameters of a model that is built with these entries; none if they are invalid."""
        skeleton = build_meta_model(self._model, entries)
        parameters = () if skeleton is None else skeleton.named_parameters()
        return {
            (self._submodule_prefix + name, axis, length)
            for name, p in parameters
            for axis, length in enumerate(p.shape)
        }


def _list_width_entry_candidates(config: object, widths: Sequence[tuple[int, int]]) -> list[ConfigEntries]:
    """List guesses for the configuration entry that sets a layer's width, the most likely first.

    `widths` has pairs (old width, new width). Each guess is a dictionary {path of the entry: new value}.
    """
    likely_guesses = []
    unlikely_guesses = []
    for path, value in list_config_entries(config).items():
        for old_width, new_width in widths:
            if type(value) is int and value == old_width:
                # The entry may be the width itself.
                likely_guesses.append({path: new_width})
            elif value is None:
                # The entry may be an optional width, for which the model now uses a default.
                unlikely_guesses.append({path: new_width})
            elif type(value) in (int, float) and value >= 1 and old_width % value == 0:
                # The entry may be a ratio, as in width = mlp_ratio * hidden_size. Scale it like the width.
                new_ratio = value * new_width / old_width

                # A whole number keeps the entry's type, so that an int stays an int.
                unlikely_guesses.append({path: type(value)(new_ratio) if new_ratio.is_integer() else new_ratio})
    return likely_guesses + unlikely_guesses


def _set_config_entries(config: object, entries: ConfigEntries) -> None:
    """Set entries of a configuration. A list in which an item changes is replaced, since others may share it."""
    for path, value in entries.items():
        *parents, name = (step for step in path if isinstance(step, str))
        owner = functools.reduce(getattr, parents, config)
        if isinstance(path[-1], int):
            items = list(getattr(owner, name))
            items[path[-1]] = value
            setattr(owner, name, items)
        else:
            setattr(owner, name, value)
