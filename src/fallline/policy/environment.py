"""Environments for reinforcement learning: two pure JAX functions, or an adapter to Gymnasium, gymnax or JaxMARL."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.tree_util import Partial
from jax.typing import DTypeLike
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, summarize_error

if TYPE_CHECKING:
    from gymnasium import Env

__all__ = ["Environment", "as_environment"]

_RESET_SIGNATURE = "a JAX function key -> (observation, state), whose observation is one array"
_STEP_SIGNATURE = "a JAX function (key, state, action) -> (observation, state, reward, done)"
_TIME_LIMIT_ATTRIBUTE = "_max_episode_steps"  # of Gymnasium's wrapper; only registered environments have a `spec`
_BASE_CLASS_MODULES = ("gymnax.environments.environment", "jaxmarl.environments.multi_agent_env")

Transition = tuple[Array, PyTree, Array | float, Array | bool]
"""The result of a step: the observation, the next state, the reward, and whether the episode is done."""

_Bounds = tuple[Array, Array] | None
"""The lower and the upper bounds of continuous actions, or None for discrete ones."""


class Environment(eqx.Module):
    """A simulator, written as two pure JAX functions.

    **Arguments:**
    - `reset`: `key -> (observation, state)`. The state is any pytree. The observation is an array in any units:
      `Policy` and `TeamPolicy` standardize it.
    - `step`: `(key, state, action) -> (observation, state, reward, done)`, where the last two are scalars.
    - `actions`: the number of discrete actions; or a tuple, the shape of a continuous action.
    - `horizon`: the maximum length of an episode.
    - `agents`: the number of cooperative agents (a team), which share the reward. Its observation has the shape
      `(agents, features)`, and its action is an integer for each agent.
    - `allowed`: for a team, `state -> booleans` of shape `(agents, actions)`, the actions that may be chosen.

    **Raises:** `InputError` where a function fails or returns other shapes. The functions are traced, not run.
    """

    reset: Callable[[Array], tuple[Array, PyTree]]
    step: Callable[[Array, PyTree, Array], Transition]
    allowed: Callable[[PyTree], Array] | None
    actions: int | tuple[int, ...] = eqx.field(static=True)
    horizon: int = eqx.field(static=True)
    agents: int | None = eqx.field(static=True)
    observation_shape: tuple[int, ...] = eqx.field(static=True)

    def __init__(
        self,
        reset: Callable[[Array], tuple[Array, PyTree]],
        step: Callable[[Array, PyTree, Array], Transition],
        actions: int | tuple[int, ...],
        horizon: int,
        *,
        agents: int | None = None,
        allowed: Callable[[PyTree], Array] | None = None,
    ):
        """Check the sizes, and trace the functions to check the shapes that they return."""
        check_count("horizon", horizon, 1)
        if agents is not None:
            check_count("agents", agents, 2)
        elif allowed is not None:
            raise InputError(
                "allowed", got=repr(allowed), expected="None unless the environment is that of a team of `agents`"
            )

        # Only a single agent can have continuous actions, whose shape is a tuple.
        if isinstance(actions, tuple) and agents is None:
            for size in actions:
                check_count("actions", size, 1)
        else:
            check_count("actions", actions, 1)

        self.reset = reset
        self.step = step
        self.allowed = allowed
        self.actions = tuple(map(int, actions)) if isinstance(actions, tuple) else int(actions)
        self.horizon = int(horizon)
        self.agents = None if agents is None else int(agents)
        self.observation_shape = _check_environment_functions(self)

    @property
    def is_discrete(self) -> bool:
        """Whether an action is discrete, not continuous."""
        return isinstance(self.actions, int)

    def action_like(self, dtype: DTypeLike) -> jax.ShapeDtypeStruct:
        """Return the shape and the type of an action. A continuous action has the floating type `dtype`."""
        if self.is_discrete:
            return jax.ShapeDtypeStruct((self.agents,) if self.agents else (), jnp.int32)
        return jax.ShapeDtypeStruct(self.actions, jax.dtypes.canonicalize_dtype(dtype))


class ForeignEnvironment(Protocol):
    """An environment of Gymnasium, gymnax or JaxMARL. Their classes differ, and wrappers forward any attribute."""

    @property
    def reset(self) -> Callable[..., PyTree]: ...

    @property
    def step(self) -> Callable[..., PyTree]: ...


EnvironmentLike = Environment | ForeignEnvironment | tuple[ForeignEnvironment, PyTree] | str
"""Anything that `as_environment` accepts."""


class _JaxEnvironment(ForeignEnvironment, Protocol):
    """The members of gymnax's and JaxMARL's environments that the adapters use. Neither library has all of them."""

    agents: list[str]
    default_params: PyTree
    max_steps: int
    action_space: Callable[..., PyTree]
    is_truncated: Callable[..., Array]
    reset_env: Callable[..., PyTree]
    step_env: Callable[..., PyTree]


def _check_environment_functions(environment: Environment) -> tuple[int, ...]:
    """Trace an environment's `reset`, `step` and `allowed`, and check their outputs. Return the observation's shape."""
    agents = environment.agents
    key = jax.eval_shape(lambda: jax.random.key(0))

    reset_outputs = trace_outputs("reset", _RESET_SIGNATURE, environment.reset, key)
    is_pair = isinstance(reset_outputs, tuple) and len(reset_outputs) == 2
    if not is_pair or not hasattr(reset_outputs[0], "shape"):
        raise InputError("reset", got=describe_outputs(reset_outputs), expected=_RESET_SIGNATURE)
    observation, state = reset_outputs
    if agents is not None and observation.shape[:-1] != (agents,):
        raise InputError(
            "reset", got=describe_outputs(reset_outputs), expected=f"an observation of shape ({agents}, features)"
        )

    # A step must return an observation and a state of the shapes that `reset` gives, a scalar reward and a scalar flag.
    step_outputs = trace_outputs("step", _STEP_SIGNATURE, environment.step, key, state, environment.action_like(float))
    expected_shapes = (observation.shape, _shapes(state), (), ())
    if _shapes(step_outputs) != expected_shapes:
        expected = f"{_STEP_SIGNATURE}: the shapes of `reset`, and two scalars"
        raise InputError("step", got=describe_outputs(step_outputs), expected=expected)

    if environment.allowed is not None:
        mask_shape = (agents, environment.actions)
        expected = f"a JAX function state -> booleans of shape {mask_shape}"
        mask = trace_outputs("allowed", expected, environment.allowed, state)
        if getattr(mask, "shape", None) != mask_shape:
            raise InputError("allowed", got=describe_outputs(mask), expected=expected)
    return observation.shape


def _shapes(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: leaf.shape, tree)


def trace_outputs(argument: str, expected: str, function: Callable[..., PyTree], *args: PyTree) -> PyTree:
    """Find the shapes and types that a user's function returns. An error in it becomes an `InputError`."""
    try:
        return jax.eval_shape(lambda *args: function(*args), *args)
    except Exception as error:
        failure = f"{type(function).__name__}, which fails with {summarize_error(error)}"
        raise InputError(argument, got=failure, expected=expected) from error


def describe_outputs(outputs: PyTree) -> str:
    """Describe a function by the shapes of its outputs, for an error message."""
    return f"a function that returns {jax.tree.map(trees.describe_array, outputs)}"


def as_environment(environment: EnvironmentLike, horizon: int | None = None) -> Environment:
    """Convert an environment of Gymnasium, gymnax or JaxMARL to an `Environment`.

    The libraries' wrappers stay in effect. An episode also ends when the environment truncates it. Continuous actions
    are clipped to their bounds.

    **Arguments:**
    - `environment`: one of the following.
        - A `gymnasium.Env` with `Discrete` or `Box` actions. It is copied, and the copies run in Python.
        - The name of a gymnax environment, such as `"CartPole-v1"`.
        - A gymnax environment, or the pair of environment and parameters that `gymnax.make` returns.
        - A JaxMARL environment. All agents must have observations of one size and the same number of actions. The
          team gets the mean of their rewards.
        - An `Environment`.
    - `horizon`: the maximum length of an episode; by default the environment's own limit. For gymnax, the horizon may
      be shorter or longer than that limit. For Gymnasium and JaxMARL, it can only shorten an episode.

    **Raises:** `InputError` for any other object, and for a name if the optional package `gymnax` is not installed.
    """
    env = _make_gymnax(environment) if isinstance(environment, str) else environment
    if isinstance(env, Environment):
        if horizon is None:
            return env
        return Environment(env.reset, env.step, env.actions, horizon, agents=env.agents, allowed=env.allowed)

    # The libraries are optional, so their environments are recognized without importing them.
    is_gymnasium = any(cls.__module__ == "gymnasium.core" for cls in type(env).__mro__)
    if is_gymnasium:
        return _from_gymnasium(cast("Env", env), horizon)
    is_jaxmarl = hasattr(env, "step_env") and hasattr(env, "agents")
    if is_jaxmarl:
        return _from_jaxmarl(cast(_JaxEnvironment, env), horizon)

    params = None
    if isinstance(env, tuple) and len(env) == 2:
        env, params = env
    is_gymnax = hasattr(env, "reset_env")
    if not is_gymnax:
        expected = "an Environment(reset, step, actions, horizon), one of Gymnasium, gymnax or JaxMARL, or a name"
        raise InputError("environment", got=type(environment).__name__, expected=expected)
    return _from_gymnax(cast(_JaxEnvironment, env), params, horizon)


@functools.cache  # a second call returns the same object, and so compiles nothing
def _make_gymnax(name: str) -> tuple[ForeignEnvironment, PyTree]:
    """Build the gymnax environment of this name, and return it with its parameters."""
    try:
        import gymnax
    except ImportError:
        raise InputError(
            "environment", got=f"{name!r} without gymnax", expected='pip install "fallline[gymnax]"'
        ) from None
    check_choice("environment", name, gymnax.registered_envs)
    return gymnax.make(name)


def _from_gymnasium(env: Env, horizon: int | None) -> Environment:
    """Adapt a Gymnasium environment. The horizon is its own time limit, unless one is given."""
    from .gymnasium_episodes import GymnasiumEpisodes

    if horizon is None and env.has_wrapper_attr(_TIME_LIMIT_ATTRIBUTE):
        horizon = env.get_wrapper_attr(_TIME_LIMIT_ATTRIBUTE)
    if horizon is None:
        raise InputError(
            "environment", got=f"{env} without a time limit", expected="`as_environment(environment, horizon=...)`"
        )
    check_count("horizon", horizon, 1)
    episodes = GymnasiumEpisodes(env, int(horizon))
    return Environment(episodes.reset, episodes.step, episodes.actions, horizon)


def _wrapper_chain(env: object) -> list[object]:
    """List the wrappers of an environment from the outside in, followed by the environment itself."""
    inner = getattr(env, "__dict__", {}).get("_env")
    return [env] if inner is None else [env, *_wrapper_chain(inner)]


def _has_own_method(env: object, name: str) -> bool:
    """Say whether an object defines a method itself, without the library's base class or a wrapped environment."""
    classes = [cls for cls in type(env).__mro__ if cls.__module__ not in _BASE_CLASS_MODULES]
    return any(name in getattr(owner, "__dict__", {}) for owner in [env, *classes])


def _is_overridden(env: object, name: str) -> bool:
    """Say whether an environment or one of its wrappers replaces a method of the library's base class."""
    return any(_has_own_method(layer, name) for layer in _wrapper_chain(env))


def _from_gymnax(env: _JaxEnvironment, params: PyTree, horizon: int | None) -> Environment:
    """Adapt a gymnax environment with its parameters. A given horizon replaces the environment's own time limit."""
    if params is None:
        params = env.default_params

    # A discrete space has a number of actions `n`, and a continuous one has bounds.
    space = env.action_space(params)
    if hasattr(space, "n"):
        actions = space.n
        bounds = None
    elif hasattr(space, "low"):
        actions = tuple(space.shape)
        bounds = (space.low, space.high)
    else:
        raise InputError(
            "environment", got=f"actions in a {type(space).__name__}", expected="a Discrete or a Box of actions"
        )

    time_limit = params.max_steps_in_episode if horizon is None else horizon
    check_count("horizon", time_limit, 1)

    # A longer horizon needs parameters with a longer time limit, or gymnax would end the episodes early.
    extended_params = params
    if time_limit > params.max_steps_in_episode:
        extended_params = params.replace(max_steps_in_episode=time_limit)

    has_custom_methods = _is_overridden(env, "step") or _is_overridden(env, "reset")
    if has_custom_methods:
        # A wrapper or a subclass has changed the public `step` or `reset`, so these methods must be called.
        reset = Partial(_wrapped_reset, env, extended_params)
        step = Partial(_wrapped_step, env, extended_params, bounds)
    else:
        # Bypass the public `step`, which wastes time on a reset in every call. The dynamics keep the original `params`,
        # and the step reads only the time limit from `extended_params`.
        reset = Partial(_gymnax_reset, env, params)
        step = Partial(_gymnax_step, env, params, extended_params, bounds)
    return Environment(reset, step, actions, time_limit)


def _clip_action(action: Array, bounds: _Bounds) -> Array:
    return action if bounds is None else jnp.clip(action, *bounds).astype(jnp.result_type(action))


def _gymnax_reset(env: _JaxEnvironment, params: PyTree, key: Array) -> tuple[Array, PyTree]:
    return env.reset_env(key, params)


def _gymnax_step(
    env: _JaxEnvironment,
    params: PyTree,
    extended_params: PyTree,
    bounds: _Bounds,
    key: Array,
    state: PyTree,
    action: Array,
) -> Transition:
    """Take a step without gymnax's automatic reset. Only the time limit is read from `extended_params`."""
    observation, state, reward, done, _ = env.step_env(key, state, _clip_action(action, bounds), params)
    truncated = env.is_truncated(state, extended_params) if hasattr(env, "is_truncated") else False
    return observation, state, jnp.squeeze(reward), jnp.squeeze(jnp.logical_or(done, truncated))


def _wrapped_reset(env: _JaxEnvironment, params: PyTree, key: Array) -> tuple[Array, PyTree]:
    return env.reset(key, params)


def _wrapped_step(
    env: _JaxEnvironment, params: PyTree, bounds: _Bounds, key: Array, state: PyTree, action: Array
) -> Transition:
    """Take a step through gymnax's wrappers. Depending on the version, one or two flags say that the episode ended."""
    observation, state, reward, *end_flags, _ = env.step(key, state, _clip_action(action, bounds), params)
    done = functools.reduce(jnp.logical_or, end_flags)
    return observation, state, jnp.squeeze(reward), jnp.squeeze(done)


def _from_jaxmarl(env: _JaxEnvironment, horizon: int | None) -> Environment:
    """Adapt a JaxMARL environment as that of a team, whose agents must have the same number of discrete actions."""
    # A wrapper with `batch_step` plays batches itself, and cannot be used for single episodes.
    for layer in _wrapper_chain(env):
        if _has_own_method(layer, "batch_step"):
            raise InputError(
                "environment", got=type(layer).__name__, expected="the environment inside it: it plays its own batches"
            )

    # A continuous space has no attribute `n`, and counts as 0.
    action_counts = {int(getattr(env.action_space(agent), "n", 0)) for agent in env.agents}
    if len(action_counts) > 1 or 0 in action_counts:
        raise InputError(
            "environment", got=type(env).__name__, expected="agents with the same number of discrete actions"
        )

    if horizon is None and hasattr(env, "max_steps"):
        horizon = env.max_steps + 1  # SMAX and MPE test their limit before they count the step
    return Environment(
        reset=Partial(_jaxmarl_reset, env),
        step=Partial(_jaxmarl_step, env),
        actions=action_counts.pop(),
        horizon=cast(int, horizon),  # `Environment` refuses None
        agents=len(env.agents),
        allowed=Partial(_jaxmarl_allowed, env),
    )


def _stack_agents(env: _JaxEnvironment, by_agent: Mapping[str, Array]) -> Array:
    return jnp.stack([jnp.ravel(by_agent[agent]) for agent in env.agents])


def _jaxmarl_reset(env: _JaxEnvironment, key: Array) -> tuple[Array, PyTree]:
    observations, state = env.reset(key)
    return _stack_agents(env, observations), state


def _jaxmarl_step(env: _JaxEnvironment, key: Array, state: PyTree, action: Array) -> Transition:
    """Take a step of all agents, without JaxMARL's automatic reset if possible. The team gets their mean reward."""
    step = env.step if _is_overridden(env, "step") else env.step_env
    action_by_agent = dict(zip(env.agents, action, strict=True))
    observations, state, rewards, done, _ = step(key, state, action_by_agent)
    return _stack_agents(env, observations), state, jnp.mean(_stack_agents(env, rewards)), done["__all__"]


def _jaxmarl_allowed(env: _JaxEnvironment, state: PyTree) -> Array:
    """Return a mask of shape (agents, actions) of the actions that each agent may take in a JaxMARL `state`.

    All are allowed if the environment does not say.
    """
    # Hanabi calls the method `get_legal_moves`, and the other environments `get_avail_actions`.
    method = "get_legal_moves" if hasattr(env, "get_legal_moves") else "get_avail_actions"

    # A wrapper forwards the call but does not unwrap its state. So go through the wrappers from the outside in, and
    # unwrap the state until one of them defines the method itself.
    for wrapper in _wrapper_chain(env)[:-1]:
        if _has_own_method(wrapper, method):
            break
        state = getattr(state, "env_state", state)

    try:
        return _stack_agents(env, getattr(env, method)(state))
    except NotImplementedError:
        action_count = env.action_space(env.agents[0]).n
        return jnp.ones((len(env.agents), action_count), bool)
