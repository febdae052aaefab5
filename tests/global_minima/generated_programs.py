"""Programs from every primitive that has an interval rule, whose enclosures must contain JAX's values.

A block maps ℝ⁴ to ℝ⁴. It is one operation, with a literal or a constant array for any of its operands, plain or under
`grad`, `vmap` or `scan`. A program composes two blocks. Each block is compiled once, and no program is.

The tests look at a sample, and `benchmarks/global_minima/generated_programs.py` at thousands.
"""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
from jax import ad_checkpoint, lax

from fallline._global.proof.bounds import IntervalBounder
from fallline._global.proof.comparison import compare_with_jax
from fallline._global.proof.enclose import enclose_steps, gather_operand_models
from fallline._global.proof.intervals import Interval
from fallline._global.proof.schedule import Schedule
from fallline._global.proof.taylor import NOWHERE
from fallline.core.tracing._expression_graph import Untranslatable
from fallline.core.tracing._rule_parameters import UNARY_PRIMITIVES
from fallline.core.tracing._scalar_program import translate_to_graph

BOXES = 8
POINTS = 6  # in each box
INDICES = np.array([3, 0, 7, -2])  # one is out of bounds
LITERALS = (0.0, 1.0, 2.0, -1.0, 0.5, 3.0)  # small integers are also the numbers of nodes


def vector(a):
    return jnp.broadcast_to(a, (4,))


def matrix(a):
    return vector(a).reshape(2, 2)


def scalar(a):
    return a[1] if np.ndim(a) else a


def pair(a, b):
    return jnp.stack([vector(a), vector(b)], axis=1)


def with_own_gradient(a):
    function = jax.custom_vjp(jnp.sin)
    function.defvjp(lambda t: (jnp.sin(t), t), lambda t, cotangent: (t * cotangent,))
    return function(a)


def unary(function, **options):
    return lambda a: function(a, **options)


def binary(function):
    return lambda a, b: function(a, b)


def reduction(function, axis):
    return lambda a, b: function(pair(a, b), axis=axis)


def scatter(method, mode):
    indices = INDICES[1:] if method == "set" else INDICES
    return lambda a, b: getattr(vector(a).at[indices], method)(vector(b)[: len(indices)], mode=mode)


MODES = ("clip", "fill")
OPERATIONS = {
    **{
        name: unary(getattr(lax, name))
        for name in (*sorted(UNARY_PRIMITIVES), "neg", "sqrt", "rsqrt", "square", "stop_gradient")
    },
    **{name: binary(getattr(lax, name)) for name in ("add", "sub", "mul", "div", "max", "min", "rem", "pow", "atan2")},
    **{name: binary(getattr(lax, name)) for name in ("eq", "ne", "lt", "le", "gt", "ge")},
    **{f"power {y}": unary(lax.integer_pow, y=y) for y in (-2, 0, 3)},
    **{f"reduce {name}": reduction(getattr(jnp, name), 0) for name in ("sum", "prod", "max", "min")},
    **{name: reduction(getattr(jnp, name), 1) for name in ("argmin", "argmax")},
    **{name: unary(getattr(lax, name)) for name in ("cumsum", "cummax")},
    **{name: unary(getattr(lax, name), reverse=True) for name in ("cumprod", "cummin")},
    **{f"{method} {mode}": scatter(method, mode) for method in ("set", "add", "subtract") for mode in MODES},
    **{name: unary(getattr(jax.nn, name)) for name in ("relu", "softplus", "softmax", "log_softmax")},
    "log2": unary(jnp.log2),
    "round": lambda a: jnp.round(jnp.floor(4 * a) / 2) - lax.round(jnp.floor(4 * a) / 2),
    "clamp": lambda a, b, c: lax.clamp(a, vector(b), c),
    "polynomial": lambda a, b: jnp.polyval(vector(a), b),
    "logic": lambda a, b: (lax.gt(a, 0.3) & ~lax.lt(b, 0.1)) | (lax.lt(a, -0.3) ^ lax.gt(b, 0.7)),
    "any and all": lambda a: jnp.append(jnp.any(matrix(a) > 0.3, axis=0), jnp.all(matrix(a) > -0.3, axis=1)),
    "conversions": lambda a: a.astype(bool) + (a > 0.3).astype(np.int32) * 3 - 2,
    "where": lambda a, b, c: jnp.where(a > 0.3, b, c),
    "select": lambda a, b, c: lax.select_n(jnp.sum(vector(a)[:2] > 0.3), scalar(a), scalar(b), scalar(c)),
    "product": lambda a, b: lax.dot_general(matrix(a), matrix(b), (((0,), (1,)), ((), ()))),
    "batched product": lambda a, b: lax.dot_general(matrix(a), matrix(b), (((0,), (1,)), ((1,), (0,)))),
    "reshape": lambda a: lax.reshape(matrix(a)[::-1], (4,), (1, 0)) + matrix(a).T.ravel(),
    "concatenate": lambda a, b: jnp.concatenate([vector(a), vector(b)])[1::2],
    "split": lambda a: jnp.split(a, [1])[1] * jnp.unstack(a)[2],
    "tile": lambda a: jnp.tile(matrix(a), (2, 3))[1:3, 1:5:3],
    "pad": lambda a, b: lax.pad(vector(a) + b, scalar(b), [(1, -4, 1)]),
    "gather": lambda a: a[INDICES] + a.at[INDICES].get(mode="fill", fill_value=2.0),
    "gather of flags": lambda a: (a > 0.3).at[INDICES].get(mode="fill"),
    "set one": lambda a, b: vector(a).at[2].set(scalar(b)),
    "add one": lambda a, b: vector(a).at[0].add(scalar(b)),
    "dynamic slice": lambda a: lax.dynamic_slice(a, (3,), (2,)),
    "dynamic update": lambda a, b: lax.dynamic_update_slice(vector(a), vector(b)[:2], (1,)),
    "associative scan": lambda a: lax.associative_scan(jnp.add, a),
    "nearest": lambda a, b: (a - vector(b)[jnp.argmin(lax.stop_gradient(vector(a)[:, None] - b) ** 2, axis=1)]) ** 2,
    "entry at the largest": lambda a, b: vector(a)[jnp.argmax(vector(b))],
    "one hot": lambda a, b: jnp.sum(jax.nn.one_hot(jnp.argmin(pair(a, b), axis=1), 2) * pair(a, b), axis=1),
    "logsumexp": reduction(jax.nn.logsumexp, 1),
    "weighted logsumexp": lambda a, b: jax.nn.logsumexp(matrix(a), axis=0, b=matrix(b) ** 2 + 0.5),
    "logaddexp": binary(jnp.logaddexp),
    "cond": lambda a, b, c: lax.cond(scalar(a) > 0.3, lambda b, c: b * c, lambda b, c: b - c, b, c),
    "scan": lambda a, b: lax.scan(lambda c, t: (c * t + 1, c), scalar(a), vector(b), reverse=True)[1],
    "identities": lambda a: ad_checkpoint.checkpoint_name(jax.device_put(jnp.copy(lax.optimization_barrier(a))), "a"),
    "checkpoint": binary(jax.checkpoint(lambda a, b: a * jnp.sin(b))),
    "custom gradient": with_own_gradient,
}
TRANSFORMS = {
    "plain": lambda f: f,
    "grad": lambda f: jax.grad(lambda x: f(x) @ np.array([1, -2, 0.5, 3])),
    "vmap": lambda f: lambda x: np.array([1, -0.5]) @ jax.vmap(f, in_axes=1)(pair(x, 0.7 * x[::-1])),
    "scan": lambda f: lambda x: lax.scan(lambda c, t: (t * c + f(c) / 8, None), x, np.array([0.7, -0.9]))[0],
}


def arity(name):
    return len(inspect.signature(OPERATIONS[name]).parameters)


# The place of the constant operand is −1 for none.
BLOCKS = [
    (name, place, transform)
    for name in OPERATIONS
    for place in range(-1, arity(name) if arity(name) > 1 else 0)
    for transform in TRANSFORMS
    if transform != "grad" or name not in ("nearest", "entry at the largest")  # scatters at labels have no rule
]


@functools.cache
def block(number, seed):
    """A block as a function of one point, and compiled for many."""
    name, place, transform = BLOCKS[number]
    rng = np.random.default_rng([seed, number])
    constant = float(rng.choice(LITERALS)) if transform == "plain" or rng.random() < 0.6 else rng.choice(LITERALS, 4)

    def function(x):
        operands = [x, 0.9 * x[::-1] + 0.2, x * x - 0.4][: arity(name)]
        result = OPERATIONS[name](*(constant if i == place else a for i, a in enumerate(operands)))
        return jnp.resize(jnp.asarray(result, x.dtype), 4)

    single = jax.jit(TRANSFORMS[transform](function))
    return single, jax.jit(lambda points: lax.map(single, points))


def judge_program(number, seed=0, pool=None):
    """The outcome (right, wrong or declined), a description, and the number of values that were compared."""
    rng = np.random.default_rng([seed, number, 1])
    numbers = [number % len(BLOCKS), int(rng.choice(pool or min(number + 1, len(BLOCKS))))]
    description = f"{number} {[BLOCKS[i] for i in numbers]}"
    traced, compiled = zip(*(block(i, seed) for i in numbers), strict=True)

    def program(blocks, x):
        first = blocks[0](x)
        second = blocks[1](first if number % 3 else first / 2 + x)
        return [first, second]

    lower = rng.uniform(-1, 1, (BOXES, 4)) * rng.choice([0.5, 1, 3], (BOXES, 1))
    lower[::2] = np.abs(lower[::2])  # within more domains
    widths = 10.0 ** rng.choice([-12, -6, -3, -2, -1, 0, 0.5], (BOXES, 1))
    boxes = Interval(lower, lower + widths)
    points = lower + widths * rng.random((POINTS, BOXES, 4))
    try:
        translation = translate_to_graph(functools.partial(program, traced), jax.ShapeDtypeStruct((4,), np.float64))
        if number < len(BLOCKS):  # once for each block; the other enclosures are tested without this safeguard
            compare_with_jax(translation, Interval(np.full(4, -1.0), np.full(4, 2.0)))
    except Untranslatable as error:
        return "declined", f"{description}: {error}", 0
    values = np.hstack(program(compiled, points.reshape(-1, 4))).T.reshape(8, POINTS, BOXES)
    # A point at which a block has no value is infeasible, whatever later blocks make of ∞ or NaN.
    is_compared = np.isfinite(values)
    is_compared[4:] &= is_compared[:4].all(axis=0)
    with np.errstate(all="ignore"):
        is_wrong = is_compared & ~is_enclosed(translation, boxes, points, values)
    return "wrong" if is_wrong.any() else "right", description, int(is_compared.sum())


def is_enclosed(translation, boxes, points, values):
    """Whether each value is in its range and its Taylor model, and the last ones also meet the bounds of their box."""
    nodes = [node for result in translation.results for node in result]
    schedule = Schedule(translation.graph, nodes)
    models = enclose_steps(schedule.steps, boxes)
    midpoint, radius = boxes.midpoint_and_radius()
    d = (points - midpoint) / radius
    slack = 1e-9 * (1 + np.abs(values))  # for JAX's own rounding errors
    holds = []
    for node, value, error in zip(nodes, values, slack, strict=True):
        model = gather_operand_models(models, schedule.group_rows([node])[0][0])
        polynomial = model.center
        for monomial, term in model.terms.items():
            product = d[..., list(monomial)].prod(axis=-1)
            polynomial = polynomial + term * (2 * product - 1 if len(set(monomial)) < len(monomial) else product)
        in_range = (model.range.lower <= value + error) & (value - error <= model.range.upper)
        holds.append(in_range & (np.abs(value - polynomial) <= model.error + error) & (model.defined != NOWHERE))
    cutoff = float(np.median(np.nan_to_num(values[-1], posinf=0, neginf=0)))
    bounds = IntervalBounder(translation.graph, nodes[-1], [], Interval(np.zeros(0), np.zeros(0)))(boxes, cutoff)
    is_kept = ((bounds.narrowed_boxes.lower <= points) & (points <= bounds.narrowed_boxes.upper)).all(axis=-1)
    holds[-1] &= (bounds.lower <= values[-1] + slack[-1]) & (is_kept | (values[-1] + slack[-1] > cutoff))
    return np.array(holds)
