"""`load_pickle` opens what `pickle`, joblib and `torch.save` wrote with releases before 0.6.0."""

import pickle
from pathlib import Path

import joblib
import numpy as np
import pytest
from releases.nested_estimators import allowing_nested_estimators
from releases.stored_containers import ROWS

import fallline as fl

FILES = Path(__file__).parent / "files"
RELEASES = ("7a1f4e5", "fa6809c")

pytestmark = pytest.mark.slow


def check_objects(objects):
    assert objects["clusters"].predict(ROWS).tolist() in ([0, 0, 1, 1], [1, 1, 0, 0])
    np.testing.assert_allclose(objects["fit"].predict([0.0, 1.0]), [2, 2 / np.e], atol=0.01)
    np.testing.assert_allclose(objects["solution"].x, [3, 3], atol=1e-5)
    assert objects["solution"].certificate.is_minimum and "converged" in str(objects["solution"])
    assert (objects["box"].lower, objects["box"].upper) == (-1, 2)
    np.testing.assert_array_equal(objects["rows"], ROWS)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize(
    ("name", "library"),
    [
        ("objects.pickle", "pickle"),
        ("objects.joblib", "joblib"),
        ("objects.joblib.gz", "joblib"),
        ("objects.pt", "torch"),
    ],
)
def test_an_old_file_loads_whole_and_is_stored_in_todays_form(release, name, library):
    if library == "torch":
        pytest.importorskip("torch")
    with allowing_nested_estimators():
        objects = fl.compat.load_pickle(FILES / f"{release}_containers" / name, library)
    check_objects(objects)
    check_objects(pickle.loads(pickle.dumps(objects)))
    assert library != "torch" or objects["weights"].tolist() == [0, 1, 2]


def test_joblib_keeps_its_own_unpickler_after_an_error(tmp_path):
    unpickler = joblib.numpy_pickle.NumpyUnpickler
    with pytest.raises(FileNotFoundError):
        fl.compat.load_pickle(tmp_path / "missing", "joblib")
    assert joblib.numpy_pickle.NumpyUnpickler is unpickler


def test_an_unknown_library_is_refused():
    with pytest.raises(fl.InputError, match="^library"):
        fl.compat.load_pickle("objects.pickle", "dill")
