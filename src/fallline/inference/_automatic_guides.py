"""NumPyro's automatic guides: their set-up, and the fit of the normal ones on fixed draws."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.results.calls import Calls
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running.options import LoopOptions
from ..core.running.progress import compile_clock
from ..core.tracing._private_jax import find_used_inputs
from ..parts.generators import generator
from ._fixed_draws import BATCH_DRAWS, FixedDraws, NormalFit
from ._parameters import Constraints, Parameters, call_once, constrain_once, unconstrain, with_params
from .choices import ProgramRun, Site, load_numpyro
from .expected_loss import Traced
from .objectives import Program

if TYPE_CHECKING:
    from numpyro.infer.autoguide import AutoGuide

__all__ = ["FIXED_DRAWS", "allows_fixed_draws", "fit_on_fixed_draws", "is_automatic_normal", "set_up_guide"]

FIXED_DRAWS = "deterministic-advi"
_MAX_FULL_COVARIANCE = 100  # latent values; fixed draws must outnumber them, which costs too much beyond

_call_often = AdaptiveEffortJit(lambda function, *args: function(*args))


class _Programs(Protocol):
    """What a fit on fixed draws needs of the user's model, guide and data."""

    @property
    def guide(self) -> Program: ...
    def evaluate_objective(self) -> Array: ...
    def find_subsampling(self, params: Parameters, key: Array) -> float: ...
    def trace_user_function(self, function: Callable[..., PyTree], *args: PyTree) -> Traced: ...


def is_automatic_normal(guide: Program) -> bool:
    from numpyro.infer.autoguide import AutoDiagonalNormal, AutoMultivariateNormal, AutoNormal

    return type(guide) in (AutoNormal, AutoDiagonalNormal, AutoMultivariateNormal)  # A subclass may draw otherwise.


def allows_fixed_draws(options: LoopOptions) -> bool:
    """Whether no option refers to stochastic steps."""
    return all(options.get(name) is None for name in ("stop", "record", "every"))


def fit_on_fixed_draws(
    programs: _Programs, x: Parameters, constraints: Constraints, steps: int, key: Array
) -> Solution | None:
    """Fit an automatic normal guide by `FixedDraws`. Return None if that does not apply, or does not converge."""
    from numpyro.infer.autoguide import AutoMultivariateNormal

    start_time = time.perf_counter()
    start_compile_seconds = compile_clock.seconds
    guide: PyTree = programs.guide
    is_full = type(guide) is AutoMultivariateNormal
    locations = [name for name in x if name.endswith(f"{guide.prefix}_loc")]
    locations.sort(key=lambda name: x[name].size)  # Coefficients come before group effects, and so get measured axes.
    scales = [name.removesuffix("loc") + ("scale_tril" if is_full else "scale") for name in locations]
    if set(x) != {*locations, *scales} or (is_full and guide.latent_dim > _MAX_FULL_COVARIANCE):
        return None
    initial = constrain_once(x, constraints)
    if programs.find_subsampling(initial, key) > 1:
        return None
    mean = np.concatenate([np.ravel(initial[name]) for name in locations])
    factor = np.asarray(initial[scales[0]]) if is_full else np.concatenate([np.ravel(initial[name]) for name in scales])

    def as_params(mean: Array, factor: Array) -> Parameters:
        template = [initial[name] for name in locations]
        factors = [factor] if is_full else trees.unflatten(factor, template)
        return dict(zip(locations + scales, trees.unflatten(mean, template) + factors, strict=True))

    def potential(z: Array, key: Array) -> Array:
        """Compute −log p(z) less the entropy of N(z, I), whose log density at z is d/2 above its average."""
        params = as_params(z, jnp.eye(len(z)) if is_full else jnp.ones_like(z))
        return -ProgramRun(key, {}, is_noiseless=True)(with_params(programs.evaluate_objective, params)) - len(z) / 2

    batch = np.tile(mean, (BATCH_DRAWS, 1))
    traced = programs.trace_user_function(jax.vmap(jax.value_and_grad(potential), (0, None)), batch, key)
    *_, uses_key = find_used_inputs(traced.program.jaxpr)
    if uses_key:  # A model with noise of its own, such as dropout, has no fixed density.
        return None

    traced = jax.device_put(traced)
    seed = int(generator(key, "fit").integers(2**31))
    method = FixedDraws(lambda points: _call_often(traced, points.astype(mean.dtype), key), mean.dtype, seed)
    start = method.start(mean.astype(float), factor.astype(float))

    def to_unconstrained(mean: Array, factor: Array) -> Parameters:
        return {name: unconstrain(value, constraints[name]) for name, value in as_params(mean, factor).items()}

    traced_unconstrain = Traced(to_unconstrained, mean, factor)

    def get_point(state: NormalFit) -> Parameters:
        return call_once(traced_unconstrain, state.mean.astype(mean.dtype), state.factor.astype(factor.dtype))

    def measure(state: NormalFit) -> dict[str, float]:
        changes = [np.ravel(np.subtract(value, x[name])) for name, value in get_point(state).items()]
        return {"value": state.value, "distance": float(np.linalg.norm(np.concatenate(changes, dtype=float)))}

    loop = run_host_loop(
        "fit",
        start,
        method.take_round,
        steps,
        is_done=lambda state: state.has_converged or state.has_failed,
        compute_metrics=measure,
        get_point=get_point,
        identity={"guide": x},
    )
    if not (loop.state.has_converged or loop.stop_reason):
        return None
    ending = loop.stop_reason or Ending.CONVERGED
    return Solution(
        x=get_point(loop.state),
        measures=measure(loop.state),
        status=Status(ending, loop.step, NO_STOPPING_RULE, solver="fit", algorithm_ids=(FIXED_DRAWS,)),
        steps=loop.step,
        history=loop.history,
        calls=Calls(minibatch=loop.state.gradients // BATCH_DRAWS),
        seconds=time.perf_counter() - start_time,
        compile_seconds=compile_clock.seconds - start_compile_seconds,
    )


def set_up_guide(guide: Program, data: tuple) -> None:
    """Call a guide. If an automatic one finds no valid random start, let it start at 0, in unconstrained space."""

    def skip_draw(site: Site) -> np.ndarray | None:
        """Spare the compilation of a sampler, where nothing depends on the draw."""
        return np.zeros(site["fn"].shape()) if site["type"] == "sample" and is_automatic_normal(guide) else None

    try:
        load_numpyro().handlers.substitute(guide, substitute_fn=skip_draw)(*data)
    except RuntimeError, ValueError:
        parts = _list_automatic_guides(guide)
        if not parts:
            raise
        initializations = [part.init_loc_fn for part in parts]
        try:
            for part in parts:
                part.init_loc_fn = load_numpyro().infer.init_to_feasible
            guide(*data)
        finally:
            for part, initialization in zip(parts, initializations, strict=True):
                part.init_loc_fn = initialization


def _list_automatic_guides(guide: Program) -> list[AutoGuide]:
    """List the guide if it is one of NumPyro's automatic ones, and its parts that are."""
    from numpyro.infer.autoguide import AutoGuide, AutoGuideList

    parts = [guide, *guide] if isinstance(guide, AutoGuideList) else [guide]
    return [part for part in parts if isinstance(part, AutoGuide)]
