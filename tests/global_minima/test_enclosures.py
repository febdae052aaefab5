"""Every interval rule against mpmath: the range, the Taylor model, the lower bound and the contraction of a box."""

import math
import os
import types

import jax
import jax.numpy as jnp
import mpmath
import numpy as np
import pytest
from jax import lax
from jax.scipy import special

from fallline._global.proof.bounds import IntervalBounder
from fallline._global.proof.enclose import enclose_steps
from fallline._global.proof.intervals import Interval
from fallline._global.proof.schedule import Schedule
from fallline._global.proof.taylor import EVERYWHERE, NOWHERE
from fallline.core.tracing._expression_graph import Untranslatable
from fallline.core.tracing._scalar_program import expression_graph
from fallline.core.tracing.primitives import name_set

BOXES = int(os.environ.get("FALLLINE_BOXES", 24))  # for each rule; raise it after changing one
NO_LIMITS = Interval(np.zeros(0), np.zeros(0))


def real(function, largest=1e6):
    """A function of mpmath that is NaN outside its real domain. Beyond `largest` it would take long."""

    def wrapped(*arguments):
        if any(abs(a) > largest for a in arguments):
            raise OverflowError
        try:
            value = mpmath.nan if any(map(mpmath.isnan, arguments)) else function(*arguments)
        except ZeroDivisionError:
            return mpmath.nan
        return value if isinstance(value, mpmath.mpf) and mpmath.isfinite(value) else mpmath.nan

    return wrapped


SMOOTH = name_set("exp expm1 log log1p sqrt sin cos tan asin acos atan sinh cosh tanh asinh acosh atanh")
FAST_GROWING = ("exp", "expm1", "sinh", "cosh", "tanh")
EXACT = types.SimpleNamespace(
    **{name: real(getattr(mpmath, name), 1e6 if name in FAST_GROWING else math.inf) for name in SMOOTH},
    **{name: real(getattr(mpmath, name)) for name in ("erf", "erfc", "floor", "ceil", "sign", "atan2")},
    exp2=real(lambda t: 2**t),
    cbrt=real(lambda t: mpmath.sign(t) * mpmath.cbrt(abs(t)), math.inf),
    rsqrt=real(lambda t: 1 / mpmath.sqrt(t), math.inf),
    sigmoid=real(mpmath.sigmoid),
    softplus=real(lambda t: mpmath.log1p(mpmath.exp(t))),
    logaddexp=real(lambda a, b: max(a, b) + mpmath.log1p(mpmath.exp(-abs(a - b)))),
    round=real(mpmath.nint),
    power=real(lambda a, b: a**b),
    divide=real(lambda a, b: a / b, math.inf),
    fmod=real(lambda a, b: mpmath.sign(a) * (abs(a) % abs(b))),
    maximum=real(max, math.inf),
    minimum=real(min, math.inf),
    where=lambda condition, a, b: a if condition else b,
    isnan=mpmath.isnan,
)
TRACED = types.SimpleNamespace(
    **{name: getattr(jnp, name) for name in vars(EXACT) if hasattr(jnp, name)},
    erf=special.erf,
    erfc=special.erfc,
    rsqrt=lax.rsqrt,
    sigmoid=jax.nn.sigmoid,
    softplus=jax.nn.softplus,
)
UNARY = sorted(SMOOTH | name_set("erf erfc exp2 cbrt rsqrt sigmoid softplus floor ceil round sign"))
RULES = {
    **{name: lambda m, x, y, name=name: getattr(m, name)(x) for name in UNARY},
    **{f"{name} of a curve": lambda m, x, y, name=name: getattr(m, name)(x * y + 0.3 * x) for name in UNARY},
    **{
        f"power {p}": lambda m, x, y, p=p: m.power(x - y / 3, p) for p in (-3, -2, -1.0, -0.7, 0.3, 1.5, 2, 3, 4.0, 7.5)
    },
    "linear": lambda m, x, y: 0.1 * x - y / 3 + 1e9 - x * 1e-7,
    "cancellation": lambda m, x, y: (x + 1e16) * (y - 1) - 1e16 * y,
    "product": lambda m, x, y: (x + y * y) * (x * y - 2) * x,
    "quotient": lambda m, x, y: m.divide(x + 1, 3 * y) + m.divide(y, x * x + y * y),
    "tiny and huge constants": lambda m, x, y: 1e-305 * x * y * 1e200 + x / 1e-120,
    "any power": lambda m, x, y: m.power(x, y),
    "power of a constant": lambda m, x, y: m.power(mpmath.mpf(1.5) if m is EXACT else 1.5, x * y),
    "entropy": lambda m, x, y: x * m.log(x) - y,
    "logaddexp": lambda m, x, y: m.logaddexp(x * y, 3 * y - x),
    "atan2": lambda m, x, y: m.atan2(y, x + 1e-3),
    "remainder": lambda m, x, y: m.fmod(x, y),
    "abs": lambda m, x, y: abs(x * y - 0.5) - abs(x),
    "max": lambda m, x, y: m.maximum(x * x, y) + m.minimum(m.log(y), x),
    "where": lambda m, x, y: m.where(x < y, x * y, m.sqrt(x)) + m.where(x >= 0, y, 1.0) + m.where(x == y, 5.0, x),
    "guard": lambda m, x, y: m.where(x > 0, m.log(x), y),
    "guard beside its like": lambda m, x, y: m.sqrt(x + 9) + m.where(x > 0.5, m.sqrt(x - 0.5), 0.0) + 0 * y,
    "NaN in a comparison": lambda m, x, y: m.where(m.sqrt(x) >= -1, y, 7.0) + m.where(m.sqrt(y) != 1, x, 3.0),
    "isnan": lambda m, x, y: m.where(m.isnan(0 * m.sqrt(x)), -5.0, y),
    "logic": lambda m, x, y: m.where(((x > 0) & (y < 1)) | ((x < -1) ^ (y > 0)), x, -y),
    "squares": lambda m, x, y: sum((x * m.exp(-y * t) - m.cos(t + 0 * x)) ** 2 / 3 for t in (0.0, 0.5, 2.0)) + x / 9,
    "valley": lambda m, x, y: 100 * (y - x * x) ** 2 + (1 - x) ** 2,
    "saddle": lambda m, x, y: x * x - 3 * x * y + y * y + m.sin(x),
}


def graph_of(function, size=2, dtype=np.float64):
    with jax.enable_x64(dtype == np.float64):
        return expression_graph(function, jax.ShapeDtypeStruct((size,), dtype))


def random_boxes(random):
    """Boxes of all sizes, many with a corner or an inner point at which some function is special."""
    shape = BOXES, 2
    special_points = random.choice([0, 0, 1, -1, 0.5, 2, -2, math.pi / 2, math.pi, 1 / math.e], shape)
    scattered = random.standard_normal(shape) * 10.0 ** random.choice([0, 0, 0, 0, 1, 3, -8, -160], shape)
    anchors = np.where(random.random(shape) < 0.4, special_points, scattered)
    widths = 10.0 ** random.choice([-200, -15, -9, -4, -2, -1, -1, -0.5, 0, 0, 1, 2.7], (BOXES, 1))
    below, above = widths * random.choice([0, 0.4, 1, 1], (2, *shape))
    return Interval(anchors - below, anchors + above), anchors


def points_in(boxes, anchors, i, random):
    lower = boxes.lower[i]
    upper = boxes.upper[i]
    fractions = np.vstack([[0, 0], [1, 1], [0, 1], [1, 0], random.random((3, 2))])
    return [anchors[i], *np.clip((1 - fractions) * lower + fractions * upper, lower, upper)]


def exact_value(rule, point):
    try:
        return mpmath.mpf(rule(EXACT, *map(mpmath.mpf, point)))
    except OverflowError:
        return None


def polynomial(model, boxes, i, point):
    midpoint, radius = boxes.midpoint_and_radius()
    d = [(mpmath.mpf(x) - m) / r if r else 0 for x, m, r in zip(point, midpoint[i], radius[i], strict=True)]
    basis = {(0,): d[0], (1,): d[1], (0, 1): d[0] * d[1], (0, 0): 2 * d[0] ** 2 - 1, (1, 1): 2 * d[1] ** 2 - 1}
    return at(model.center, i) + sum(
        basis[monomial] * mpmath.mpf(at(term, i)) for monomial, term in model.terms.items()
    )


def at(array, i):
    return float(np.broadcast_to(array, (1, BOXES))[0, i])


@pytest.mark.parametrize("name", RULES)
@mpmath.workdps(400)  # the boxes span 200 orders of magnitude
def test_a_rule_encloses_the_exact_value(name):
    rule = RULES[name]
    random = np.random.default_rng(list(name.encode()))
    graph, ((root,),) = graph_of(lambda x: [rule(TRACED, x[0], x[1])])
    boxes, anchors = random_boxes(random)
    schedule = Schedule(graph, [root])
    with np.errstate(all="ignore"):
        model = enclose_steps(schedule.steps, boxes)[schedule.locations[root][0]]
    model = model.map(lambda a: a if len(a) == 1 else a[[schedule.locations[root][1]]])

    finite = []
    for i in range(BOXES):
        for point in points_in(boxes, anchors, i, random):
            if (value := exact_value(rule, point)) is None:
                continue
            assert at(model.defined, i) != (EVERYWHERE if mpmath.isnan(value) else NOWHERE), (i, point)
            if not mpmath.isnan(value):
                assert at(model.range.lower, i) <= value <= at(model.range.upper, i), (i, point)
                deviation = abs(value - polynomial(model, boxes, i, point))
                assert deviation <= at(model.error, i) + mpmath.mpf("1e-380"), (i, point)  # mpmath's own rounding
                finite.append((i, point, value))
    assert len(finite) > BOXES / 2

    bounder = IntervalBounder(graph, root, [], NO_LIMITS)
    midpoint, radius = boxes.midpoint_and_radius()
    for cutoff in np.quantile([float(min(max(value, -1e300), 1e300)) for *_, value in finite], [0.2, 0.5, 0.9]):
        with np.errstate(all="ignore"):
            found = bounder(boxes, cutoff)
        for i, point, value in finite:
            d = np.divide(point - midpoint[i], radius[i], out=np.zeros(2), where=radius[i] > 0)
            assert found.lower[i] <= value, (i, point)
            assert (
                found.affine_minimum[i]
                + mpmath.mpf(found.affine_gradient[i] @ d + np.abs(found.affine_gradient[i]).sum())
                <= value
            )
            assert value > cutoff or np.all(
                (found.narrowed_boxes.lower[i] <= point) & (point <= found.narrowed_boxes.upper[i])
            ), (
                i,
                point,
            )


def test_the_error_of_a_model_is_of_third_order():
    graph, ((root,),) = graph_of(lambda x: [jnp.exp(x[0]) * jnp.sin(x[0] + x[1]) / (2 + x[1])])
    radii = np.array([[1e-2], [1e-3]])
    with np.errstate(all="ignore"):
        error = enclose_steps(Schedule(graph, [root]).steps, Interval(0.3 - radii + [0, 0], 0.3 + radii + [0, 0]))[
            -1
        ].error[0]
    assert error[0] / error[1] == pytest.approx(1000, rel=0.1)


MATRIX = np.arange(12.0).reshape(3, 4) / 7 - 0.6


def scanned(x):
    def step(carry, inputs):
        return (carry[0] * 0.5 + inputs[0] * inputs[1], carry[1] + 1), carry[0] * carry[1]

    (last, _), rows = lax.scan(step, (x[0], 0), (x, jnp.arange(4.0)), reverse=True)
    return jnp.append(rows, lax.fori_loop(0, 3, lambda i, y: y * x[i] + i, last))


PROGRAMS = {
    "products": lambda x: jnp.einsum("ij,kj,k->ki", MATRIX * x, MATRIX + x, x[:3]) @ MATRIX @ x,
    "batched product": lambda x: jnp.einsum(
        "bij,bjk->bki", (MATRIX * x).reshape(2, 2, 3), (MATRIX + x).reshape(2, 3, 2)
    ),
    "reductions": lambda x: [
        f((MATRIX * x).reshape(2, 3, 2), axis=(2, 0)) for f in (jnp.sum, jnp.prod, jnp.max, jnp.min)
    ],
    "accumulations": lambda x: [jnp.cumsum(MATRIX * x, 1), jnp.cumprod(x), lax.cummax(x, reverse=True), lax.cummin(x)],
    "moves": lambda x: [
        x[::-1],
        x[1::2],
        jnp.roll(x, 1),
        jnp.tile(x, 2),
        (MATRIX * x).T,
        jnp.pad(x, 2),
        *jnp.split(x, 2),
    ],
    "stacks": lambda x: [jnp.stack([x, x * x], 1), jnp.diag(x), jnp.tril(jnp.outer(x, x)), jnp.repeat(x, 2), *x],
    "gathers": lambda x: [
        x[np.array([3, 0, 0])],
        x.at[np.array([1, 9])].get(mode="fill", fill_value=2.5),
        x[jnp.array(7)],
    ],
    "scatters": lambda x: [
        x.at[1:3].set(x[:2] * 2),
        x.at[np.array([0, 0, 3, 8])].add(x),
        jnp.ones(3).at[1].subtract(x[0]),
    ],
    "updates": lambda x: [lax.dynamic_update_slice(x, x[:2] + 1, (3,)), lax.dynamic_slice(x, (jnp.array(1),), (2,))],
    "scan": scanned,
    "branches": lambda x: [
        lax.cond(x[0] > 0, jnp.sin, jnp.cos, x),
        lax.switch(jnp.sum(x > 0), [jnp.exp, jnp.abs, jnp.tanh], x),
    ],
    "flags": lambda x: [jnp.any(x > 0.5) * x, jnp.all(x > -0.9) * x, jnp.mean(x > 0), jnp.clip(x, -0.2, 0.3)],
    "networks": lambda x: [f(x) for f in (jax.nn.relu, jax.nn.gelu, jax.nn.elu, jax.nn.softmax, jax.nn.logsumexp)],
    "statistics": lambda x: [jnp.std(x), jnp.linalg.norm(x), jnp.hypot(x[0], x[1]), jnp.polyval(x, MATRIX[0])],
    "binary logarithm": lambda x: jnp.log2(1 + x**2),
    "constants": lambda x: jnp.linalg.cholesky(MATRIX @ MATRIX.T + np.eye(3)) @ x[:3] + jnp.sort(MATRIX[:, 0]),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_is_translated_entry_by_entry(name):
    def function(x):
        return jax.tree.leaves(PROGRAMS[name](x))

    graph, results = graph_of(function, 4)
    nodes = [node for result in results for node in result]
    schedule = Schedule(graph, nodes)
    points = np.random.default_rng(0).uniform(-1, 1, (5, 4))
    with np.errstate(all="ignore"), jax.enable_x64(True):
        models = enclose_steps(schedule.steps, Interval(points, points))
        expected = np.hstack([np.reshape(a, (5, -1)) for a in jax.jit(jax.vmap(function))(points)])
    for node, column in zip(nodes, expected.T, strict=True):
        step, row = schedule.locations[node]
        for bound in models[step].range:
            np.testing.assert_allclose(
                np.broadcast_to(bound, (schedule.steps[step].num_nodes, 5))[row], column, 1e-6, 1e-11
            )


def test_a_constant_of_a_float32_program_is_the_rounded_one():
    graph, ((root,),) = graph_of(lambda x: [0.1 * x[0] + np.float64(0.7)], 1, np.float32)
    lower, upper = IntervalBounder(graph, root, [], NO_LIMITS).value_range(np.ones(1))
    assert lower <= float(np.float32(0.1)) + float(np.float32(0.7)) <= upper < lower + 1e-14


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (jnp.sort, "`sort`"),
        (lambda x: x.at[0].apply(jnp.sin), "`scatter` with a function"),
        (lambda x: jnp.dot(x, x, precision="BF16_BF16_F32"), "`dot_general` with precision"),
        (special.gammaln, "`lgamma`"),
        (lambda x: x[jnp.sum(x > 0)], "an index that depends on the point"),
        (lambda x: x.astype(jnp.int32) * 1.0, "a conversion from float64 to int32"),
        (lambda x: x.astype(jnp.bfloat16), "bfloat16"),
        (lambda x: jnp.where(x > 0, np.uint8(200), np.uint8(1)) + np.uint8(60), "uint8"),
        (lambda x: (x > 0) * np.int32(2**16) * np.int32(2**16), "may overflow"),
        (lambda x: jnp.abs(x + 1j), "complex"),
        (lambda x: lax.while_loop(lambda y: y[0] < 5, jnp.exp, x), "`while`"),
    ],
)
def test_an_operation_without_a_rule_is_named(function, words):
    with pytest.raises(Untranslatable, match=words):
        graph_of(lambda x: [function(x)])
