"""Programs whose jaxprs differ between versions of JAX, and the safe path for unknown primitives and layouts."""

import sys
import types

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
import pytest
from jax.interpreters import ad, batching, mlir

import fallline as fl
from fallline.core.compilation import compiling
from fallline.core.tracing import _private_jax, pieces, program, sparsity_library
from fallline.core.tracing.layout import count_scan_operands


def jitted_twice(data):
    model = jax.jit(lambda x: x - data)
    return jax.jit(lambda x: jnp.sum(model(x) ** 2))


def relu_in_a_scan(x):
    return jax.lax.scan(lambda total, a: (total + (jax.nn.relu(a) - 1) ** 2, None), 0.0, x)[0]


def test_a_jitted_loss_of_a_jitted_model():
    np.testing.assert_allclose(fl.minimize(jitted_twice(jnp.arange(2.0)), jnp.ones(2)).x, [0, 1], atol=1e-5)


def test_a_relu_in_a_scan_is_certified():
    assert fl.certify(relu_in_a_scan, jnp.ones(2)).is_minimum


def test_small_programs_compile_without_optimization():
    assert compiling._supported_options()["xla_backend_optimization_level"] == 0


def test_the_operands_of_a_scan_are_counted():
    def scanned(a, b, rows):
        return jax.lax.scan(lambda carry, row: ((carry[0] + a * row, carry[1] * b, carry[2] + 1), row), (a, b, a), rows)

    (eqn,) = (e for e in jax.make_jaxpr(scanned)(*jnp.ones(2), jnp.ones(4)).jaxpr.eqns if e.primitive.name == "scan")
    assert count_scan_operands(eqn) == (2, 3)
    assert count_scan_operands(eqn.replace(params={"length": 4, "jaxpr": eqn.params["jaxpr"]})) is None


def times(factor):
    """A linear primitive that no version of JAX has, with the same name for each factor."""
    primitive = jex.Primitive("zebra")
    primitive.def_impl(lambda x: factor * x)
    primitive.def_abstract_eval(lambda x: x)
    mlir.register_lowering(primitive, mlir.lower_fun(lambda x: factor * x, multiple_results=False))
    ad.deflinear2(primitive, lambda cotangent, _: [primitive.bind(cotangent)])
    batching.defvectorized(primitive)
    return lambda x: jnp.sum((primitive.bind(x) - 6) ** 2)


def test_an_unknown_primitive_shares_no_program_and_gets_no_verdict():
    assert program.trace_to_program(times(2.0), jnp.ones(2))[0] != program.trace_to_program(times(3.0), jnp.ones(2))[0]
    found = fl.minimize(times(2.0), jnp.ones(2))
    np.testing.assert_allclose(found.x, 3, rtol=1e-5)
    assert found.certificate.verdict is fl.Verdict.INCONCLUSIVE and "zebra" in found.certificate.reason


def test_a_scan_of_an_unknown_layout_gets_no_verdict(monkeypatch):
    monkeypatch.setattr(pieces, "count_scan_operands", lambda eqn: None)
    found = fl.certify(relu_in_a_scan, jnp.ones(3))
    assert found.verdict is fl.Verdict.INCONCLUSIVE and "max in scan" in found.reason


@pytest.mark.parametrize(
    ("place", "name"), [(program, "_prepend_inputs"), (program.JaxprKeyBuilder, "equation_parameters_key")]
)
def test_a_call_of_an_unknown_layout_shares_no_program(monkeypatch, place, name):
    monkeypatch.setattr(place, name, lambda *_: {}["a parameter that is gone"])
    x = jnp.ones(2)
    (first, consts), (second, _) = (program.trace_to_program(jitted_twice(jnp.array([a, 0.0])), x) for a in (4.0, 5.0))
    assert first != second
    assert first(consts, x) == 10


def test_a_jax_whose_private_names_have_changed_is_not_written_to(monkeypatch):
    private = types.ModuleType("core")
    monkeypatch.setattr(_private_jax, "importlib", types.SimpleNamespace(import_module=lambda name: private))
    with pytest.warns(UserWarning, match="needs jax._src.core.ClosedJaxpr.*upgrade asdex"):
        assert sparsity_library.import_asdex.__wrapped__() is None
    assert not hasattr(private, "ClosedJaxpr")


def test_an_asdex_with_another_private_interface_works_as_it_is(monkeypatch):
    def patch(dispatch):
        interpreter = types.SimpleNamespace(_prop_dispatch=dispatch)
        monkeypatch.setitem(sys.modules, "later.detection._interpret", interpreter)
        sparsity_library._report_equations(types.ModuleType("later"))
        return interpreter._prop_dispatch

    def renamed(eqn, state):
        return state

    assert patch(renamed) is renamed

    (eqn,) = jax.make_jaxpr(jax.lax.sin)(1.0).eqns
    dispatch = patch(lambda eqn, state_indices, state_consts, state_bounds: "result")
    observed = []
    with sparsity_library.watching_detection(observed.append):
        for state in (object(), {eqn.outvars[0]: [0b11]}, {eqn.outvars[0]: [{0, 1}]}):
            assert dispatch(eqn, state, {}, state_bounds={}) == "result"
    assert observed == [[{0, 1}]]
