"""Results name their algorithm, and give its references."""

import pickle
import tomllib
from importlib import resources

import jax.numpy as jnp
import pytest

import fallline as fl
from fallline.claims.registry import catalog
from fallline.core.results._references import find_algorithm, format_bibtex, format_names

TABLES = tomllib.loads(resources.files("fallline").joinpath("algorithms.toml").read_text(encoding="utf-8"))
IDS = {*catalog(), *TABLES["algorithms"]}


def test_a_solution_keeps_its_algorithm_in_files(tmp_path):
    solver = fl.descent.perturbed_gradient_descent(0.1)
    solution = fl.minimize(lambda x: jnp.sum(x**2), jnp.ones(2), solver, steps=2, key=0)
    fl.save(tmp_path / "solution", solution)

    for result in (solution, fl.load(tmp_path / "solution"), pickle.loads(pickle.dumps(solution))):
        assert "algorithm: Perturbed gradient descent" in str(result).splitlines()
        assert result.bibtex() == catalog()["perturbed-gradient-descent"].source.bibtex()


def test_an_unknown_solver_keeps_its_name_and_has_no_references():
    assert format_names(["MyRule", "lbfgs"]) == "MyRule, then L-BFGS"
    assert format_bibtex(["MyRule"]) == ""


@pytest.mark.parametrize(
    ("name", "start", "venue_field"),
    [
        ("diffgrad", "@article{", "journal"),
        ("co2", "@inproceedings{", "booktitle"),
        ("TrustRegion", "@book{", "publisher"),
    ],
)
def test_an_entry_has_the_type_of_its_publication(name, start, venue_field):
    text = format_bibtex([name, name])
    assert text.startswith(start) and text.count("@") == 1 and f"\n  {venue_field} " in text


def test_the_table_refers_to_known_ids_and_no_two_publications_share_a_key():
    assert set(TABLES["aliases"].values()) <= IDS
    assert all(set(table.get("builds_on", ())) <= IDS for table in TABLES["algorithms"].values())
    sources = {source for id_ in IDS for source in find_algorithm(id_).sources}
    assert len({source.key for source in sources}) == len(sources)
