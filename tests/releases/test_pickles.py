"""The results, solvers, states and estimators that each release pickled load whole, and give the same numbers."""

import dataclasses
import importlib.util
import json
import pickle
import pkgutil
import subprocess
import sys
import zipfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from releases.nested_estimators import allowing_nested_estimators
from releases.renamed_members import read_path
from releases.stored_pickles import ESTIMATORS, ROWS, answer, assigned_attributes, checksum, is_ours, unpickle, walk
from scipy.spatial.distance import cdist
from sklearn.base import clone
from sklearn.cluster import KMeans
from sklearn.neighbors import NearestNeighbors

import fallline as fl
from conformance.cases import CASES
from conformance.results import check_result
from fallline._stored import places, renamed, states
from fallline._stored.pickles import Unpickler
from fallline.core.results._outcome import Outcome

pytestmark = pytest.mark.slow

RELEASES = (
    "1e5e96e",
    "7e26f2f",
    "7c39463",
    "7a1f4e5",
    "52d5664",
    "fa6809c",
    "0a47f28",
    "55a992f",
    "8809dd3",
    "03efb92",
    "398cef3",
)
SOURCE = Path(fl.__file__).parent
SOURCE_FILES = set(SOURCE.rglob("*.py"))
SINCE_0_6 = RELEASES[RELEASES.index("0a47f28") :]


def read(release, name):
    with zipfile.ZipFile(Path(__file__).parent / "files" / f"{release}_pickles.zip") as archive:
        return archive.read(name)


def load(release, name, unpickler_class=Unpickler):
    with allowing_nested_estimators():
        return unpickle(read(release, name), unpickler_class)


def missing_attributes(value):
    """The attributes that today's constructor would have set."""
    names = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
    return [name for name in {*names, *assigned_attributes(type(value).__init__)} if not hasattr(value, name)]


def find_faults(value, name, numbers):
    for _, part in walk(value):
        if is_ours(part) and (missing := missing_attributes(part)):
            yield f"{type(part).__module__}:{type(part).__name__} lacks {sorted(missing)}"
    for path, expected in numbers.items():
        number = checksum(answer(name, value) if path == "answer" else read_path(value, path))
        if number != pytest.approx(expected, rel=1e-4, abs=1e-5):
            yield f"{path} gives {number}, not {expected}"
    assert str(value)


@pytest.mark.parametrize(
    ("release", "unpickler_class"),
    [
        *(pytest.param(release, Unpickler, id=release) for release in RELEASES),
        *(pytest.param(release, pickle.Unpickler, id=f"{release}-plain") for release in SINCE_0_6),
    ],
)
def test_every_pickle_loads_whole(release, unpickler_class):
    faults = []
    for name, numbers in json.loads(read(release, "numbers.json")).items():
        try:
            faults += (f"{name}: {fault}" for fault in find_faults(load(release, name, unpickler_class), name, numbers))
        except Exception as error:
            faults.append(f"{name}: {error!r}")
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("release", RELEASES[1:])
def test_the_nested_estimators_of_scikit_learn_are_whole(release):
    names = ESTIMATORS.keys() & json.loads(read(release, "numbers.json"))
    parts = [part for name in names for _, part in walk(load(release, name))]
    nested = [part for part in parts if isinstance(part, KMeans | NearestNeighbors)]
    assert nested
    for estimator in nested:
        assert vars(estimator).keys() >= vars(clone(estimator).fit(ROWS)).keys()
        points = ROWS[:, : estimator.n_features_in_] + 0.1
        if isinstance(estimator, KMeans):
            distances = cdist(points, estimator.cluster_centers_)
            np.testing.assert_array_equal(estimator.predict(points), distances.argmin(axis=1))
            np.testing.assert_allclose(estimator.transform(points), distances, rtol=1e-5)
        else:
            nearest = np.sort(cdist(points, estimator._fit_X))[:, : estimator.n_neighbors]
            np.testing.assert_allclose(estimator.kneighbors(points)[0], nearest, rtol=1e-5)


LOAD_ALL = """
import json, pathlib, fallline
print(json.dumps({file.name: str(fallline.load(file)) for file in pathlib.Path().iterdir()}))
"""


def test_every_kind_of_result_is_saved_and_loads_in_a_new_process(tmp_path, child_environment, subtests):
    texts = {}
    for name in json.loads(read(RELEASES[-1], "numbers.json")):
        result = load(RELEASES[-1], name)
        # The archive lacks the programs of variational fits, which these need to be judged.
        if isinstance(result, Outcome) and not isinstance(result, fl.inference.VariationalFit):
            with subtests.test(name):
                check_result(result, tmp_path / name)
                texts[name] = str(result)
    environment = child_environment | {"PYTHONIOENCODING": "utf-8"}
    assert json.loads(subprocess.check_output([sys.executable, "-c", LOAD_ALL], cwd=tmp_path, env=environment)) == texts
    assert len(texts) > 70


def test_the_tables_name_classes_and_functions_of_today():
    tables = (renamed.STORED_FIELDS, renamed.PICKLED_ATTRIBUTES, states.ADDED_ATTRIBUTES, states.CONVERSIONS)
    for place in {*places.MOVED_NAMES.values(), *states.OLD_TUPLES}.union(*tables):
        found = pkgutil.resolve_name(f"fallline.{place}")
        assert place in places.MOVED_NAMES.values() or places.place_of(found) == place
    for old, new in places.MOVED_MODULES.items():
        assert importlib.util.find_spec(f"fallline.{new}"), new
        assert not {SOURCE / f"{old.replace('.', '/')}{end}" for end in (".py", "/__init__.py")} & SOURCE_FILES, old


def list_settings(solver):
    """The numbers that a solver holds, by the expressions that read them."""
    return {path: checksum(part) for path, part in walk(solver) if checksum(part) is not None}


@pytest.mark.filterwarnings("ignore::UserWarning")  # three steps are not meant to succeed
@pytest.mark.parametrize("name", CASES)
def test_a_pickled_solver_runs_as_a_new_one_with_its_settings(name):
    case = CASES[name]
    new = case.solver()
    if name == "sign-sgd-majority-vote":  # The pickles hold this setting, which was the default up to 0.10.0.
        object.__setattr__(new, "aggregator", fl.distributed.Majority("plus"))
    expected = case.run(new, "float32", steps=3)
    for release in RELEASES:
        if f"solver.{name}" not in json.loads(read(release, "numbers.json")):
            continue
        solver = load(release, f"solver.{name}")
        found = case.run(solver, "float32", steps=3)
        assert found.steps == expected.steps and found.status.ending is expected.status.ending, release
        if release in RELEASES[8:] and list_settings(solver).items() <= list_settings(new).items():
            assert found.algorithm == expected.algorithm, release
            for one, other in zip(jax.tree.leaves(found.x), jax.tree.leaves(expected.x), strict=True):
                np.testing.assert_allclose(one, other, rtol=1e-5, err_msg=release)


@pytest.mark.parametrize("release", RELEASES[8:])
@pytest.mark.parametrize("name", ["bo_rep", "bilevel_penalty"])
def test_a_pickled_bilevel_solver_without_arguments_converges(release, name):
    problem = fl.bilevel.Bilevel(lambda x, y: (y - 50) ** 2, lambda x, y: (y - x) ** 2)
    x, _ = fl.minimize(problem, (jnp.zeros(()), jnp.zeros(())), load(release, f"default.{name}")).x
    assert x == pytest.approx(50, abs=0.01)


@pytest.mark.parametrize("release", RELEASES)
def test_a_pickled_optimizer_runs(release):
    solution = fl.minimize(lambda x: jnp.sum(x**2), jnp.ones(1), load(release, "sgd"), steps=2)
    np.testing.assert_allclose(solution.x, [0.25])


@pytest.mark.parametrize("release", RELEASES[3:])
def test_a_pickled_fit_predicts(release):
    np.testing.assert_allclose(load(release, "fit").predict([0.0, 1.0]), [2, 2 / np.e], atol=0.02)


@pytest.mark.parametrize("release", RELEASES[4:])
def test_pickled_proofs_hold(release):
    assert load(release, "global_minimum").lower_bound == pytest.approx(3, abs=1e-3)
    fit = load(release, "fit_with_proof")
    assert fit.proof.is_complete
    np.testing.assert_allclose(fit.predict([0.0, 1.0]), [2, 2 / np.e], atol=0.02)
