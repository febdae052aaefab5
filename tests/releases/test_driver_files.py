"""A driver continues the run of a release as that release would have, although its defaults have changed."""

import shutil
from pathlib import Path

import numpy as np
import pytest
from releases.stored_drivers import RECOVERIES, SINCE_7A1F4E5, SINCE_7E26F2F, SINCE_55A992F, STEPS, STORED_STEPS, point

FILES = Path(__file__).parent / "files"
RUNS = RECOVERIES | SINCE_7E26F2F | SINCE_7A1F4E5
STORED = [
    *(("1e5e96e", name) for name in RECOVERIES),
    *((release, name) for name in RECOVERIES | SINCE_7E26F2F for release in ("7e26f2f", "7c39463")),
    *(
        (release, name)
        for name in RUNS
        for release in ("7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3")
    ),
    *((release, name) for name in SINCE_55A992F for release in ("55a992f", "8809dd3", "03efb92", "398cef3")),
]


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), STORED)
def test_a_run_resumes_twice_and_ends_where_the_release_does(release, name, tmp_path, recwarn):
    stored = FILES / f"{release}_drivers"
    folder = shutil.copytree(stored / name, tmp_path / name)
    (RUNS | SINCE_55A992F)[name](steps=STORED_STEPS + 2, checkpoint=folder)
    if release in ("1e5e96e", "7e26f2f"):  # format 3 proves that it is the same run
        assert any("continuing from" in str(warning.message) for warning in recwarn)
    run = (RUNS | SINCE_55A992F)[name](steps=STEPS, checkpoint=folder)
    np.testing.assert_allclose(point(run), np.load(stored / f"{name}.npy"), rtol=1e-3, atol=1e-5)
