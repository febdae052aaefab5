"""The header of a compiled run's checkpoints, and its comparison with those of all releases (see `_identity`).

With the same software (fallline's code, the solver's code, JAX and the other packages) a run is identified by the
hashes of its traced programs, which notice every change. Other software traces the same run differently. Then only
what belongs to the user is compared: data, start, key and settings.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import re
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any, TypeGuard

import jax
import numpy as np
from jaxtyping import PyTree

from ..._stored.field_names import stored_name
from ..._stored.options import drop_obsolete_settings
from .._closures import closure_variables
from ..algorithms.solver import Solver
from ..arrays import trees
from ..arrays.secret_keys import has_late_secret_key
from ..results.solution import MODEL_NORM
from ..running import pacing
from ..running._programs import traced_programs
from ..running.hosts import is_multiprocess_array
from ..running.setup import RunSetup
from ..tracing.fingerprint import fingerprint
from ..tracing.program import StaticPart
from ._identity import describe_software, first_differing_part, has_replaced_array, summarize_arrays
from .saved_run import FIRST_FULL_FORMAT, SavedRun

__all__ = [
    "build_identity_header",
    "find_differing_part",
    "find_stream_mismatch",
    "has_matching_hashes",
    "has_same_start",
    "runs_only_optax",
]

_HASHED_PARTS = ("problem", "start", "key", "stop", "record", "every", "solver")
_SOLVER_CODE = "solver code"
_PLAIN_TYPES = (bool, int, float, complex, str, np.generic)

# The search for a solver's settings is bounded, since a closure may refer to much of the user's program.
_MAX_DEPTH = 12
_MAX_LIST_ITEMS = 100


def build_identity_header(setup: RunSetup) -> dict[str, Any]:
    """Build the header that identifies a run in its checkpoints.

    The header has hashes of the traced programs, which change with the software versions. So that a run can be
    continued after an upgrade, the header also has the solver's settings and summaries of the data and of x0.
    """
    solver_hash = _hash_solver_and_loop(setup)

    data, static_problem = StaticPart.split(setup.problem)
    objective_program = jax.make_jaxpr(lambda data, x: static_problem.join(data).value(x))(data, setup.x)
    start_arrays = jax.tree.leaves(setup.x)
    rule_arrays, _ = StaticPart.split(setup.settings.rules)

    # "record" has the names of the recorded metrics, and "every" is the number of steps between two records.
    header: dict[str, object] = {
        "problem": fingerprint(data, objective_program),
        "start": fingerprint(start_arrays),
        "key": fingerprint(setup.settings.key),
        "stop": [*setup.rule_descriptions, fingerprint(rule_arrays)],
        "record": list(setup.plan.record),
        "every": int(setup.settings.every),
    }
    if setup.plan.uses_subsample:  # The records are estimated on a subsample of the data.
        header["estimates"] = True
    header["solver"] = solver_hash
    header["software"] = {**describe_software(), "jax": jax.__version__, _SOLVER_CODE: _hash_solver_code(setup.solver)}

    # A new release may change a default. So list under "defaults" the options and settings that are at their defaults.
    # Those that both runs have left at their defaults are not compared.
    setting_texts, paths_at_default = _describe_solver_settings(setup.solver)
    header["settings"] = setting_texts
    header["defaults"] = [*_options_at_default(setup), *paths_at_default]
    header["summaries"] = {"data": summarize_arrays(data), "x0": summarize_arrays(start_arrays)}
    return header


def _hash_solver_and_loop(setup: RunSetup) -> str:
    """Hash the solver's arrays together with the traced programs of the whole run."""
    arrays, static = StaticPart.split(setup.loop_arguments)
    programs = traced_programs(arrays, setup.x, static=static, plan=setup.plan, capacity=pacing.MAX_RECORDS_PER_CHUNK)
    solver_arrays, _ = StaticPart.split(setup.solver)
    return fingerprint(solver_arrays, programs)


def _describe_solver_settings(solver: Solver) -> tuple[dict[str, str], list[str]]:
    """Return a solver's settings as texts by path, and the paths of the settings that have their default values.

    A setting has no text if its value cannot be compared across versions.
    """
    settings = list(_walk_settings(solver))
    texts = {setting.path: setting.text for setting in settings if setting.text is not None}
    paths_at_default = [setting.path for setting in settings if setting.is_default]
    return {".name": solver.name, **texts}, paths_at_default


def _options_at_default(setup: RunSetup) -> list[str]:
    """Return those of the options "stop" and "record" that have their default value in this run."""
    default_rule = setup.solver.stopping()
    default_names = [] if default_rule is None else [rule.describe() for rule in default_rule.alternatives()]

    options = []
    if list(setup.rule_descriptions) == default_names:
        options.append("stop")
    if setup.plan.record == tuple(setup.problem.measures):
        options.append("record")
    return options


def has_matching_hashes(saved: SavedRun, run_header: Mapping[str, Any]) -> bool:
    """Whether the hashes show that a checkpoint belongs to the run with the header `run_header`."""
    return first_differing_part(saved.about, run_header, _HASHED_PARTS) is None


def find_differing_part(saved: SavedRun, run_header: Mapping[str, Any], setup: RunSetup) -> str | None:
    """Name the part of the run in which a checkpoint differs, such as "problem" or "start", or return None.

    `run_header` is the header that the current run `setup` would write.
    """
    part_with_other_hash = _difference_in_hashes(saved, run_header)
    if part_with_other_hash:
        return part_with_other_hash

    # The header summarizes each array by its shape, its norm and a projection. Unlike hashes, these summaries survive
    # a change of software, so they reveal whether an array now has other entries.
    stored_summaries = _stored_section(saved, "summaries")
    current_summaries = run_header["summaries"]
    if has_replaced_array(stored_summaries.get("data", []), current_summaries["data"]):
        return "problem"
    if has_replaced_array(stored_summaries.get("x0", []), current_summaries["x0"]):
        return "start"

    if not (_accepts_random_key(saved, setup.settings.key) or replaces_default_seed(saved, setup)):
        return "key"
    return _difference_in_options(saved, run_header)


def replaces_default_seed(saved: SavedRun, setup: RunSetup) -> bool:
    """Whether a private run goes on with a secret key after it began with 0, a default seed of releases to 0.10.0."""
    has_new_key = setup.solver.is_private and has_late_secret_key(saved.path.parent)
    return has_new_key and _accepts_random_key(saved, jax.random.key(0))


def _accepts_random_key(saved: SavedRun, key: jax.Array | None) -> bool:
    """Tell whether a checkpoint was written with this random key. If either run has no key, the answer is True."""
    if key is None:
        return True

    # The first file format used another hash function.
    compute_hash = _digest_of_format_1 if saved.format == 1 else fingerprint
    stored_hash = saved.about["key"]
    is_same_key = stored_hash == compute_hash(key)
    was_written_without_key = stored_hash == compute_hash(None)
    return is_same_key or was_written_without_key


def _difference_in_hashes(saved: SavedRun, run_header: Mapping[str, Any]) -> str | None:
    """Name the first part of the run whose hash differs from the checkpoint's hash, or return None.

    Hashes of traced programs can be compared only under the same software. If just the solver's code has changed, only
    the solver's hash is skipped.
    """
    stored_versions = _stored_section(saved, "software")
    current_versions = run_header["software"]
    changed_software = {name for name, version in current_versions.items() if stored_versions.get(name) != version}
    if not changed_software:
        return first_differing_part(saved.about, run_header, _HASHED_PARTS)
    if changed_software == {_SOLVER_CODE}:
        return first_differing_part(saved.about, run_header, [part for part in _HASHED_PARTS if part != "solver"])
    return None


def _difference_in_options(saved: SavedRun, run_header: Mapping[str, Any]) -> str | None:
    """Name the option in which the run with the header `run_header` differs from the checkpoint, or return None.

    Defaults change between versions. So a difference is tolerated if both runs left the option at its default.
    """
    stored_header = saved.about
    left_at_default = set(run_header["defaults"])
    if saved.format >= FIRST_FULL_FORMAT:  # Older formats do not list their defaults.
        left_at_default &= set(stored_header["defaults"])

    if _describe_rules(stored_header) != _describe_rules(run_header) and "stop" not in left_at_default:
        return "stop"

    # A new version may record more quantities by default, but not fewer.
    stored_quantities = stored_header["record"]
    current_quantities = run_header["record"]
    is_tolerated = "record" in left_at_default and set(stored_quantities) <= set(current_quantities)

    # Up to 0.10.0, a private run of `minimize` measured its exact loss, which its continuation leaves out.
    is_newly_sealed = current_quantities == [MODEL_NORM] and MODEL_NORM not in stored_quantities
    if stored_quantities != current_quantities and not (is_tolerated or is_newly_sealed):
        return "record"

    # The option `every` sets the interval between records, and also decides whether records use a subsample.
    has_same_interval = stored_header["every"] == run_header["every"]
    has_same_subsampling = is_newly_sealed or stored_header.get("estimates") == run_header.get("estimates")
    if not (has_same_interval and has_same_subsampling):
        return "every"

    stored_settings = _stored_section(saved, "settings")
    for path, current_setting in run_header["settings"].items():
        has_changed = path in stored_settings and stored_settings[path] != current_setting
        if has_changed and path not in left_at_default:
            return "solver"
    return None


def _describe_rules(header: Mapping[str, PyTree]) -> list[str]:
    """Return the descriptions of the stopping rules in a header. Its entry "stop" lists them, followed by a hash."""
    return header["stop"][:-1]


def find_stream_mismatch(saved: SavedRun, run_header: Mapping[str, Any]) -> str | None:
    """Name the part, other than its data and its loss, in which a streamed run differs from a checkpoint."""
    if not has_same_settings(saved.about, run_header):
        return "solver"
    return first_differing_part(saved.about, run_header, ("start", "key", "stop", "record", "every"))


def has_same_settings(stored: Mapping[str, Any], run_header: Mapping[str, Any]) -> bool:
    """Whether a solver has the settings in a stored header. A later version may add others, and change defaults."""
    settings = drop_obsolete_settings(stored.get("settings", {}))
    defaults = set(stored.get("defaults", ())) & set(run_header["defaults"])
    return bool(settings) and all(
        run_header["settings"].get(path) == settings[path] for path in settings.keys() - defaults
    )


def has_same_start(saved: SavedRun, setup: RunSetup) -> bool:
    """Whether the run of a checkpoint began at this very point, bit for bit."""
    digest = _digest_of_format_1(setup.x) if saved.format == 1 else fingerprint(jax.tree.leaves(setup.x))
    return saved.about["start"] == digest


def runs_only_optax(solver: Solver) -> bool:
    """Whether a solver's update comes from Optax and the user, so that no version of fallline changes its steps."""
    from ..algorithms.optimizer import Optimizer

    modules = {setting.module.partition(".")[0] for setting in _walk_settings(solver) if setting.module}
    return type(solver) is Optimizer and "fallline" not in modules


def _stored_section(saved: SavedRun, name: str) -> Mapping[str, Any]:
    """Return a section of the stored header, which is empty for the formats that did not have it."""
    return saved.about[name] if saved.format >= FIRST_FULL_FORMAT else {}


def _digest_of_format_1(tree: PyTree) -> str:
    """Hash the structure and the arrays of a pytree as checkpoints of format 1 did."""
    leaves, structure = jax.tree.flatten(tree)
    structure_without_addresses = re.sub(r"0x[0-9a-f]+", "", str(structure))
    digest = hashlib.sha256(structure_without_addresses.encode())
    for leaf in leaves:
        if is_multiprocess_array(leaf):
            continue
        array = np.ascontiguousarray(jax.random.key_data(leaf) if trees.is_random_key(leaf) else leaf)
        digest.update(f"{array.dtype}{array.shape}".encode() + array.tobytes())
    return digest.hexdigest()[:32]


# ---- the software ------------------------------------------------------------------------------------


def _hash_solver_code(solver: Solver) -> str:
    """Hash the code of a solver and of the solvers inside it, so that a change of that code can be noticed.

    The search starts at their classes. A class contributes the names of its fields and leads to its methods. A function
    contributes its bytecode and leads to the functions and dataclasses of its own module that it names.
    """
    inner_solvers = [setting.value for setting in _walk_settings(solver) if isinstance(setting.value, Solver)]
    pending: list[type | types.FunctionType] = [type(solver), *map(type, inner_solvers)]
    visited = set()
    contents = []
    while pending:
        item = inspect.unwrap(pending.pop())
        if item in visited:
            continue
        visited.add(item)

        if isinstance(item, type):
            contents.append([field.name for field in dataclasses.fields(item)])
            members = (getattr(item, name, None) for name in dir(item) if not name.startswith("__"))
            pending += [member for member in members if isinstance(member, types.FunctionType)]
        else:
            contents.append(item.__code__)
            used_globals = [item.__globals__.get(name) for name in item.__code__.co_names]
            pending += [value for value in used_globals if _is_defined_in(value, item.__module__)]
    return fingerprint(contents)


def _is_defined_in(value: object, module: str) -> TypeGuard[type | types.FunctionType]:
    """Whether a value is a function or a dataclass of this module."""
    is_dataclass = isinstance(value, type) and dataclasses.is_dataclass(value)
    return (is_dataclass or isinstance(value, types.FunctionType)) and value.__module__ == module


# ---- settings ----------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class _Setting:
    """One part of a solver, at a `path` such as ".numbers.'learning_rate'".

    `text` is its value in a form that means the same in all versions, or None if it has no such form. `module` is
    the module of a function, and empty for other values.
    """

    path: str
    value: object
    text: str | None
    is_default: bool = False
    module: str = ""


def _walk_settings(
    value: object, path: str = "", is_default: bool = False, ancestors: tuple[int, ...] = (), is_opaque: bool = False
) -> Iterator[_Setting]:
    """Yield a `_Setting` record for `value`, and recursively for its fields, items and captured variables.

    Each record has a short text, such as "0.001", by which checkpoints of different versions are compared. The record
    of a function also names the function's module.

    **Arguments:**
    - `path`: the location of `value` in the solver, such as ".numbers.rate".
    - `is_default`: whether `value` is the default at that location.
    - `ancestors`: the ids of the objects that contain `value`, which serve to detect cycles.
    - `is_opaque`: whether `value` is an internal detail, such as a variable of a closure. The layout of such containers
      may change between versions, so it is left out of the text.
    """
    if id(value) in ancestors or len(ancestors) > _MAX_DEPTH:
        return

    children, are_children_opaque = _children(value)
    text = _value_text(value)
    if not text:  # The value is no number, string or array.
        text = _container_text(value, children, is_root=not path, is_opaque=is_opaque)
    yield _Setting(path=path, value=value, text=text, is_default=is_default, module=_module_of_function(value))

    # Map each child's name to the texts of its likely defaults, as in {"rate": {"0.001"}}. A child counts as a default
    # if its own text is among them.
    default_texts_by_name = _find_default_texts(value)
    for name, child in children.items():
        name_in_files = stored_name(type(value), str(name))
        default_texts = {text for alias in (str(name), name_in_files) for text in default_texts_by_name.get(alias, ())}
        yield from _walk_settings(
            child,
            path=f"{path}.{name_in_files}",
            is_default=_value_text(child) in default_texts,
            ancestors=(*ancestors, id(value)),
            is_opaque=is_opaque or are_children_opaque,
        )


def _module_of_function(value: object) -> str:
    """Return the name of a function's module, or "" if the value is no function."""
    if isinstance(value, types.FunctionType):
        return value.__module__ or ""
    return ""


def _find_default_texts(owner: object) -> dict[str, set[str]]:
    """Return the likely defaults, as texts by name, of a dataclass's fields or of a function's captured variables.

    A field `rate` is usually set by a parameter `rate` in the same module. So the defaults of that module's parameters
    are returned.
    """
    module = type(owner).__module__ if _is_dataclass_instance(owner) else _module_of_function(owner)
    return _parameter_defaults(module)


def _children(value: Any) -> tuple[Mapping[Any, object], bool]:
    """Return the parts of a value by name, and whether their layout is an internal detail of that value.

    The layout is internal for a closure, a `partial`, and a plain object of this library or of Optax: its names may
    change between versions. It is not for mappings, lists and dataclasses. Other values have no parts.
    """
    if isinstance(value, types.FunctionType):
        return closure_variables(value), True
    if isinstance(value, functools.partial):
        return {"func": value.func, "args": value.args, **value.keywords}, True

    if isinstance(value, Mapping):
        return {repr(name): item for name, item in value.items() if isinstance(name, _PLAIN_TYPES)}, False
    if isinstance(value, list | tuple):
        return dict(enumerate(value[:_MAX_LIST_ITEMS])), False
    if _is_dataclass_instance(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}, False

    if type(value).__module__.startswith(("fallline.", "optax.")):
        return dict(getattr(value, "__dict__", {})), True
    return {}, False


def _container_text(value: object, children: Mapping[Any, object], *, is_root: bool, is_opaque: bool) -> str | None:
    """Describe a mapping by its keys, a list by its length, and a dataclass by its class name.

    The text is compared with the text in a checkpoint. None means that there is nothing to compare.

    **Arguments:**
    - `children`: the container's items by name. For a mapping, the names are its keys as text.
    - `is_root`: whether the container is the outermost object, the solver. Its class name is left out.
    - `is_opaque`: whether the container is an internal detail, such as a variable of a closure. A new release may
      change such a container, so it usually gets no text.
    """
    if isinstance(value, Mapping):
        # String keys are only names, which a release may change. Other keys are data, such as the step numbers in the
        # schedule {100: 0.1}, so they are described even in an opaque mapping.
        has_only_string_keys = all(isinstance(key, str) for key in value)
        if is_opaque and has_only_string_keys:
            return None
        return ", ".join(sorted(children))
    if is_opaque:
        return None
    if isinstance(value, list | tuple):
        return f"{len(value)} items"
    if _is_dataclass_instance(value) and not is_root:
        return type(value).__name__
    return None


def _is_dataclass_instance(value: object) -> bool:
    return dataclasses.is_dataclass(value) and not isinstance(value, type)


def _value_text(value: object) -> str | None:
    """Return a text by which a setting can be compared across versions, or None for a value that has no such text.

    Strings and None give their `repr`, and arrays a hash. Numbers are rounded to float32, so that the text does not
    depend on the precision of the run.
    """
    if value is None or isinstance(value, str):
        return repr(value)

    if (
        isinstance(value, np.ndarray | jax.Array)
        and not trees.is_random_key(value)
        and not is_multiprocess_array(value)
    ):
        if value.ndim:
            return fingerprint(np.asarray(value))
        value = value.item()  # an array without axes counts as a number

    if not isinstance(value, bool | int | float | np.bool_ | np.integer | np.floating):
        return None

    with np.errstate(over="ignore"):
        if abs(value) < 1e38:  # within the range of float32
            return str(np.float32(value))
        return "inf" if value > 0 else str(float(value))


@functools.cache
def _parameter_defaults(module: str) -> dict[str, set[str]]:
    """Return, by parameter name, the texts of the defaults of all functions and dataclasses in a module of fallline."""
    if not module.startswith("fallline."):
        return {}

    defaults: dict[str, set[str]] = {}
    for member in vars(sys.modules[module]).values():
        if not _is_defined_in(member, module):
            continue
        for name, parameter in inspect.signature(member).parameters.items():
            text = _value_text(parameter.default)
            if text is not None:
                defaults.setdefault(name, set()).add(text)
    return defaults
