"""The compiled functions through which a PyTorch optimizer calls an Optax transformation.

They build the transformation from its factory while JAX traces them. Options that are floats are arguments of the
compiled program, so a scheduler can change them. A new value of any other option compiles a new program.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping

import jax
import optax
from jaxtyping import PyTree

Factory = Callable[..., optax.GradientTransformation]

type TracedOptions = dict[str, object]
type StaticOptions = tuple[tuple[str, object], ...]  # pairs of a name and a value, which can be hashed

# Whether a factory with these static options accepts tracers for the options with these names.
_accepts_tracers: dict[tuple[Factory, StaticOptions, tuple[str, ...]], bool] = {}


def make_transformation(factory: Factory, options: Mapping[str, object]) -> optax.GradientTransformationExtraArgs:
    """Call a factory with the option `lr` as its first argument, and all other options by name."""
    keywords = {name: value for name, value in options.items() if name != "lr"}
    return optax.with_extra_args_support(factory(options["lr"], **keywords))


def split_options(factory: Factory, options: Mapping[str, object], x: PyTree) -> tuple[TracedOptions, StaticOptions]:
    """Divide the options of an Optax `factory` into traced and static ones, and return both.

    Traced options are arguments of the compiled step, so changing them needs no recompilation. Static options are
    constants of the compiled step.

    Normally all float options are traced. But some factories need concrete values to initialize their state for the
    parameters `x`. For those, only the learning rate is traced.
    """
    traceable_names = [name for name, value in options.items() if _is_traceable(name, value)]
    traced, static = _split_by_name(options, traceable_names)

    # Trace the jitted `init_state` to find out whether the factory accepts tracers. The global dict `_accepts_tracers`
    # caches the answer for each combination of options.
    cache_key = factory, static, tuple(traced)
    if cache_key not in _accepts_tracers:
        try:
            init_state.eval_shape(factory, traced, static, x)
            _accepts_tracers[cache_key] = True
        except jax.errors.ConcretizationTypeError:
            _accepts_tracers[cache_key] = False

    if _accepts_tracers[cache_key]:
        return traced, static
    return _split_by_name(options, ["lr"])


def _is_traceable(name: str, value: object) -> bool:
    """Whether an option is a float or a sequence of floats, and may therefore be an argument of the compiled step."""
    if name == "weight_decay" and not value:  # if the step is known to have no decay, it need not read the parameters
        return False
    if isinstance(value, tuple | list):
        return all(isinstance(entry, float) for entry in value)
    return isinstance(value, float)


def _split_by_name(options: Mapping[str, object], traced_names: Collection[str]) -> tuple[TracedOptions, StaticOptions]:
    """Return the options with these names, and all others in a form that can be hashed."""
    traced = {name: options[name] for name in traced_names}
    static: list[tuple[str, object]] = []
    for name, value in options.items():
        if name not in traced:
            static.append((name, tuple(value) if isinstance(value, list) else value))
    return traced, tuple(static)


@functools.partial(jax.jit, static_argnums=(0, 2))
def init_state(factory: Factory, traced: TracedOptions, static: StaticOptions, x: PyTree) -> optax.OptState:
    """Return the initial state of the factory's transformation for the parameters `x`."""
    return make_transformation(factory, traced | dict(static)).init(x)


@functools.partial(jax.jit, static_argnums=(0, 2), donate_argnames=("state", "old_updates"), keep_unused=True)
def compute_updates(
    factory: Factory,
    traced: TracedOptions,
    static: StaticOptions,
    state: optax.OptState,
    old_updates: PyTree,
    gradients: PyTree,
    x: PyTree,
    extra_arguments: Mapping[str, PyTree],
) -> tuple[optax.OptState, optax.Updates]:
    """Take a step of the factory's transformation at the parameters `x`. Return its next state and the updates.

    The results reuse the memory of `state` and of `old_updates`, which is passed only for that. XLA pairs donated
    arguments with results in their order, so the state must be returned first.
    """
    transformation = make_transformation(factory, traced | dict(static))
    updates, next_state = transformation.update(gradients, state, x, **extra_arguments)
    return next_state, updates
