"""`solve` on a user's file gives the answer of its function. Tables and series are tested with their problems."""

import numpy as np
import pytest

import fallline as fl

pytestmark = pytest.mark.slow


def solve(run, problem, *words, **arrays):
    np.savez("data.npz", **arrays)
    run("solve", problem, "--data", "data.npz", "--out", "out", *words)
    with np.load("out/point.npz") as file:
        return max(file.values(), key=np.size)


def test_phase_retrieval(run, x64):
    random = np.random.default_rng(0)
    A = random.normal(size=(160, 20))
    magnitudes = np.abs(A @ random.normal(size=20) + random.normal(0, 0.02, 160))
    found = solve(run, "phase-retrieval", A=A, magnitudes=magnitudes)
    np.testing.assert_allclose(np.abs(found), np.abs(fl.recovery.phase_retrieval(A, magnitudes**2).x), atol=1e-3)


def test_coded_diffraction(run, x64):
    random = np.random.default_rng(0)
    masks = random.choice([1, -1, 1j, -1j], (8, 8, 8))
    operator = fl.recovery.CodedDiffraction(masks)
    intensities = np.abs(operator.mv(random.random((8, 8)))) ** 2 * random.normal(1, 0.01, masks.shape)
    found = solve(run, "coded-diffraction", masks=masks, intensities=intensities)
    np.testing.assert_allclose(np.abs(found), np.abs(fl.recovery.phase_retrieval(operator, intensities).x), atol=1e-3)
