"""Subclasses that were written for an earlier release keep their own fields and steps."""

import copy
import dataclasses
import enum
import inspect
import pkgutil
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from conformance.cases import CASES
from fallline.bilevel.bilevel_penalty import DoubleLoop, PenaltyState
from fallline.bilevel.bo_rep import BoRep
from fallline.core.results._references import Citable, CitableEstimator

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")

CONVERGED = fl.Status(fl.Ending.CONVERGED, 1, -1)


@pytest.mark.parametrize("decorate", [dataclasses.dataclass, dataclasses.dataclass(frozen=True, slots=True)])
@pytest.mark.parametrize("name", ["algorithm", "bibtex", "raise_for_status"])
def test_a_result_may_have_a_field_whose_name_was_free(name, decorate):
    cls = decorate(type("Trial", (fl.Result,), {"__annotations__": {name: str, "status": fl.Status}}))
    trial = cls("mine", CONVERGED)
    assert getattr(trial, name) == "mine" and trial.success


@pytest.mark.parametrize(
    ("base", "name"), [(fl.Result, "algorithm"), (Citable, "algorithm"), (CitableEstimator, "algorithm_")]
)
def test_a_subclass_may_assign_to_a_name_that_was_free(base, name):
    instance = type("Own", (base,), {})()
    setattr(instance, name, "mine")
    assert getattr(instance, name) == "mine"


def list_exported_classes():
    """The classes that the packages of the last release exported, which are those of its API reference."""
    lines = (Path(__file__).with_name("interfaces") / "03efb92.txt").read_text("utf-8").splitlines()
    places = [line.split()[1].removesuffix(":") for line in lines if line.startswith("members ")]
    return [f"fallline.{place}".replace(".:", ":") for place in places if not {".", "_"} & set(place.split(":")[0])]


@pytest.mark.slow
def test_a_subclass_of_each_documented_class_may_take_the_names_that_were_free(subtests):
    for place in list_exported_classes():
        base = pkgutil.resolve_name(place)
        if issubclass(base, tuple | Exception | enum.Enum) or inspect.isabstract(base):
            continue
        with subtests.test(place):
            instance = object.__new__(type(base)("Own", (base,), {"__module__": __name__}))
            for name in ("algorithm", "algorithm_", "bibtex"):
                object.__setattr__(instance, name, "mine")
                assert getattr(instance, name) == "mine"


def as_subclass(part, **members):
    """Return a solver or a problem as an instance of a subclass, and likewise its parts, such as codecs and sets."""
    if not isinstance(part, eqx.Module) or not type(part).__module__.startswith("fallline.") or type(part) is fl.Calls:
        return part
    own = copy.copy(part)
    vars(own).update({name: as_subclass(value) for name, value in vars(part).items()})
    object.__setattr__(own, "__class__", type(type(part))("Own", (type(part),), {"__module__": __name__, **members}))
    return own


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Explicitly requested dtype")  # one case builds its solver from data in float64
@pytest.mark.parametrize("name", CASES)
def test_subclasses_of_a_solver_of_its_parts_and_of_its_problem_take_a_step(name):
    case = CASES[name]
    steps = []

    def step(self, problem, state, *, key):
        steps.append(None)
        return super(type(self), self).step(problem, state, key=key)

    problem, x = as_subclass(case.problem("float32", None)), case.start("float32")
    solver = as_subclass(case.solver(), step=step).tuned(problem, x)
    key = jax.random.key(0)
    jax.eval_shape(lambda: solver.step(problem, solver.init(problem, x, key=key), key=key).x)
    assert steps


class Capped(BoRep):
    cap: float = eqx.field(kw_only=True)

    def __init__(self, cap):
        vars(self).update(vars(fl.bilevel.bo_rep(refinement=2)), cap=cap)

    def step(self, problem, state, *, key):
        state = super().step(problem, state, key=key)
        return dataclasses.replace(state, x=(jnp.minimum(state.x[0], self.cap), state.x[1]))


class Resting(DoubleLoop):
    def step(self, problem, state, *, key):
        fields = {
            name: getattr(state, name) for name in ("x", "calls", "z", "curvatures", "hypergradient_norm", "done")
        }
        return PenaltyState(**fields, count=state.count + 1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # the runs are not meant to succeed
@pytest.mark.parametrize("batch_size", [16, None])
@pytest.mark.parametrize(
    "solver", [Capped(-2.0), Resting(**vars(fl.bilevel.bilevel_penalty()))], ids=["bo_rep", "penalty"]
)
def test_no_default_replaces_the_step_of_a_bilevel_subclass(solver, batch_size):
    def upper(x, y, batch):
        return jnp.mean((batch[0] @ y - batch[1]) ** 2)

    def lower(x, y, batch):
        return upper(x, y, batch) + jnp.exp(x) * jnp.sum(y**2)

    rows = np.random.default_rng(0).normal(size=(200, 70)).astype(np.float32)
    targets = rows[:, 0] + np.random.default_rng(1).normal(size=200).astype(np.float32)
    data = {"upper_data": (rows[:100], targets[:100]), "lower_data": (rows[100:], targets[100:])}
    problem = fl.bilevel.Bilevel(upper, lower, **data, batch_size=batch_size)
    found = fl.minimize(problem, (jnp.float32(-2), jnp.zeros(70)), solver, steps=20, key=0, stop=None)
    assert found.steps > 0 and found.x[0] <= -2 and "L-BFGS" not in found.algorithm


@pytest.mark.parametrize("is_set_first", [False, True])
def test_a_subclass_of_finite_sum_may_have_a_field_group(is_set_first):
    class Cohort(fl.FiniteSum):
        group: str = eqx.field(static=True, default="")

        def __init__(self, rows, group):
            if is_set_first:
                self.group = group
            super().__init__(lambda x, rows: (x - rows) ** 2, rows)
            if not is_set_first:
                self.group = group

    problem = Cohort(jnp.arange(5.0), "treated")
    assert problem.group == "treated" and float(fl.minimize(problem, 0.0).x) == pytest.approx(2)
