"""The results that each release saved load whole, also after they are saved again."""

import json
import pickle
import re
import zipfile
from pathlib import Path

import numpy as np
import pytest
from releases.stored_pickles import checksum, walk
from releases.stored_runs import race_own_solver

import fallline as fl
from fallline._saving.schema import find_class, find_tag_of_place, select_fields
from fallline.core.checkpoints.array_file import read_arrays

pytestmark = pytest.mark.slow

FILES = Path(__file__).parent / "files"
RELEASES = ("55a992f", "8809dd3", "03efb92", "398cef3")


def list_objects(content):
    """Yield the place and the attributes of each object in the header of a file of 0.7.0."""
    if isinstance(content, dict) and content.keys() == {"object"}:
        place, _, attributes = content["object"]["list"]
        yield place, attributes["dict"]
    if isinstance(content, dict | list):
        for part in content.values() if isinstance(content, dict) else content:
            yield from list_objects(part)


def list_numbers(result):
    return {path: checksum(part) for path, part in walk(result)}


@pytest.mark.parametrize("release", RELEASES)
def test_every_saved_result_loads_whole(release, tmp_path, subtests):
    with zipfile.ZipFile(FILES / f"{release}_results.zip") as archive:
        archive.extractall(tmp_path)
    with zipfile.ZipFile(FILES / f"{release}_pickles.zip") as archive:
        released_numbers = json.loads(archive.read("numbers.json"))
    texts = sorted(tmp_path.glob("*.txt"))
    assert len(texts) > 80
    for text in texts:
        with subtests.test(text.stem):
            file = text.with_suffix("")
            for place, attributes in list_objects(read_arrays(file)[1]["fields"]):
                assert select_fields(find_class(find_tag_of_place(place) or place), attributes) == attributes

            result = fl.load(file)
            digits = re.compile(r"\d[\d.]*(?:e[-+]\d+)?")  # The wording and the details may change.
            first_line = text.read_text("utf-8").splitlines()[0]
            assert set(digits.findall(first_line)) <= set(digits.findall(str(result)))
            numbers = list_numbers(result)
            for path in numbers.keys() & released_numbers[file.name].keys():
                assert numbers[path] in (None, pytest.approx(released_numbers[file.name][path], rel=1e-4)), path

            fl.save(tmp_path / "again", result)
            assert ":" not in "".join(re.findall(r'"fallline\.[^"]*"', json.dumps(read_arrays(tmp_path / "again")[1])))
            again = fl.load(tmp_path / "again")
            assert str(again) == str(result) and list_numbers(again) == numbers


@pytest.mark.parametrize("load", [lambda path: pickle.loads(path.read_bytes()), fl.compat.load_pickle])
def test_loaded_fits_that_were_pickled_open(load):
    """Release 0.10.0 loaded a fit of a formula and one of an untraceable function, and pickled the two."""
    of_formula, without_function = load(FILES / "398cef3" / "loaded_fits.pickle")
    np.testing.assert_allclose(of_formula.predict([0.0, 1.0]), [2, 2 / np.e], atol=0.02)
    with pytest.raises(fl.InputError, match="without its function"):
        without_function.predict([0.0])


def test_a_race_with_the_users_solver_loads(tmp_path):
    race = race_own_solver()
    fl.save(tmp_path / "race", race)
    for file in (FILES / "55a992f" / "own_solver.race", tmp_path / "race"):
        (row,) = fl.load(file).table()
        assert row.calls.as_dict() == {"gradient": 5} and row.cost == 5
        np.testing.assert_allclose(row.value, race.table()[0].value, rtol=1e-5)
