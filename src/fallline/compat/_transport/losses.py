"""The Sinkhorn divergence and the Monge gap as losses of PyTorch."""

from __future__ import annotations

import math
from collections.abc import Callable

from ...core.errors import InputError, check_count, check_positive, summarize_error, warn_user
from ...core.models.tensors import Tensor, import_torch, is_tensor
from ...transport.monge_map import read_cost_power
from .arguments import as_result, read_clouds, read_tensor, read_weights
from .entropic import entropic_value

type CostArgument = float | str | Callable[[Tensor, Tensor], Tensor]

_DIVERGENCE_EPSILON = 0.05  # as a fraction of the mean cost; `transport.monge_gap` fits its maps with the same


def transport_loss(
    x: Tensor,
    y: Tensor,
    epsilon: float | None = None,
    *,
    a: Tensor | None = None,
    b: Tensor | None = None,
    cost: CostArgument = 2,
    tolerance: float = 1e-4,
    steps: int = 50,
) -> Tensor:
    """Compute the Sinkhorn divergence W(x, y) − W(x, x)/2 − W(y, y)/2 between two clouds of points.

    W is the minimum of ⟨P, C⟩ + ε KL(P | a ⊗ b) over the transport plans P. The divergence is 0 for equal clouds, and
    tends to the optimal transport cost as ε falls.

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d). Either or both may have a leading batch axis.
    - `epsilon`: ε, in the units of the costs. The default is 0.05 times their mean, which the gradient holds fixed.
    - `a`, `b`: the weights of the points, which are scaled to the sum 1. Give padding the weight 0.
    - `cost`: p, for the distance to the power p; "sphere", for the angle between two vectors; or a function of two
      points that `torch.vmap` accepts.
    - `tolerance`: the fraction of the mass that a plan may misplace. There is a warning if it is not reached.
    - `steps`: the limit on Newton's steps, which follow Sinkhorn's updates where these are slow.

    **Returns:** a scalar, or a value for each cloud of a batch, on the device of `x`. It has gradients for the points,
    the weights and the parameters of `cost`. Second derivatives are refused.

    **Raises:** `InputError` for points, weights and numbers that cannot be used.
    """
    sources, targets = read_clouds(x, "y", y)
    a = read_weights("a", a, sources)
    b = read_weights("b", b, targets)
    if epsilon is not None:
        check_positive("epsilon", epsilon)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)

    sources = _move_padding(sources, a)
    targets = _move_padding(targets, b)
    template = _make_template(x, y)
    costs = _compute_costs(sources, targets, cost, template)
    unit = _DIVERGENCE_EPSILON * _mean_cost(costs, a, b) if epsilon is None else costs.new_full((1,), float(epsilon))

    divergence, error = entropic_value(costs / unit[:, None, None], a, b, tolerance, steps)
    for cloud, weights in (sources, a), (targets, b):
        costs = _compute_costs(cloud, cloud, cost, template) / unit[:, None, None]
        bias, bias_error = entropic_value(costs, weights, weights, tolerance, steps, is_symmetric=True)
        divergence = divergence - bias / 2
        error = max(error, bias_error)

    _warn_unless_converged("transport_loss", error, tolerance)
    return as_result(unit * divergence, x, y)


def monge_gap(
    x: Tensor, moved: Tensor, *, cost: CostArgument = 2, epsilon: float = 0.01, tolerance: float = 1e-4, steps: int = 50
) -> Tensor:
    """Compute `fallline.transport.gap` in PyTorch: a map's cost above that of the optimal map to the same points.

    **Arguments:**
    - `x`, `moved`: points and where the map brings them, both of shape (n, d), or with a leading batch axis.
    - `epsilon`: ε, as a fraction of the mean cost between all points, which the gradient holds fixed.
    - `cost`, `tolerance`, `steps`: as for `transport_loss`, which also describes the result.

    **Raises:** `InputError` for points and numbers that cannot be used.
    """
    sources, images = read_clouds(x, "moved", moved)
    count = sources.shape[1]
    if images.shape[1] != count:
        raise InputError("moved", got=f"{images.shape[1]} points", expected=f"as many points as x has, {count}")
    check_positive("epsilon", epsilon)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)

    # For squared distances the gap does not change when a cloud moves as a whole, but the mean cost does.
    if not callable(cost) and not isinstance(cost, str) and read_cost_power(cost) == 2:
        sources = sources - sources.mean(1, keepdim=True)
        images = images - images.mean(1, keepdim=True)
    weights = read_weights("x", None, sources)
    costs = _compute_costs(sources, images, cost, _make_template(x, moved))
    unit = float(epsilon) * _mean_cost(costs, weights, weights)
    value, error = entropic_value(costs / unit[:, None, None], weights, weights, tolerance, steps)
    _warn_unless_converged("monge_gap", error, tolerance)

    # The gap is defined with Σ P log P, which is KL(P | a ⊗ b) − log n².
    optimal_cost = unit * (value - 2 * math.log(count))
    return as_result(costs.diagonal(0, 1, 2).mean(-1) - optimal_cost, x, moved)


def _move_padding(clouds: Tensor, weights: Tensor) -> Tensor:
    """Put the points without weight on the heaviest one, since a huge filler would round the other costs away."""
    if weights.requires_grad:  # the derivative for a weight depends on where its point is
        return clouds
    heaviest = clouds.detach().take_along_dim(weights.argmax(1)[:, None, None], 1)
    return clouds.where(weights[..., None] > 0, heaviest)


def _make_template(x: Tensor, y: Tensor) -> Tensor:
    """Return a tensor of the device and the floating dtype in which the user computes with both clouds."""
    torch = import_torch()
    tensors = [cloud for cloud in (x, y) if is_tensor(cloud)] or [torch.zeros((), dtype=torch.float64)]
    dtype = torch.promote_types(tensors[0].dtype, tensors[-1].dtype)
    return tensors[0].new_zeros((), dtype=dtype if dtype.is_floating_point else torch.float32)


def _compute_costs(x: Tensor, y: Tensor, cost: CostArgument, template: Tensor) -> Tensor:
    """Compute the costs between batches of clouds. A user's function gets points of the type of `template`."""
    torch = import_torch()
    if callable(cost):
        return _apply_cost_function(cost, x.to(template), y.to(template))
    if isinstance(cost, str) and cost == "sphere":
        x, y = (torch.nn.functional.normalize(points, dim=-1) for points in (x, y))
        return 2 * torch.atan2(_distances(x, y), _distances(x, -y))
    power = read_cost_power(cost)
    if power != 2:
        return _distances(x, y) ** power

    # With two extra columns, one product gives −2 x·y + ‖x‖² + ‖y‖². Centering limits its rounding errors.
    center = y.detach().mean(1, keepdim=True)
    x = x - center
    y = y - center
    left = torch.cat([-2 * x, x.square().sum(-1, keepdim=True), torch.ones_like(x[..., :1])], -1)
    right = torch.cat([y, torch.ones_like(y[..., :1]), y.square().sum(-1, keepdim=True)], -1)
    return left @ right.mT


def _distances(x: Tensor, y: Tensor) -> Tensor:
    """Compute distances from differences, so that equal points have the distance 0 and the gradient 0."""
    return import_torch().cdist(x, y, compute_mode="donot_use_mm_for_euclid_dist")


def _apply_cost_function(cost: Callable[[Tensor, Tensor], Tensor], x: Tensor, y: Tensor) -> Tensor:
    vmap = import_torch().vmap
    expected = "a function of two points of shape (d,) that returns a scalar tensor, and that torch.vmap accepts"
    if x.requires_grad:
        x = x.view_as(x)  # so that the hook sees only the gradient of this call
        x.register_hook(_warn_of_nan_gradient)
    try:
        costs = vmap(vmap(vmap(cost, (None, 0)), (0, None)))(x, y)
    except Exception as error:
        raise InputError("cost", f"a function that fails with {summarize_error(error)}", expected) from error
    return read_tensor("cost", costs, (3,), expected)


def _warn_of_nan_gradient(gradient: Tensor | None) -> None:
    if gradient is not None and gradient.isnan().any():
        warn_user(
            "the gradient through `cost` is NaN. The function needs a finite one for two equal points too: "
            "use `(x - y).norm()` in the place of a square root"
        )


def _mean_cost(costs: Tensor, a: Tensor, b: Tensor) -> Tensor:
    """Return the mean magnitude of the costs as a constant. It is positive even if all points coincide."""
    torch = import_torch()
    mean = a.detach()[:, None] @ costs.detach().abs() @ b.detach()[..., None]
    return mean.flatten().clamp(min=torch.finfo(torch.float32).tiny)


def _warn_unless_converged(name: str, error: float, tolerance: float) -> None:
    # The message has no changing figure, so that a training loop shows it only once.
    if not error <= tolerance:
        warn_user(
            f"{name} did not converge to the tolerance {tolerance:g}, so its value and gradient are inexact: "
            "raise `epsilon` or `steps`"
        )
