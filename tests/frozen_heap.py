"""A fixture for the test files that walk through all live objects again and again."""

import gc

import pytest


@pytest.fixture(scope="module", autouse=True)
def frozen_heap():
    """Hide from the collector what earlier test files have left alive: late in a run, a pass through it takes seconds.

    Each training of a `Trainer` collects garbage, and `watch` and `diagnose` search all objects for schedulers. They do
    not find one that was made before the file's first test.
    """
    gc.collect()
    gc.freeze()
