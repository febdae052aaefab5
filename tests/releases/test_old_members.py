"""Programs that override, assign or call members and constants under their released names."""

import dataclasses
import importlib
import inspect
import types
from unittest import mock

import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from releases.test_interface import find, list_rows

import fallline as fl
from fallline._deprecated.members import OldMember
from fallline._deprecated.renamed_members import MEMBERS
from fallline.data import limits
from fallline.data.table import read_table
from fallline.federated.local import FedAvg

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use :DeprecationWarning")


def build(cls, **fields):
    return cls(**vars(fl.federated.fed_avg(0.1, local_steps=1)), **fields)


@pytest.fixture
def context():
    """What a client knows in a round. Its loss is 0, and its gradient is the point."""
    return mock.Mock(**{"client.gradient": lambda y, batch: (0.0, y)})


@pytest.mark.slow
def test_an_old_override_changes_the_training():
    with pytest.warns(DeprecationWarning, match="FedAvg.direction is deprecated; use FedAvg.local_direction") as caught:

        class Ascent(FedAvg):
            def direction(self, visit, y, batch, key):
                value, gradient = super().direction(visit=visit, y=y, batch=batch, key=key)
                return value, -gradient

    assert [warning.filename for warning in caught] == [__file__]
    clients = fl.federated.Clients(lambda x, rows: rows @ x, [np.ones((2, 1), np.float32)] * 2, 2)
    solution = fl.minimize(clients, jnp.zeros(1), build(Ascent), steps=2, key=0)
    np.testing.assert_allclose(solution.x, [0.2], rtol=1e-6)


def test_old_and_new_overrides_form_one_chain(context):
    class Doubled(FedAvg):
        def direction(self, v, point, batch, key):
            return 0.0, 2 * FedAvg.direction(self, v, point, batch, key)[1]

    class Shifted(Doubled):
        def local_direction(self, context, y, batch, key):
            return 0.0, 1 + super().local_direction(context=context, y=y, batch=batch, key=key)[1]

    class Tenfold:
        def direction(self, *args, **kwargs):
            return 0.0, 10 * super().direction(*args, **kwargs)[1]

    class Mixed(Tenfold, FedAvg):
        pass

    class Both(Tenfold, Doubled):
        pass

    directions = [build(cls).local_direction(context, 3.0, None, None)[1] for cls in (Doubled, Shifted, Mixed, Both)]
    assert directions == [6, 7, 30, 60]


@pytest.mark.filterwarnings("error")
def test_a_subclass_may_use_an_old_name_for_something_else():
    class Own(FedAvg):
        steps: int = dataclasses.field(kw_only=True)

        def report(self):
            return self.steps

    assert build(Own, steps=3).report() == 3
    assert Own.count_local_steps is FedAvg.count_local_steps
    assert Own.make_client_message is FedAvg.make_client_message
    assert "direction" not in dict(inspect.getmembers(build(FedAvg)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("train", "is_override"),
    [
        (lambda self, x0, clients: fl.federated.train(None, x0, clients, method=self), False),
        (lambda self, x0, key: 0, False),
        (lambda self, loss, x0, clients, rounds=5: 0, False),
        (lambda self, visit, key: 0, True),
        (lambda self, v, k, **options: 0, True),
        (lambda self, a, b, order=None, first=0: 0, True),
        (lambda self, a, b: FedAvg.train(self, a, b), True),
    ],
)
def test_a_subclass_may_have_its_own_method_of_an_old_name(train, is_override):
    subclass = type(FedAvg)("Experiment", (FedAvg,), {"__module__": __name__, "train": train})
    assert ("train_locally" in vars(subclass)) == is_override


def test_every_renamed_method_can_be_overridden():
    for place, renames in list_rows(MEMBERS):
        base = find(place)
        methods = {old: new for old, new in renames.items() if type(vars(base)[old]) is OldMember}
        overrides = {old: lambda *_, old=old: old for old in methods}
        subclass = type(base)("Subclass", (base,), {"__module__": __name__, **overrides})
        assert [getattr(subclass, methods[old])() for old in overrides] == list(overrides), place


def test_an_assignment_on_a_solvers_class_takes_effect(context):
    class Derived(FedAvg):
        pass

    def list_directions():
        return [
            build(cls).local_direction(context=context, y=3.0, batch=None, key=None)[1] for cls in (FedAvg, Derived)
        ]

    original = FedAvg.direction

    def doubled(self, visit, y, batch, key):
        return 0.0, 2 * original(self, visit, y, batch, key)[1]

    with mock.patch.object(FedAvg, "direction", doubled):
        assert list_directions() == [6, 6]
        with mock.patch.object(Derived, "direction", return_value=(0.0, 7)):
            assert list_directions() == [6, 7]
        assert list_directions() == [6, 6]
    assert list_directions() == [3, 3]

    with pytest.warns(DeprecationWarning, match="use FedAvg.local_direction"):
        Derived.direction = doubled
    assert list_directions() == [3, 6]
    assert build(cloudpickle.loads(cloudpickle.dumps(Derived))).local_direction(context, 3.0, 0, 0)[1] == 6
    Derived.direction = original
    assert list_directions() == [3, 3]


def test_an_assignment_on_an_ordinary_class_or_object_takes_effect(table_file):
    table = read_table(table_file)
    original = type(table).texts
    with mock.patch.object(type(table), "texts", lambda self, name: original(self, name)[::-1]):
        assert table.read_texts("name") == ["elm", "ash"]
    with mock.patch.object(table, "texts", wraps=table.texts) as spy:
        assert table.read_texts("name") == ["ash", "elm"]
    assert table.read_texts("name") == ["ash", "elm"]
    spy.assert_called_once_with("name")


def test_helpers_in_their_forms_of_the_third_release():
    jaxpr = jax.make_jaxpr(jnp.sin)(1.0).jaxpr
    make_program = find("core.tracing.program:Program")
    trees = jax.tree.structure((0,)), jax.tree.structure(0)
    assert make_program(jaxpr, *trees, jnp.sin, static=()) == make_program(jaxpr, *trees)

    episodes = types.SimpleNamespace(_play_batch=lambda *arrays: sum(arrays))
    assert find("policy.gymnasium_episodes:GymnasiumEpisodes.__call__")(episodes, 1, 2, 3, 4) == 10

    system = find("constrained.exact_augmented_lagrangian:System")(*range(5), independence=0.5, hardness=1, size=2)
    assert system.independence == 0.5
    assert find("federated.ferret:Ferret")(0.1, 1.0, 1, None, None, None, None, 8, False, True).dense
    assert find("certification.certify:Limits")(tolerance=0.25).tolerance_in(np.float32) == 0.25

    with pytest.raises(AttributeError, match=r"Update.seed was removed .* use Update.sketches"):
        _ = find("federated.ferret:Update")(None, 1.0).seed


def test_old_fields_in_subclasses():
    class UpToOne(fl.constrained.Box):
        def __init__(self, low):
            self.low = low
            self.high = 1.0

    class Slow(type(solver := fl.descent.target_surrogate(0.5))):
        eta: float = dataclasses.field(default=0.125, kw_only=True)

    np.testing.assert_array_equal(UpToOne(low=0.0)(jnp.array([-2.0, 2.0]), 1.0), [0, 1])
    fields = {name: value for name, value in vars(solver).items() if name != "step_size"}
    assert (Slow(**fields).step_size, Slow(**fields, eta=0.25).step_size) == (0.125, 0.25)


def test_old_fields_of_a_named_tuple():
    from fallline.distributed.serverless.replicas import Arrivals

    arrivals = Arrivals(there=1, back=2)._replace(back=3)
    assert (arrivals.reaches_server, arrivals.reaches_worker, arrivals.there) == (1, 3, 1)


@pytest.fixture
def table_file(tmp_path):
    (tmp_path / "table.csv").write_text("name,height\nash,1.5\nelm,2.5\n")
    return tmp_path / "table.csv"


def test_a_table_gives_its_columns_as_before(table_file):
    table = read_table(table_file)
    np.testing.assert_array_equal(table.numbers("height"), [1.5, 2.5])
    assert table.texts("name") == ["ash", "elm"]
    table.twice = {"name"}
    assert table.duplicate_names == {"name"}


def test_an_assignment_to_an_old_constant_takes_effect(table_file):
    limit = limits.MAX_TABLE_BYTES
    with mock.patch.object(limits, "TABLE_BYTES", 10), pytest.raises(fl.InputError, match="at most 10"):
        read_table(table_file)
    assert limits.TABLE_BYTES == limits.MAX_TABLE_BYTES == limit
    assert cloudpickle.loads(cloudpickle.dumps(limits)) is limits


def test_step_sizes_that_were_functions_of_their_own():
    module = importlib.import_module("fallline.descent.last_iterate")
    t = jnp.float32(4)
    step_sizes = [module.decreasing(t, 1.0, 2.0), module.linear(t, 1.0, 4, 2.0), module.two_phase(t, 4, 1.0, 2.0)]
    np.testing.assert_allclose(step_sizes, [1 / 2, 1 / 8, 1 / 4], rtol=1e-6)


def test_readers_that_the_library_no_longer_calls(table_file, tmp_path):
    from PIL import Image

    Image.new("RGB", (1, 1), "white").save(tmp_path / "white.png")
    np.testing.assert_allclose(find("data.files:read_colors")(tmp_path / "white.png"), np.ones((1, 1, 3)))
    np.testing.assert_allclose(find("data.images:read_luminance")(tmp_path / "white.png"), [[1]])
    np.testing.assert_array_equal(find("data.files:read_matrix")(table_file).values, [1.5, 2.5])

    options = find("data.options:TableOptions")()
    assert len(find("data.grid:read_grid")(table_file, file="table", options=options, argument="path").columns) == 2
    assert find("fitting.formula_parser:parse_tree")("a*x", ["x"], ["a"])[0] == "*"
