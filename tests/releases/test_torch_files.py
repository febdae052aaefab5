"""The `state_dict`s of a release's PyTorch optimizers, DDP hooks and CO2 load, and continue as in the release."""

import shutil
from pathlib import Path

import jax
import numpy as np
import pytest
from forked_ranks import run_ranks

import fallline as fl
from fallline.core.arrays import trees

torch = pytest.importorskip("torch")
stored_torch = pytest.importorskip("releases.stored_torch")
pytestmark = pytest.mark.slow

FILES = Path(__file__).parent / "files"
STARTS_ANEW = pytest.mark.filterwarnings("ignore:checkpoint. the algorithm")


def released_vectors(stored_key):
    """In the place of PyTorch's random vectors, those that the release's Fisher-type PSGD drew from its stored key."""
    key = jax.random.wrap_key_data(stored_key.numpy())

    def draw(parameters, seed):
        nonlocal key
        key, own, _, _ = jax.random.split(key, 4)
        vectors = trees.normal_like(own, [np.zeros(p.numel(), np.float32) for p in parameters])
        return [torch.tensor(np.array(v)).view(p.shape) for v, p in zip(vectors, parameters, strict=True)]

    return draw


@pytest.mark.parametrize(
    "release", ["7c39463", "7a1f4e5", "52d5664", "fa6809c", "0a47f28", "55a992f", "8809dd3", "03efb92", "398cef3"]
)
@pytest.mark.parametrize("name", stored_torch.OPTIMIZERS)
def test_an_optimizer_continues(release, name, monkeypatch):
    stored = torch.load(FILES / f"{release}_torch" / f"{name}.pt", weights_only=True)
    if (release, name) == ("7c39463", "psgd"):
        draw = released_vectors(stored["state"]["state"][0]["arrays"][1])
        monkeypatch.setattr("fallline.compat._optimizers.psgd_triangular.random_vectors", draw)
    module = stored_torch.network()
    module.load_state_dict(stored["module"])
    optimizer = stored_torch.OPTIMIZERS[name](module)
    optimizer.load_state_dict(stored["state"])
    later = stored_torch.train(module, optimizer, stored_torch.AFTER)
    torch.testing.assert_close(later, stored["later"], rtol=0, atol=1e-5)


def test_the_hooks_and_co2_continue_on_two_processes(tmp_path, child_environment):
    commands = [[stored_torch.__file__, "resume", FILES, tmp_path, rank] for rank in "01"]
    run_ranks(commands, child_environment, ["torch._dynamo", "releases.stored_torch"])


def test_an_earlier_run_on_an_embedding_starts_anew_with_fixed_padding(tmp_path):
    folder = shutil.copytree(FILES / "55a992f_torch" / "embedding", tmp_path / "run")
    with pytest.warns(UserWarning, match="has changed"):
        stored_torch.fit_embedding(folder, 1)
    solution = stored_torch.fit_embedding(folder, 20)
    np.testing.assert_allclose(solution.x.weight.detach()[:, 0], [0, 2, 3], atol=1e-2)


def test_a_run_that_has_untied_weights_starts_anew_with_tied_ones(tmp_path):
    folder = shutil.copytree(FILES / "55a992f_torch" / "tied", tmp_path / "run")
    with pytest.warns(UserWarning, match="has changed"):
        solution = stored_torch.fit_tied_weights(folder, steps=50)
    assert solution.success and solution.value == pytest.approx(stored_torch.fit_tied_weights(None, 50).value)
    torch.testing.assert_close(solution.x[0], solution.x[1])


@pytest.mark.parametrize("release", [pytest.param("8809dd3", marks=STARTS_ANEW), "03efb92", "398cef3"])
def test_runs_that_began_with_fixed_padding_and_tied_weights_keep_them(release, tmp_path):
    stored = shutil.copytree(FILES / f"{release}_torch", tmp_path / "runs")
    embedding = stored_torch.fit_embedding(stored / "embedding", steps=20)
    np.testing.assert_allclose(embedding.x.weight.detach()[:, 0], [0, 2, 3], atol=1e-2)

    tied = stored_torch.fit_tied_weights(stored / "tied", steps=50)
    assert tied.success
    torch.testing.assert_close(tied.x[0], tied.x[1])


def test_a_run_that_has_normalized_all_rows_at_once_starts_anew(tmp_path):
    folder = shutil.copytree(FILES / "55a992f_torch" / "normalized", tmp_path / "run")
    with pytest.warns(UserWarning, match="has changed"):
        assert stored_torch.fit_normalized_rows(folder, steps=100).success


@pytest.mark.parametrize("name", stored_torch.WRONG_IN_0_8_0)
def test_a_run_on_a_wrong_objective_opens_and_continues_on_the_right_one(name, tmp_path):
    folder = shutil.copytree(FILES / "8809dd3_torch" / name, tmp_path / "run")
    assert fl.read_checkpoint(folder).steps == 2
    fit = stored_torch.WRONG_IN_0_8_0[name]
    if name == "student_by_sgd":
        np.testing.assert_allclose(fit(folder, 60).x[0].weight.detach(), [[0.3, 0.6, 0.9]], atol=1e-3)
        return
    stored = fl.read_checkpoint(folder)
    contents = stored.path.read_bytes()
    with pytest.warns(UserWarning, match="starts at the stored point"):
        restarted = fit(folder, 0)
    path, parameter = next(restarted.x.named_parameters())
    np.testing.assert_array_equal(parameter.detach(), stored.x[path])

    solution = fit(folder, 60)
    assert solution.success and solution.value == pytest.approx(fit(tmp_path / "new", 60).value)
    assert (folder / "before-default-solver-4" / stored.path.name).read_bytes() == contents


@pytest.mark.parametrize("name", ["float64_rows", pytest.param("sparse_arguments", marks=STARTS_ANEW)])
def test_a_run_continues_although_its_data_are_read_in_another_way(name, tmp_path):
    folder = shutil.copytree(FILES / "8809dd3_torch" / name, tmp_path / "run")
    solution = stored_torch.OTHER_DATA_IN_0_8_0[name](checkpoint=folder, steps=100)
    assert solution.success and float(solution.x[0]) == pytest.approx(0.4, abs=1e-5)
