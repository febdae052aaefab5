"""A driver continues the run of a release, or starts at the stored point if its algorithm has changed since."""

import shutil
import warnings
from pathlib import Path

import jax
import numpy as np
import pytest
from releases.stored_drivers import (
    LOW_RANK,
    RECOVERIES,
    SINCE_7A1F4E5,
    SINCE_7E26F2F,
    SINCE_55A992F,
    STEPS,
    STORED_STEPS,
    draw,
    point,
)

import fallline as fl

FILES = Path(__file__).parent / "files"
RUNS = RECOVERIES | SINCE_7E26F2F | SINCE_7A1F4E5 | SINCE_55A992F
RELEASES = [
    *("1e5e96e", "7e26f2f", "7c39463", "7a1f4e5", "52d5664", "fa6809c"),
    *("0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"),
]
FIRST_RELEASE = {
    **dict.fromkeys(RECOVERIES, "1e5e96e"),
    **dict.fromkeys(SINCE_7E26F2F, "7e26f2f"),
    **dict.fromkeys(SINCE_7A1F4E5, "7a1f4e5"),
    **dict.fromkeys(SINCE_55A992F, "55a992f"),
}
LAST_RESTARTED_RELEASE = {
    **dict.fromkeys(["recover", "matrix_sensing", "uneven_sensing"], "7a1f4e5"),
    **dict.fromkeys(["phase_retrieval", "matrix_completion", "robust_pca", "subgm_robust_recovery"], "0a47f28"),
    **dict.fromkeys(["policy_gradient", "actor_critic"], "0a47f28"),
    "niw_meta": "7e26f2f",
}


def list_runs(last_releases):
    """List the stored runs of each driver up to its last release."""
    for name, last in last_releases.items():
        for release in RELEASES[RELEASES.index(FIRST_RELEASE[name]) : RELEASES.index(last) + 1]:
            yield release, name


REFUSED = [("7e26f2f", "policy_gradient"), ("7e26f2f", "actor_critic")]
RESTARTED = [run for run in list_runs(LAST_RESTARTED_RELEASE) if run not in REFUSED]
CONTINUED = [run for run in list_runs(dict.fromkeys(RUNS, RELEASES[-1])) if run not in RESTARTED + REFUSED]

# The known answers, and how to get them from a result's `x`.
ANSWERS = {
    "recover": (draw(3), lambda x: x),
    "phase_retrieval": (np.outer(draw(3), draw(3)), lambda x: np.outer(x, x)),
    "matrix_completion": (LOW_RANK, lambda x: x.left @ x.right.T),
    "matrix_sensing": (np.outer(draw(3), draw(2)), lambda x: x.left @ x.right.T),
    "uneven_sensing": (np.outer(draw(3), draw(2)), lambda x: x.left @ x.right.T),
    "subgm_robust_recovery": (np.outer(draw(3), draw(3)), lambda x: x @ x.T),
}


def copy_run(release, name, folder):
    return shutil.copytree(FILES / f"{release}_drivers" / name, folder / name)


def flatten(x):
    """A pair of factors counts by its product, and a model by its sorted weights."""
    leaves = jax.tree.leaves(x)
    return (
        (leaves[0] @ leaves[1].T).ravel()
        if len(leaves) == 2 and leaves[0].ndim == 2
        else np.sort(np.concatenate([np.ravel(leaf) for leaf in leaves]))
    )


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), CONTINUED)
def test_a_run_resumes_twice_and_ends_where_the_release_does(release, name, tmp_path, recwarn):
    folder = copy_run(release, name, tmp_path)
    RUNS[name](steps=STORED_STEPS + 2, checkpoint=folder)
    if release in ("1e5e96e", "7e26f2f"):  # format 3 proves that it is the same run
        assert any("continuing from" in str(warning.message) for warning in recwarn)
    run = RUNS[name](steps=STEPS, checkpoint=folder)
    assert not list(folder.glob("before-*"))
    np.testing.assert_allclose(point(run), np.load(FILES / f"{release}_drivers" / f"{name}.npy"), rtol=1e-3, atol=1e-5)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # The problems are tiny, and some runs are cut short.
@pytest.mark.parametrize(("release", "name"), RESTARTED)
def test_a_changed_algorithm_starts_at_the_stored_point(release, name, tmp_path):
    folder = copy_run(release, name, tmp_path)
    stored = fl.read_checkpoint(folder)

    with pytest.warns(UserWarning, match="has changed"):
        start = RUNS[name](steps=0, checkpoint=folder)
    np.testing.assert_allclose(flatten(start.x), flatten(stored.x), rtol=1e-3, atol=1e-4)
    (kept_folder,) = folder.glob("before-*")
    assert (
        fl.read_checkpoint(kept_folder).path.read_bytes()
        == (FILES / f"{release}_drivers" / stored.path.relative_to(tmp_path)).read_bytes()
    )

    RUNS[name](steps=STEPS, checkpoint=folder)
    options = {} if name in ANSWERS else {"steps": STEPS + 2}
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "checkpoint")
        run = RUNS[name](checkpoint=folder, **options)
    if name in ANSWERS:
        answer, read_answer = ANSWERS[name]
        np.testing.assert_allclose(read_answer(run.x), answer, atol=1e-2)


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), REFUSED)
def test_a_policy_without_units_is_refused_and_still_opens(release, name, tmp_path):
    folder = copy_run(release, name, tmp_path)
    with pytest.raises(fl.InputError, match="does not standardize"):
        RUNS[name](steps=STEPS, checkpoint=folder)
    assert fl.read_checkpoint(folder).steps == STORED_STEPS
