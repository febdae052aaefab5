"""Old call forms that are more than a renamed keyword.

An adapter is called as `adapter(function, *args, **kwargs)` with today's function, after keywords have been renamed. It
passes on today's calls unchanged. For a constructor or a method, `args` begins with `self`.
"""

import warnings
from collections.abc import Callable, Mapping
from numbers import Integral
from typing import Any

from .keywords import RENAMED_KEYWORDS, with_new_keywords
from .places import ROOT, load, warn
from .renamed import SOLVER_NAMES

Function = Callable[..., Any]


def _named(names: str, args: tuple, kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """All arguments by name, where the positional ones had the order `names`."""
    order = names.split()
    if len(args) > len(order):
        raise TypeError(f"expected at most {len(order)} positional arguments, got {len(args)}")
    return dict(**dict(zip(order, args, strict=False)), **kwargs)


def _is_scalar(value: Any) -> bool:
    return isinstance(value, int | float) or getattr(value, "shape", None) == ()


def _kind_first(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    if not (args and isinstance(args[0], str)):
        return function(*args, **kwargs)
    warn(f"{function.__name__}(kind, eta, steps)", f"{function.__name__}(learning_rate, steps, kind)")
    return function(**_named("kind learning_rate steps", args, kwargs))


def _solver_factory(factory: str, *data: str) -> Function:
    """For a function that took only a solver's options, and now takes the arguments `data` and runs the solver."""

    def adapter(function: Function, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) >= len(data) or any(name in kwargs for name in data) or not all(map(_is_scalar, args)):
            return function(*args, **kwargs)
        warn(f"{function.__name__}() without data, as a solver,", f"{ROOT}.{factory.replace(':', '.')}()")
        return load(factory)(*args, **kwargs)

    return adapter


def _seed_at(position: int) -> Function:
    """For a function with the float `noise` at the position that the integer `seed` had."""

    def adapter(function: Function, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) != position + 1 or not isinstance(args[-1], Integral) or "seed" in kwargs:
            return function(*args, **kwargs)
        warn(f"{function.__name__}(..., seed) by position", f"{function.__name__}(..., seed=...)")
        return function(*args[:-1], seed=args[-1], **kwargs)

    return adapter


def _box(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    if "box" not in kwargs:
        return function(*args, **kwargs)
    warn(f"{function.__name__}(box=...)", f"{function.__name__}(lower=..., upper=...)")
    box = kwargs.pop("box")
    try:
        lower, upper = (None, None) if box is None else box
    except (TypeError, ValueError):
        raise load("core.errors:InputError")("box", repr(box), "a pair (lower, upper)") from None
    return function(*args, lower=lower, upper=upper, **kwargs)


def _calls(init: Function, self: Any, /, *args: Any, **counts: Any) -> None:
    if args:
        warn("Calls(gradient, value, hvp, minibatch) by position", "Calls(gradient=..., value=..., ...)")
        counts = _named("gradient value hvp minibatch", args, counts)
    if isinstance(counts.get("counts"), dict):  # from `dataclasses.replace`
        counts = {**counts.pop("counts"), **counts}
    init(self, **counts)


def _cost(cost: Function, self: Any, /, *args: Any, **kwargs: Any) -> Any:
    if "weights" not in kwargs:
        return cost(self, *args, **kwargs)
    warn("Calls.cost(weights=...)", "Calls.cost(prices=...), with a price for each oracle")
    prices = {**dict.fromkeys(self.counts, 0.0), **kwargs.pop("weights")}
    return float(cost(self, *args, prices=prices, **kwargs))


def _with_measures(name: str, order: str, **defaults: Any) -> Function:
    """For a class whose fields `value` and `gradient_norm`, in the old `order`, are now the mapping `measures`."""
    position = order.split().index("value")

    def adapter(init: Function, self: Any, /, *args: Any, **kwargs: Any) -> None:
        by_position = len(args) > position and not isinstance(args[position], Mapping)
        if not (by_position or "value" in kwargs or "gradient_norm" in kwargs):
            return init(self, *args, **kwargs)
        warn(f"{name}(value=..., gradient_norm=...)", f"{name}(measures={{'value': ..., 'gradient_norm': ...}})")
        fields = {**defaults, **_named(order, args, kwargs)}
        measures = {key: fields.pop(key) for key in ("value", "gradient_norm") if key in fields}
        return init(self, measures={**fields.pop("measures", {}), **measures}, **fields)

    return adapter


_SOLUTION = "x value gradient_norm status steps history calls seconds compile_seconds state aux"
_PROGRESS = "step steps value gradient_norm seconds point"
_CLAIM = "name statement refuted_by kind source tolerance seeds build measure judge control measure_control"


def _claim(init: Function, self: Any, /, *args: Any, **kwargs: Any) -> None:
    if "measure_control" not in kwargs and not (len(args) > 6 and isinstance(args[6], Mapping)):
        return init(self, *args, **kwargs)
    warn("Claim(measure_control=...)", "Claim(control={...}, differs=...)")
    old = _named(f"{_CLAIM} draw panels precision finding", args, kwargs)
    build, draw = old["build"], old.get("draw")

    def build_by_name(scale: Any, seeds: int) -> tuple[dict[str, Any], Any]:
        instance, hypotheses = build(scale)
        return {"instance": instance}, hypotheses

    def measure(track: Function, instance: Any, measurement: Function) -> Any:
        return measurement(instance, track)

    def draw_on(numbers: Any, *axes: Any) -> None:
        return draw and draw(numbers, axes)

    new = {"build": build_by_name, "measure": measure, "draw": draw and draw_on, "differs": old["control"]}
    new |= {"method": {"measurement": old["measure"]}, "control": {"measurement": old.pop("measure_control")}}
    return init(self, **{**old, **new})


def _optimizer(optimizer: Function, factory: Any = None, /, *args: Any, **options: Any) -> Any:
    """`optimizer` checks the options against the factory's signature, which has today's keywords only."""
    package, _, module = str(getattr(factory, "__module__", "")).partition(".")
    name = getattr(factory, "__name__", "")
    if package == ROOT:
        options = with_new_keywords(name, RENAMED_KEYWORDS.get(module, {}).get(name, {}), options)
    return optimizer(factory, *args, **options)


def _choose_solver(choose: Function, name: str, chosen: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
    """`--with` and `--set` of the command, where the warning is shown although no script's line is to blame."""
    with warnings.catch_warnings():
        warnings.simplefilter("default", DeprecationWarning)
        if (old := name.replace("_", "-")) in SOLVER_NAMES:
            name = SOLVER_NAMES[old]
            warn(f"--with {old}", f"--with {name}")
        function = name.replace("-", "_")
        for functions in RENAMED_KEYWORDS.values():
            renames = {old: new for old, new in functions.get(function, {}).items() if new not in chosen}
            chosen = with_new_keywords(function, renames, chosen)
    return choose(name, chosen, *args, **kwargs)


def _load_arrays(function: Function, checkpoint: Any, /, *args: Any, **kwargs: Any) -> Any:
    """`Checkpoint.load(about)` gave the arrays of the newest file, if its header had the entries of `about`."""
    if not (args or kwargs):
        return function(checkpoint)
    about = _named("about", args, kwargs)["about"]
    warn("Checkpoint.load(about)", "fallline.read_checkpoint(folder)")
    if not (files := checkpoint.files()):
        return None
    arrays, found = load("core.checkpoint:read_arrays")(files[-1])[:2]
    if differs := [name for name in about if found.get(name) != about[name]]:
        expected = f"a folder of the same run; its {differs[0]} is different"
        raise load("core.errors:InputError")("checkpoint", checkpoint.folder, expected)
    return arrays


# "module:function", "module:Class" or "module:Class.method", in the module that defines it: the adapter.
CALL_FORMS: dict[str, Function] = {
    "claims.claim:Claim": _claim,
    "cli.target:choose_solver": _choose_solver,
    "core.calls:Calls": _calls,
    "core.calls:Calls.cost": _cost,
    "core.checkpoint:Checkpoint.load": _load_arrays,
    "core.optimizer:optimizer": _optimizer,
    "core.progress:Progress": _with_measures("Progress", _PROGRESS, state=lambda: None, problem=None, solver=None),
    "core.solution:Solution": _with_measures("Solution", _SOLUTION),
    "descent.last_iterate:last_iterate": _kind_first,
    "descent.last_iterate:last_iterate_schedule": _kind_first,
    "federated.fed_adversarial:fed_adversarial": _box,
    "federated.fzoos:fzoos": _box,
    "networks.robust_accuracy:robust_accuracy": _box,
    "networks.robust_training:adversarial": _box,
    "parts.attack:worst_inputs": _box,
    "problems.coded_diffraction:coded_diffraction": _seed_at(3),
    "problems.missing_entries:missing_entries": _seed_at(4),
    "recovery.robust_pca:robust_pca": _solver_factory("recovery:trimmed_gradient", "y", "rank"),
    "recovery.subgm_robust_recovery:subgm_robust_recovery": _solver_factory("recovery:subgradient", "op", "y", "rank"),
}
