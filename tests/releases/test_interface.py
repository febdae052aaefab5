"""Every module, exported name, signature and flag of each release is still there, under its own name or an alias.

A failure here needs a decorator or a row from `fallline/_deprecated`, never a change of the snapshots.
"""

import importlib
import inspect
import sys
from collections import defaultdict
from functools import reduce
from pathlib import Path

import pytest
from releases.snapshot import is_ours, own_members

import fallline as fl
from fallline._deprecated.decorators import old_keywords
from fallline._deprecated.moved_modules import MOVED_MODULES
from fallline._deprecated.old_forms import ADAPTERS, REFUSED, RefusedMember
from fallline._deprecated.places import absolute, current, current_module
from fallline._deprecated.renamed import NAMES
from fallline._deprecated.renamed_members import MEMBERS
from fallline._deprecated.renamed_parameters import KEYWORDS

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")

RELEASES = (
    "1e5e96e",
    "7e26f2f",
    "7c39463",
    "7a1f4e5",
    "52d5664",
    "fa6809c",
    "0a47f28",
    "55a992f",
    "8809dd3",
    "03efb92",
)

# Signatures that an adapter serves, so that `inspect` does not show them. `test_programs.py` or a pickle calls each.
ADAPTED = {
    "1e5e96e": {
        ":Calls",
        ":Calls.cost",
        ":Checkpoint.load",
        ":Problem.of_arrays",
        ":Progress",
        ":Solution",
        ":last_iterate",
        ":last_iterate_schedule",
        ":robust_pca",
        ":subgm_robust_recovery",
        "distributed:Sharded.of_arrays",
        "problems:coded_diffraction",
        "problems:missing_entries",
    },
    "7e26f2f": {
        ":Checkpoint.load",
        "federated:fed_adversarial",
        "federated:fzoos",
        "networks:adversarial",
        "networks:robust_accuracy",
        "parts.attack:worst_inputs",
    },
    "7c39463": {
        "core.tracing.program:Program",
        "federated.ferret:Ferret",
        "federated.ferret:Server",
        "federated.ferret:Update",
        "inference.refinement:Refinement.finish",
        "policy.gymnasium_episodes:GymnasiumEpisodes.__call__",
    },
}

# Undocumented helpers whose form of 0.2.0 ended with their algorithm, and whose use is refused with a message
# (`REFUSED` in `_deprecated/old_forms.py`). A renamed thing never belongs here.
REPLACED = {
    "core.execution:Run.hosted",
    "core.host_functions:HostObjective.product",
    "core.stream_run:StreamRun.hosted",
    "federated.ferret:Ferret.probe",
    "online.online_newton:play_by_newton",
    "transport.quasi_newton:Run",
    "transport.sparse_dual:Dual.if_long",
}

# Classes with a field inserted among the optional ones: their constructors hold by keyword only.
BY_KEYWORD = {"1e5e96e": {":Certificate"}, "52d5664": {"federated.fed_loge:FedLoGe"}}

# Modules that import PyTorch as they load. They are a group of their own, since only the slow tests have PyTorch.
NEED_TORCH = {"compat._optimizers.native", "compat.torch_optimizers", "compat.torch_trainer"}
SLOW_GROUPS = {"claims", "torch"}


def read_snapshots():
    """The lines by their first release and their subpackage, and the commands."""
    lines = defaultdict(list)
    commands = []
    seen = set()
    for file in (Path(__file__).with_name("interfaces") / f"{release}.txt" for release in RELEASES):
        for line in file.read_text("utf-8").splitlines():
            if line in seen:
                continue
            seen.add(line)
            kind, _, rest = line.partition(" ")
            if kind == "command":
                commands.append(pytest.param(rest, id=f"{file.stem}-{rest.partition(':')[0]}"))
            else:
                module = rest.partition(":")[0]
                group = "torch" if module in NEED_TORCH else module.partition(".")[0]
                lines[file.stem, group].append((kind, rest))
    return lines, commands


LINES, COMMANDS = read_snapshots()


def find(place):
    """As a program of the release finds it, without the help of the tables."""
    path, _, name = place.partition(":")
    return reduce(getattr, name.split("."), importlib.import_module(absolute(path)))


def function_of(thing):
    if inspect.isclass(thing):
        return thing.__new__ if issubclass(thing, tuple) else thing.__init__
    return getattr(thing, "__func__", thing)


def check_module(release, line):
    path, _, names = line.partition(":")
    module = importlib.import_module(absolute(path))
    return [f"{name} is gone" for name in names.split() if not hasattr(module, name)]


def check_bases(release, line):
    place, bases = line.split(": ")
    return [f"it is no {base}" for base in bases.split() if not issubclass(find(place), find(base))]


def members_of(cls):
    """Today's members, without aliases."""
    ours = [parent for parent in cls.__mro__ if is_ours(parent)]
    inherited = {name for parent in cls.__mro__ if parent not in ours for name in vars(parent)}
    return inherited.union(*map(own_members, ours))


def check_members(release, line):
    place, names = line.split(": ")
    cls = find(place)
    members = {*dir(cls), *members_of(cls), *(fl.Calls().counts if cls is fl.Calls else ())}
    return [f"{name} is gone" for name in names.split() if name not in members]


def incompatibilities(old, new, renames, by_keyword=False):
    """Why a call that fits the signature `old` may not fit `new`."""
    kinds = {p.kind for p in new.parameters.values()}
    positional = [p.name for p in new.parameters.values() if p.kind <= p.POSITIONAL_OR_KEYWORD]
    found = []
    always_given = set()
    for position, p in enumerate(old.parameters.values()):
        name = renames.get(p.name, p.name)
        if not name and p.kind is p.KEYWORD_ONLY:  # it is accepted and ignored
            continue
        if p.kind in (p.VAR_POSITIONAL, p.VAR_KEYWORD):
            found += [] if p.kind in kinds else [f"{p} is gone"]
            continue
        if p.kind is p.POSITIONAL_ONLY or p.name == "self":
            name = positional[position] if position < len(positional) else name
        elif name not in new.parameters and p.VAR_KEYWORD not in kinds:
            found.append(f"{p.name} is gone")
        elif name in new.parameters and new.parameters[name].kind is p.POSITIONAL_ONLY:
            found.append(f"{p.name} is no keyword")
        if p.kind <= p.POSITIONAL_OR_KEYWORD and not by_keyword and positional[position : position + 1] != [name]:
            found.append(f"{p.name} is not at position {position}")
        if p.default is p.empty:
            always_given.add(name)
    for p in new.parameters.values():
        if p.default is p.empty and p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD) and p.name not in always_given:
            found.append(f"{p.name} is required")
    return found


def signature_of(parameters):
    return inspect.signature(eval(f"lambda {parameters.replace('=', '=None')}: None"))


def is_refused(thing, old_signature):
    if isinstance(thing, RefusedMember):
        return True
    try:
        thing(*old_signature.parameters)
    except TypeError as error:
        return "no longer has its form" in str(error)
    return False


def check_call(release, line):
    place, _, parameters = line.removesuffix(")").partition("(")
    thing = find(place)
    if place in REPLACED and release == "7c39463":
        return [] if is_refused(thing, signature_of(parameters)) else ["it is not refused with a message"]
    if place in ADAPTED.get(release, ()):
        is_adapted = Path(function_of(thing).__code__.co_filename).parent.name == "_deprecated"
        return [] if is_adapted else ["it has no adapter"]
    if place == ":FiniteSum":  # the keys of `Declared`, which were all that it took
        parameters = parameters.replace("**declared", "*, lower_bound=, symmetry=")
    renames = old_keywords(function_of(thing))
    by_keyword = place in BY_KEYWORD.get(release, ())
    return incompatibilities(signature_of(parameters), inspect.signature(thing), renames, by_keyword)


CHECKS = {
    "module": check_module,
    "names": check_module,
    "bases": check_bases,
    "members": check_members,
    "call": check_call,
}


@pytest.mark.parametrize(
    ("release", "package"),
    [pytest.param(*key, marks=[pytest.mark.slow] if key[1] in SLOW_GROUPS else []) for key in LINES],
)
def test_the_released_interface_holds(release, package):
    broken = []
    for kind, line in LINES[release, package]:
        try:
            reasons = CHECKS[kind](release, line)
        except (ImportError, AttributeError) as error:
            reasons = [str(error)]
        broken += [f"{kind} {line.partition('(')[0].partition(': ')[0]}: {reason}" for reason in reasons]
    assert not broken, "\n".join(broken)


@pytest.mark.slow
@pytest.mark.parametrize("line", COMMANDS)
def test_the_released_flags_hold(line):
    from fallline.cli.commands import app

    command, _, released = line.partition(": ")
    today = [name for argument in app[command].assemble_argument_collection() for name in argument.names]
    assert {name for name in released.split() if name.startswith("-")} <= set(today)
    positional = [name for name in released.split() if not name.startswith("-")]
    assert [name for name in today if not name.startswith("-")][: len(positional)] == positional


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("a, b=", "a, b=, c=, *, d=", []),
        ("a, *, b=", "a, **options", []),
        ("eta", "rate", []),
        ("a, *, b=", "a", ["b is gone"]),
        ("a, b=", "a, c=, b=", ["b is not at position 1"]),
        ("a, b=", "a, *, b=", ["b is not at position 1"]),
        ("a, b=", "a, b", ["b is required"]),
        ("a", "a, *, b", ["b is required"]),
        ("a", "a, /", ["a is no keyword"]),
        ("**options", "a=", ["**options is gone"]),
    ],
)
def test_the_comparison_of_signatures(old, new, expected):
    assert incompatibilities(signature_of(old), signature_of(new), {"eta": "rate"}) == expected


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("needs_torch", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_every_old_name_warns_and_is_todays_object(needs_torch):
    for old in (old for old in NAMES if (old.partition(":")[0] in NEED_TORCH) == needs_torch):
        path, _, name = old.partition(":")
        module = importlib.import_module(absolute(current_module(path)))
        if name in vars(module):  # a module that still uses the name has imported it
            assert vars(module)[name] is find(current(old)), old
            continue
        with pytest.warns(DeprecationWarning, match="is deprecated; use ") as caught:
            assert getattr(module, name) is find(current(old)), old
        assert {warning.filename for warning in caught} == {__file__}, old
        assert name not in getattr(module, "__all__", ()), old


def list_rows(table):
    return [(f"{path}:{name}", renames) for path, rows in table.items() for name, renames in rows.items()]


def list_family(cls):
    return [cls, *(member for child in filter(is_ours, cls.__subclasses__()) for member in list_family(child))]


@pytest.mark.slow
def test_every_old_member_leads_to_one_of_today_and_hides_none():
    wrong = []
    for cls, renames in [(find(place), renames) for place, renames in list_rows(MEMBERS)]:
        for old, new in renames.items():
            if old not in vars(cls) or not (find(new) if ":" in new else new.partition(".")[0] in members_of(cls)):
                wrong.append(f"{cls.__name__}.{old} does not lead to {new}")
            wrong += [f"{user.__name__} still uses {old}" for user in list_family(cls) if old in members_of(user)]
    assert not wrong, "\n".join(wrong)


@pytest.mark.slow
def test_every_old_keyword_leads_to_one_of_today_and_hides_none():
    for place, renames in list_rows(KEYWORDS):
        function = function_of(find(place))
        parameters = inspect.signature(function).parameters.keys()
        assert renames.items() <= old_keywords(function).items(), place
        assert set(renames.values()) - {""} <= parameters and parameters.isdisjoint(renames), place


@pytest.mark.slow
def test_every_old_form_is_served_or_refused():
    for place, _ in list_rows(ADAPTERS) + list_rows(REFUSED):
        member = find(place)
        assert isinstance(member, RefusedMember) or "_deprecated" in member.__code__.co_filename, place


def test_no_old_path_hides_a_module():
    source = Path(fl.__file__).parent
    files = [source / f"{path.replace('.', '/')}{end}" for path in MOVED_MODULES for end in (".py", "/__init__.py")]
    assert [file for file in files if file.exists()] == []


def test_the_import_hook_leaves_todays_modules_alone():
    (hook,) = (finder for finder in sys.meta_path if type(finder).__module__.startswith("fallline."))
    source = Path(fl.__file__).parent
    paths = (file.relative_to(source.parent).with_suffix("") for file in source.rglob("*.py"))
    names = [".".join(path.parts).removesuffix(".__init__") for path in paths]
    assert [name for name in names if hook.find_spec(name, None)] == []


def test_every_old_module_is_an_attribute_of_its_package():
    for path in MOVED_MODULES:
        package, _, name = path.rpartition(".")
        module = importlib.import_module(absolute(package))
        assert name in getattr(module, "__all__", ()) or module.__getattr__(name), path
