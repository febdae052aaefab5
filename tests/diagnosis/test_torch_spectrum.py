"""`spectrum` and `loss_surface` on PyTorch modules, against dense Hessians in float64."""

import copy
import itertools

import numpy as np
import pytest

import fallline as fl
from fallline.diagnosis import loss_surface, spectrum
from tiny_torch_models import seeded, torch, train  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn
F = torch.nn.functional


def losses(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="none")


def mean_loss(model, batch):
    return losses(model, batch).mean()


def convolutional():
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Dropout(0.3), nn.Linear(16, 3)
    return nn.Sequential(*layers), torch.randn(70, 1, 4, 4)


def attention_with_tied_and_frozen_weights():
    layer = nn.TransformerEncoderLayer(4, 2, 4, activation="gelu", batch_first=True)
    model = nn.Sequential(nn.Embedding(3, 4), layer, nn.Flatten(), nn.Linear(12, 4), nn.Linear(4, 3))
    model[4].weight = model[0].weight
    layer.linear1.requires_grad_(False)
    return model, torch.randint(0, 3, (70, 3))


def trained(make):
    model, x = make()
    data = x, torch.randint(0, 3, (len(x),))
    return model, data, train(model, [data] * 20, torch.optim.Adam(model.parameters(), 0.02), mean_loss)


def flatten(tensors):
    return torch.cat([tensor.detach().ravel() for tensor in tensors]).double()


def dense_hessian(model, data):
    wide = copy.deepcopy(model).double()
    weights = [p for p in wide.parameters() if p.requires_grad]
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        value = mean_loss(wide, [a.double() if a.is_floating_point() else a for a in data])
    gradient = torch.cat([g.ravel() for g in torch.autograd.grad(value, weights, create_graph=True)])
    options = {"retain_graph": True, "materialize_grads": True}
    return torch.stack([flatten(torch.autograd.grad(entry, weights, **options)) for entry in gradient])


def assert_covers(found, matrix):
    true = np.linalg.eigvalsh(matrix)
    assert found.converged
    assert all(abs(found.largest - true[::-1][: len(found.largest)]) <= found.largest_errors)
    assert all(abs(found.smallest - true[: len(found.smallest)]) <= found.smallest_errors)
    assert abs(found.trace.value - true.sum()) < 3 * found.trace.error


@pytest.mark.extended
@pytest.mark.parametrize("make", [convolutional, attention_with_tied_and_frozen_weights])
def test_the_errors_cover_the_dense_hessian_of_a_shuffling_loader_with_a_short_last_batch(make):
    model, data, _ = trained(make)
    hessian = dense_hessian(model.eval(), data)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*data), 20, shuffle=True)
    for key, max_bytes in itertools.product(range(2), (2**31, 1)):
        found = spectrum(losses, model, loader, count=(3, 1), key=key, max_bytes=max_bytes)
        assert_covers(found, hessian)
        top = flatten(found.largest_vectors[0].values())
        assert (hessian @ top - found.largest[0] * top).norm() <= found.largest_errors[0]

    before = mean_loss(model, data).item()
    for name, change in found.smallest_vectors[0].items():
        model.get_parameter(name).data += found.step * change
    assert 0 < found.decrease == pytest.approx(before - mean_loss(model, data).item(), abs=1e-5)


def test_adam_preconditions_the_dense_hessian():
    model, data, optimizer = trained(convolutional)
    squares = flatten(optimizer.state[p]["exp_avg_sq"] for p in model.parameters()) / (1 - 0.999**20)
    roots = (0.02 * 0.1 / (1 - 0.9**20) / (squares.sqrt() + 1e-8) * (squares > 0)).sqrt()
    model.eval()
    assert_covers(spectrum(mean_loss, model, [data], optimizer), roots[:, None] * dense_hessian(model, data) * roots)


@pytest.mark.parametrize("size", [35, 70])
def test_training_mode_has_one_set_of_masks_and_changes_nothing(size):
    model, data, _ = trained(convolutional)
    batches = list(zip(*(a.split(size) for a in data), strict=True))
    other = convolutional()[0]

    def state():
        return [*model.state_dict().values(), *(p.grad for p in model.parameters()), torch.get_rng_state()]

    before = copy.deepcopy(state())

    found = spectrum(losses, model, batches, tolerance=1e-4)
    assert found.largest_errors[0] < 2e-4 * found.largest[0]  # other masks in each product would leave a residual
    surface = loss_surface(losses, model, batches, found.smallest_vectors, grid=[0, found.step])
    assert surface.losses.tolist() == pytest.approx([found.loss, found.loss - found.decrease])
    assert loss_surface(losses, model, batches, to=other).losses[0] == found.loss
    assert model.training and all(map(torch.equal, before, state()))


@pytest.mark.parametrize("make", [convolutional, attention_with_tied_and_frozen_weights])
def test_the_line_carries_statistics_and_frozen_weights_to_the_other_model(make):
    model, data, _ = trained(make)
    other = trained(make)[0].eval()
    middle = copy.deepcopy(model.eval())
    middle.load_state_dict({name: (a + other.state_dict()[name]) / 2 for name, a in model.state_dict().items()})
    true = [mean_loss(each, data).item() for each in (model, middle, other)]
    for to in (other, other.state_dict()):
        found = loss_surface(losses, model, [data], to=to, grid=[0, 0.5, 1])
        assert found.losses == pytest.approx(true, rel=1e-5)
        assert found.barrier == pytest.approx(max(0, true[1] - (true[0] + true[2]) / 2), abs=1e-5)
    with pytest.raises(fl.InputError, match=r"to: got a model that differs in \d.bias"):
        loss_surface(losses, model, [data], to=nn.Sequential(*other, nn.Linear(3, 3)))


def test_random_directions_have_the_norm_of_each_filter():
    model, data, _ = trained(convolutional)
    seen = []

    def recording(model, batch):
        seen.append(copy.deepcopy(dict(model.named_parameters())))
        return losses(model, batch)

    loss_surface(recording, model, [data], 1, grid=[0, 1])
    for name, weight in model.named_parameters():
        distances, norms = (a.reshape(len(a), -1).norm(dim=1) for a in (seen[-1][name] - weight, weight))
        torch.testing.assert_close(distances, norms * (weight.ndim > 1))


def test_vectors_stay_on_the_device_and_are_saved_as_tensors(monkeypatch, tmp_path):
    model, data, optimizer = trained(convolutional)
    size = len(flatten(model.parameters()))
    original = torch.Tensor.numpy
    with monkeypatch.context() as patch:
        patch.setattr(torch.Tensor, "__array__", None)  # NumPy cannot read a tensor on a GPU
        patch.setattr(torch.Tensor, "numpy", lambda a, **options: None if a.numel() == size else original(a, **options))
        found = spectrum(losses, model, [data], optimizer)
        assert loss_surface(losses, model, [data], grid=[0, 1]).losses[0, 0] == found.loss
    fl.save(tmp_path / "spectrum", found)
    torch.testing.assert_close(fl.load(tmp_path / "spectrum").largest_vectors, found.largest_vectors, atol=0, rtol=0)


def test_diagnose_takes_one_loss_for_each_row_and_still_finds_a_fault():
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3), nn.Softmax(1))
    batches = [(x, x[:, :3].argmax(1)) for x in torch.randn(8, 32, 4)]
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    by_rows, by_mean = (fl.diagnose(loss, model, batches, optimizer, steps=5) for loss in (losses, mean_loss))
    assert by_rows.verdict == by_mean.verdict == "activation before the loss" and by_rows.remedies == by_mean.remedies


def test_a_detached_loss_is_refused_and_a_linear_one_has_no_curvature():
    model = nn.Linear(3, 1)
    batches = [torch.ones(2, 3)]
    with pytest.raises(fl.InputError, match="does not detach"):
        spectrum(lambda model, rows: model(rows).square().detach(), model, batches)
    assert spectrum(lambda model, rows: model(rows), model, batches).largest == 0
