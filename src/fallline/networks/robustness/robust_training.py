"""Adversarial training by projected gradient descent, with empirical and certified robust accuracy.

Training minimizes the loss at the worst inputs nearby, and the attack that looks for them is a short ascent:

    min_θ E ρ(θ; x, y),   ρ = max_{‖δ‖_p ≤ ε} L(θ, x + δ, y),   ∇_θ ρ = ∇_θ L(θ, x + δ*, y)

Two numbers then enclose the robust accuracy at radius ε: the accuracy under attack from above, and from below the
certified accuracy, the fraction of inputs for which linear bounds prove f_y − f_j > 0 for all other classes j, in the
whole ball.

| paper       | here                                |
|-------------|-------------------------------------|
| ε, S        | `radius`; the ball of `p`, within `lower` and `upper` |
| PGD, k      | the attack, `steps`                 |
| FGSM        | `steps=1`, and `restarts=0`         |
| black box   | `source`                            |

Source: A. Madry, A. Makelov, L. Schmidt, D. Tsipras and A. Vladu, *Towards Deep Learning Models Resistant to
Adversarial Attacks*, ICLR 2018 (arXiv 1706.06083), Sections 2 and 3; the margin loss is that of Carlini and Wagner. The
bounds are CROWN's (arXiv 1811.00866).

Guarantee: with the worst inputs themselves the gradient is that of ρ (Danskin). What an ascent finds may be less bad,
so that accuracy after attacks is an upper bound. The certified accuracy is a lower bound, up to rounding errors.

Departures: the steps of the attack become shorter, in place of a constant length, and the worst point on its way
counts, not the last. So more steps never raise the accuracy. Attacks from another network try all their points.
The training of a PyTorch module has the paper's random start and constant length.

Use it where inputs can be chosen by somebody else, or measured with errors of known size. It costs accuracy on clean
inputs, and `steps` + 2 times the time of plain training. The certified accuracy is high for adversarially trained
networks, and low for others.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ...core.arrays import trees
from ...core.arrays.inputs import is_nnx_module, split_parameters
from ...core.errors import InputError, check_flag, check_nonnegative, is_traced
from ...core.models import is_tensor, is_torch_module, without_tensors
from ...core.models.tensors import arrays_by_path, map_arrays
from ...core.models.torch_state import preserving_module
from ...parts._number_types import Scalar
from ...parts.attack import box_of, check_bound_shape, draw_in_ball, pgd_attack_torch, worst_inputs

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.nn import Module  # pyright: ignore[reportMissingImports]

__all__ = ["adversarial"]

_PATH_LENGTH_IN_RADII = 2.5  # the steps from a random start add up to this, so that they can cross the ball

_Loss = Callable[..., PyTree]
_Arguments = tuple[tuple, dict[str, PyTree]]
"""The positional and the keyword arguments of a loss, after the model."""


def adversarial(
    loss: _Loss,
    radius: Scalar,
    p: float = math.inf,
    *,
    steps: int = 7,
    lower: ArrayLike | None = None,
    upper: ArrayLike | None = None,
    key: Array | int | None = None,
    random_start: bool = True,
) -> _Loss:
    """Turn a loss into that of adversarial training, which is evaluated at the worst inputs nearby.

    An attack searches for these inputs by projected gradient ascent. A Flax model or a PyTorch module is attacked in
    evaluation mode, and is trained in its current mode.

    **Arguments:**
    - `loss`: `loss(model, x, y)` or `loss(model, (x, y))`, possibly with more arguments. The inputs x come first. For
      a PyTorch module they are the first floating tensor. The loss returns one number for each row or their mean,
      optionally followed by other results. The loss of a row must not depend on other rows. If a PyTorch loss returns
      a mean, the attack cannot compare rows, and keeps the one step at which that mean is highest.
    - `radius`: the distance ε by which an input may change.
    - `p`: the norm of that distance, 2 or infinity.
    - `steps`: the number of attack steps, each of which costs a gradient. One step is the fast gradient sign method.
    - `lower`, `upper`: bounds on the inputs. Inputs outside are rejected, or have the loss NaN inside `jit`.
    - `key`: a JAX PRNG key for the attack's random start. Each training step
      needs a new key, so call `adversarial` inside the training step. That also lets `radius` grow during the training.
    - `random_start`: whether the attack starts at random points instead of at the inputs. For a JAX model this needs a
      `key`. For a PyTorch module the `key` is optional, and a random start uses steps of the length 2.5 ε/`steps`, as
      in Madry et al. (2018).

    **Returns:** a function with the arguments and results of `loss`.

    **Raises:** `InputError` for values out of range.

    **Example:** For a linear model the worst perturbation of size ε lowers the margin by ε‖w‖₁, here from 3 to 1.5.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> loss = lambda w, x, y: jnp.mean(jnp.logaddexp(0, -y * (x @ w)))
    >>> w, x, y = jnp.array([1.0, 2.0]), jnp.ones((1, 2)), jnp.ones(1)
    >>> robust_loss = fl.networks.adversarial(loss, radius=0.5)
    >>> print(f"clean {loss(w, x, y):.3f}, adversarial {robust_loss(w, x, y):.3f}")
    clean 0.049, adversarial 0.201
    ```
    """
    if not callable(loss):
        raise InputError("loss", got=repr(loss), expected="a function loss(model, x, y)")
    check_nonnegative("radius", radius)
    check_flag("random_start", random_start)
    key = key if random_start else None
    numpy_bounds = without_tensors((lower, upper))
    low, high = box_of(*numpy_bounds)
    _check_attack_settings(radius, p, steps, key)

    attack_array = functools.partial(worst_inputs, radius=radius, p=p, steps=steps, lower=low, upper=high, key=key)
    attack_tensor = functools.partial(_attack_tensor, radius=radius, p=p, steps=steps, lower=low, upper=high)
    draw_start = functools.partial(draw_in_ball, p=p, key=key) if random_start else None

    @functools.wraps(loss)
    def robust_loss(model: PyTree, *batch: PyTree, **options: PyTree) -> PyTree:
        if is_torch_module(model):
            batch, options = _perturb_torch_arguments(loss, model, (batch, options), attack_tensor, draw_start)
        else:
            batch, options = _perturb_jax_arguments(loss, model, (batch, options), attack_array, low, high)
        return loss(model, *batch, **options)

    return robust_loss


def _check_attack_settings(radius: Scalar, p: float, steps: int, key: Array | int | None) -> None:
    """Raise `InputError` for bad settings of the attack now, instead of in the middle of a training run.

    The attack checks its own settings, so it is traced once on a dummy problem.
    """
    dummy_inputs = jnp.zeros((1, 1))
    dummy_loss = jnp.ravel  # This gives one number for each row of the dummy inputs.
    jax.eval_shape(lambda x: worst_inputs(dummy_loss, x, radius, p, steps=steps, key=key), dummy_inputs)


def _perturb_jax_arguments(
    loss: _Loss,
    model: PyTree,
    arguments: _Arguments,
    attack: Callable[..., tuple[Array, Array]],
    lower: ArrayLike,
    upper: ArrayLike,
) -> _Arguments:
    """Replace the first array among the arguments of a JAX loss by the worst inputs that the attack finds."""
    (x, *other_leaves), structure = jax.tree.flatten(arguments)
    if not trees.is_floating(x) or not np.ndim(x):
        raise InputError(
            "x", got=trees.describe_array(x), expected="floating inputs, one in each row, before all other data"
        )

    row_losses = Partial(_compute_row_losses, loss, structure, _copy_in_evaluation_mode(model), other_leaves)
    worst, _ = attack(row_losses, x)
    if is_traced(x):  # inputs outside the bounds cannot raise an error here, so they give NaN
        worst = jnp.where((x >= lower) & (x <= upper), worst, jnp.nan)
    return jax.tree.unflatten(structure, (worst, *other_leaves))


def _copy_in_evaluation_mode(model: PyTree) -> PyTree:
    """Copy a Flax model in evaluation mode, so that an attack changes neither its statistics nor its random streams."""
    if not is_nnx_module(model):
        return model
    params, rebuild = split_parameters(model, name="model", training=True)
    copy = rebuild(params)
    copy.eval()
    return copy


def _compute_row_losses(loss: _Loss, structure: PyTree, model: PyTree, other_leaves: list[PyTree], x: Array) -> Array:
    """Compute the loss of each row of the inputs `x`, even if the user's `loss` returns only their mean.

    The loss is called as `loss(model, *args, **kwargs)`. The pair (args, kwargs) has been flattened: `x` is its first
    leaf, `other_leaves` are the rest, such as the labels, and `structure` is its tree definition.
    """

    def evaluate(inputs: Array, leaves: list[PyTree]) -> Array:
        args, kwargs = jax.tree.unflatten(structure, (inputs, *leaves))
        return _drop_auxiliary(loss(model, *args, **kwargs))

    n = len(x)
    losses = evaluate(x, other_leaves)
    if np.shape(losses) == (n,):
        return losses

    # The loss is a mean, so evaluate it on n batches of one row. Leaves without n rows are the same for all batches.
    split_leaves = []
    mapped_axes = []
    for leaf in other_leaves:
        has_n_rows = np.shape(leaf)[:1] == (n,)
        split_leaves.append(jnp.asarray(leaf)[:, None] if has_n_rows else leaf)
        mapped_axes.append(0 if has_n_rows else None)
    return eqx.filter_vmap(evaluate, in_axes=(0, mapped_axes))(x[:, None], split_leaves)


def _drop_auxiliary(result: PyTree) -> PyTree:
    """Return the loss from the result of a function that may return further values after it."""
    return result[0] if isinstance(result, tuple) else result


def _perturb_torch_arguments(
    loss: _Loss,
    module: Module,
    arguments: _Arguments,
    attack: Callable[..., Tensor],
    draw_start: Callable[[Tensor], Tensor] | None,
) -> _Arguments:
    """Return the arguments of a PyTorch loss with its inputs replaced by the worst ones that `attack` finds.

    `arguments` is a pair of positional and keyword arguments, and the inputs are its first floating tensor.
    `attack(function, x, start=...)` maximizes a function near x. `draw_start` draws a random start for it; with None
    the attack starts at the inputs.
    """
    input_path, x = _find_input_tensor(arguments)

    def with_inputs(inputs: Tensor) -> _Arguments:
        return map_arrays(lambda path, array: inputs if path == input_path else array, arguments)

    def evaluate(inputs: Tensor) -> Tensor:
        batch, options = with_inputs(inputs)
        losses = _drop_auxiliary(loss(module, *batch, **options))
        if not is_tensor(losses) or losses.shape not in ((), inputs.shape[:1]):
            raise InputError(
                "loss", got=trees.describe_array(losses), expected="a mean over the rows, or one number for each"
            )
        return losses

    # The start is drawn first, since the context below restores the random generators. That context also puts the
    # module into evaluation mode for the attack.
    start = None if draw_start is None else draw_start(x)
    with preserving_module(module, in_eval_mode=True):
        worst_inputs_found = attack(evaluate, x, start=start)

    if x.requires_grad:  # add the perturbation as a constant, so that gradients still reach x
        worst_inputs_found = worst_inputs_found + (x - x.detach())
    return with_inputs(worst_inputs_found)


def _find_input_tensor(arguments: _Arguments) -> tuple[str, Tensor]:
    """Return the path and the value of the first floating tensor that has rows."""
    for path, array in arrays_by_path(arguments).items():
        if is_tensor(array) and array.is_floating_point() and array.ndim:
            return path, array
    raise InputError(
        "x", got="no floating tensor", expected="floating inputs, one in each row; for text, the embeddings"
    )


def _attack_tensor(
    loss: Callable[[Tensor], Tensor],
    x: Tensor,
    *,
    radius: Scalar,
    p: float,
    steps: int,
    lower: ArrayLike,
    upper: ArrayLike,
    start: Tensor | None,
) -> Tensor:
    """Return the point with the highest PyTorch `loss` that projected gradient ascent finds near the inputs `x`.

    It lies within `radius` of `x` in the `p`-norm, and between `lower` and `upper`, which `x` itself must respect. The
    ascent begins at x + radius · `start`, for a random `start` in the unit ball, and its steps have the constant length
    of Madry et al. If `start` is None, the ascent begins at `x` and its steps shrink.
    """
    radius = float(radius)
    check_bound_shape("lower", np.asarray(lower), tuple(x.shape))
    check_bound_shape("upper", np.asarray(upper), tuple(x.shape))
    x = x.detach()
    box = x.new_tensor(np.asarray(lower)), x.new_tensor(np.asarray(upper))

    # `x` is inside the box if clamping leaves it unchanged. The comparison is in float32, to which the bounds may have
    # been rounded.
    is_inside = x.clamp(*box).float().equal(x.float())
    if not is_inside:
        raise InputError(
            "x", got=f"values from {x.min():g} to {x.max():g}", expected="values between `lower` and `upper`"
        )

    # The step length None asks `pgd_attack_torch` for shrinking steps.
    if start is None:
        return pgd_attack_torch(loss, x, radius, p, steps, None, box, start=x.new_zeros(()))
    step_length = _PATH_LENGTH_IN_RADII * radius / steps
    return pgd_attack_torch(loss, x, radius, p, steps, step_length, box, start=start)
