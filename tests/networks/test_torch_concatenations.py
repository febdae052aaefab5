"""Units that pass through concatenations and transposed convolutions, as in a U-Net. The models are tiny and random."""

import pytest

from fallline.networks import compact, prune
from fallline.networks._pruning.torch_network import TorchNetwork
from fallline.networks._pruning.unit_groups import find_unit_groups
from tiny_torch_models import seeded, simulated_clock, torch  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn


def block(inputs, outputs):
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU())


class UNet(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.encode = block(1, width)
        self.middle = block(width, 2 * width)
        self.up = nn.ConvTranspose2d(2 * width, width, 2, stride=2)
        self.decode = block(2 * width, width)
        self.head = nn.Conv2d(width, 1, 1)

    def forward(self, x):
        skip = self.encode(x)
        up = self.up(self.middle(nn.functional.max_pool2d(skip, 2)))
        return self.head(self.decode(torch.cat([up, skip], dim=1)))


def repeat_units(*modules):
    """Make the second half of the channels a copy of the first, so that half can go without any loss."""
    for module in modules:
        for name, array in module.named_parameters():
            is_transposed = isinstance(module, nn.ConvTranspose2d) and name == "weight"
            first, second = array.data.chunk(2, int(is_transposed))
            second.copy_(first)


@pytest.mark.parametrize(
    "layer",
    [
        nn.ConvTranspose1d(3, 4, 2, stride=2, bias=False),
        nn.ConvTranspose2d(3, 4, (3, 2), (2, 3), (1, 2), (1, 0), dilation=(2, 1), bias=False),
    ],
)
def test_the_patches_times_the_matrix_are_the_transposed_convolution(layer):
    x = torch.randn(2, 3, *[5] * len(layer.kernel_size))
    network = TorchNetwork(layer, [x])
    (found,) = network.graph.nodes_by_layer
    product = next(network.read_layer_inputs(None, 0, found, 0)) @ found.weight_matrices(torch, layer.weight.data).mT
    torch.testing.assert_close(product.flatten(), layer(x).flip(tuple(range(2, x.ndim))).movedim(1, -1).flatten())


def test_a_unet_loses_its_repeated_channels_and_keeps_its_outputs():
    model = UNet(8).eval()
    repeat_units(model.encode, model.middle, model.up, model.decode)
    pruned = prune(model, 0.5, pattern="units", data=list(torch.randn(6, 16, 1, 16, 16))).model
    UNet(4).load_state_dict(pruned.state_dict())
    assert str(pruned) == str(UNet(4))
    x = torch.randn(8, 1, 16, 16)
    assert (pruned(x) - model(x)).std() < 0.1 * model(x).std()


def test_a_channel_that_only_the_encoder_reads_is_kept():
    model = UNet(8).eval()
    model.middle[0].weight.data[:, 2:] = 0
    model.decode[0].weight.data[:, 8:14] = 0
    pruned = prune(model, 0.5, pattern="units", data=list(torch.randn(4, 8, 1, 8, 8)), where=lambda p: "encode" in p)
    torch.testing.assert_close(pruned.model.encode[0].weight, model.encode[0].weight[[0, 1, 6, 7]])


def test_compact_removes_idle_channels_on_both_sides_of_a_concatenation():
    model = UNet(4).eval()
    model.decode[0].weight.data[:, [0, 5, 6]] = 0
    model.middle[0].weight.data[:, 1] = 0
    x = torch.randn(2, 1, 8, 8)
    smaller = compact(model, x)
    assert (smaller.up.out_channels, smaller.encode[0].out_channels, smaller.decode[0].in_channels) == (3, 3, 6)
    torch.testing.assert_close(smaller(x), model(x))


@pytest.mark.usefixtures("simulated_clock")
@pytest.mark.filterwarnings("ignore:the pruned model may be ruined")  # random weights have no slack
def test_a_unet_reaches_its_speed():
    pruned = prune(UNet(16).eval(), speedup=3, data=list(torch.randn(4, 8, 1, 8, 8)), distill=2)
    assert pruned.speedup >= 3 and pruned.model.decode[0].in_channels == 16


class Joined(nn.Module):
    def __init__(self, join, **layers):
        super().__init__()
        self.join = join
        self.layers = nn.ModuleDict({"a": nn.Conv1d(2, 4, 1), "b": nn.Conv1d(2, 4, 1), **layers})

    def forward(self, x):
        return self.join(x, **self.layers)


JOINS = {
    "nested, as in a DenseNet": (
        lambda x, a, b, c, d: d(torch.cat([y := torch.cat([x, a(x).relu(), b(x)], 1), c(y)], 1)),
        {"c": nn.Sequential(nn.BatchNorm1d(10), nn.Conv1d(10, 3, 1)), "d": nn.Conv1d(13, 1, 1)},
        [3, 4, 4],
    ),
    "twice the same": (lambda x, a, b, c: c(torch.cat([y := a(x), y.relu()], -2)), {"c": nn.Conv1d(8, 1, 1)}, [4]),
    "then depthwise and flat": (
        lambda x, a, b, c, d: d(c(torch.concat((a(x), b(x)), axis=1)).flatten(1)),
        {"c": nn.Conv1d(8, 8, 1, groups=8), "d": nn.Linear(32, 1)},
        [4, 4],
    ),
    "flat": (lambda x, a, b, c: c(torch.cat([x[:, 0], a(x).flatten(1)], 1)), {"c": nn.Linear(20, 1)}, [4]),
    "along time": (lambda x, a, b, c: c(torch.cat([a(x), b(x)], 2).relu()), {"c": nn.Conv1d(4, 1, 1)}, [4]),
    "shuffled": (lambda x, a, b, c: c(torch.cat([a(x), b(x)], 1).roll(1, 1)), {"c": nn.Conv1d(8, 1, 1)}, []),
}


@pytest.mark.parametrize("name", JOINS)
def test_units_are_followed_through_concatenations(name):
    join, layers, sizes = JOINS[name]
    groups = find_unit_groups(TorchNetwork(Joined(join, **layers), [torch.randn(5, 2, 4)]))
    assert sorted(group.num_units for group in groups) == sizes


@pytest.mark.filterwarnings("ignore:the pruned model may be ruined")  # random weights have no slack
def test_the_kernel_of_a_tied_autoencoder_is_fitted_once():
    def reconstruct(x, a):
        return nn.functional.conv_transpose1d(a(x).relu(), a.weight, padding=1)

    model = Joined(reconstruct, a=nn.Conv1d(2, 8, 3, padding=1))
    del model.layers["b"]
    pruned = prune(model, 0.8, data=list(torch.randn(4, 32, 2, 8))).model
    x = torch.randn(64, 2, 8)
    assert (pruned(x) - model(x)).norm() < model(x).norm()
