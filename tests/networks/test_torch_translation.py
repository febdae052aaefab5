"""Bounds and proofs for PyTorch modules: what the translation to JAX follows, and what it must refuse."""

import contextlib

import numpy as np
import pytest

import fallline as fl
from tiny_torch_models import seeded, torch  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn


class Layer(nn.Module):
    """The identity as a linear layer, followed by a function."""

    def __init__(self, function):
        super().__init__()
        self.linear = nn.Linear(1, 1)
        nn.init.ones_(self.linear.weight)
        nn.init.zeros_(self.linear.bias)
        self.function = function

    def forward(self, x):
        return self.function(self.linear(x))


def add_to_a_view(h):
    total = torch.zeros(len(h), 2)
    total[:, :1].add_(10 * h)
    return total.sum(1, keepdim=True) + 0.1 * h


def add_to_the_base(h):
    total = torch.zeros(len(h), 2)
    view = total[:, :1]
    total += 10 * h
    return view + 0.1 * h


def sum_into_a_view(h):
    total = torch.zeros(len(h), 2)
    torch.sum(10 * h, 1, out=total[:, 0])
    return total[:, :1] + 0.1 * h


def scale_the_data(h):
    h.data.mul_(10)
    return h


def replace_the_data(h):
    h.data = 10 * h
    return h


def catch_the_refusal(h):
    with contextlib.suppress(Exception):
        if h.sum() > 1e6:
            return 10 * h
    return h


def read_shared_memory(h):
    memory = np.zeros((len(h), 1), np.float32)
    torch.from_numpy(memory).add_(10 * h)
    return torch.tensor(memory.copy()) + 0.1 * h


REFUSED = {
    "view": (add_to_a_view, "changed in place"),
    "base": (add_to_the_base, "changed in place"),
    "out": (sum_into_a_view, "`out`"),
    "data in place": (scale_the_data, "changed in place"),
    "new data": (replace_the_data, "'data'"),
    "numpy": (lambda h: 0.1 * h + torch.from_numpy(10 * h.detach().numpy()), "'numpy'"),
    "asarray": (lambda h: h + torch.tensor(np.asarray(h.detach())), "'__array__'"),
    "dlpack": (lambda h: h + torch.tensor(np.from_dlpack(h.detach())), "'__dlpack__'"),
    "item": (lambda h: h + h.sum().item(), "Python number"),
    "tolist": (lambda h: h + torch.tensor(h.tolist()), "'tolist'"),
    "list of entries": (lambda h: h + torch.tensor([h[0, 0]]), "'tensor'|Python number"),
    "parameter": (lambda h: h + nn.Parameter(h), "shares another's memory"),
    "apply": (lambda h: h.detach().apply_(lambda a: 10 * a), "'apply_'"),
    "branch": (lambda h: 10 * h if h.sum() > 1e6 else h, "'gt'"),
    "truth value": (lambda h: 10 * h if (h - 1e6).relu() else h, "condition"),
    "far branch by a list": (lambda h: 10 * h if h.tolist()[0][0] > 1e6 else h, "'tolist'"),
    "caught": (catch_the_refusal, "'gt'"),
    "softplus": (nn.Softplus(threshold=1), "jumps"),
    "shared memory": (read_shared_memory, "differs from its translation"),
    "offset": (lambda h: 1e4 + read_shared_memory(h), "differs from its translation"),
    "random": (lambda h: h * torch.rand(1), "differs from its translation"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_module_that_cannot_be_followed_gets_no_bound(name):
    function, cause = REFUSED[name]
    with pytest.raises(fl.InputError, match=cause):
        fl.networks.lipschitz_bound(Layer(function), (1,))


def add_a_shortcut(h):
    out = torch.relu_(3 * h)
    out += h
    return out.relu_()


def accumulate(h):
    total = torch.zeros(h.shape, dtype=h.dtype, device=h.device)
    for factor in (1, 3):
        total += factor * h
    return total


@pytest.mark.known_answer
@pytest.mark.parametrize(
    "function",
    [
        add_a_shortcut,
        accumulate,
        lambda h: (4 * h).view(h.size(0), -1).relu_().contiguous().float(),
        lambda h: h * h.new_tensor([2.0]) * torch.tensor(2).type_as(h).expand_as(h),
        lambda h: 4 * h.detach().data.T + 1e6,
    ],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_an_ordinary_module_keeps_its_bound(function, dtype):
    assert fl.networks.lipschitz_bound(Layer(function).to(dtype), (1,)) == pytest.approx(4)


@pytest.mark.parametrize("name", ["view", "numpy", "shared memory"])
def test_no_other_proof_rests_on_a_wrong_translation(name):
    function, cause = REFUSED[name]
    model = Layer(function)
    x = torch.linspace(1, 2, 4)[:, None]
    with pytest.raises(fl.InputError, match=cause):
        fl.networks.global_gap(nn.Sequential(model, nn.ReLU(), nn.Linear(1, 1)), x, x[:, 0], penalty=1.0)


def test_robustness_is_not_certified_by_a_wrong_translation():
    def flip_in_a_narrow_band(h):
        is_inside = np.abs(h.detach().numpy() - 1.05) < 1e-6
        return h - 10 * torch.from_numpy(is_inside)

    result = fl.networks.robust_accuracy(Layer(flip_in_a_narrow_band), torch.ones(2, 1), [1, 1], 0.1, steps=2)
    assert result.proved[0] == 0 and "'numpy'" in result.reason


@pytest.mark.parametrize("name", ["view", "shared memory"])
def test_the_kinks_of_a_loss_are_not_read_from_a_wrong_translation(name):
    function, cause = REFUSED[name]
    with pytest.raises(fl.InputError, match=cause):
        fl.landscape.relu_local_optimality(lambda model: model(torch.ones(1, 1)).abs().sum(), Layer(function))
