"""Units around grouped convolutions, whose groups must stay equally large."""

import pytest

from fallline import InputError, read_checkpoint
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.networks import compact, prune
from tiny_torch_models import seeded, torch, transformers  # noqa: F401

# Random weights have no slack.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:the pruned model may be ruined")]
nn = torch.nn


def count_parameters(model):
    return sum(weights.numel() for weights in model.parameters())


def resnext_block(width=128, groups=8):
    return nn.Sequential(
        *(nn.Conv2d(3, width, 1), nn.ReLU(), nn.Conv2d(width, width, 3, padding=1, groups=groups), nn.ReLU()),
        *(nn.Conv2d(width, 16, 1), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 4)),
    ).eval()


def test_units_are_removed_around_a_grouped_convolution():
    model = resnext_block()
    pruned = prune(model, 0.5, data=list(torch.randn(1024, 3, 8, 8).split(32)), pattern="units")
    assert count_parameters(pruned.model) < 0.65 * count_parameters(model)
    grouped = pruned.model[2]
    assert (grouped.in_channels, grouped.out_channels, grouped.groups) == (64, 64, 8)
    assert grouped.weight.shape == (64, 8, 3, 3)


@pytest.mark.known_answer
def test_the_duplicates_in_each_group_go_without_loss():
    """Each channel has a twin in its group, at a place that differs between the groups."""
    model = nn.Sequential(nn.Conv1d(6, 8, 1), nn.Tanh(), nn.Conv1d(8, 12, 3, groups=2), nn.Tanh(), nn.Conv1d(12, 2, 1))
    twins = {0: [0, 0, 2, 2, 4, 5, 5, 4], 2: [0, 1, 2, 0, 1, 2, 6, 6, 8, 8, 10, 10]}
    for index, originals in twins.items():
        for parameter in model[index].parameters():
            parameter.data = parameter.data[originals]
    x = torch.randn(512, 6, 20)
    pruned = prune(model, 0.5, data=x, pattern="units")
    assert pruned.model[2].weight.shape == (6, 2, 3)
    assert (pruned.model(x) - model(x)).std() < 0.02 * model(x).std((0, 2)).min()


@pytest.mark.parametrize(
    ("groups", "sparsity", "widths"),
    [
        ((2, 3), 0.5, [12, 12, 12]),
        ((4, 6), 0.3, [16, 12, 18]),
        ((8, 3), 0.99, [8, 24, 3]),  # Between these two, no channel can go alone.
        ((24, 4), 0.5, [12, 12, 12]),  # The first is depthwise.
    ],
)
def test_convolutions_with_different_groups_follow_each_other(groups, sparsity, widths):
    layers = [nn.Conv1d(3, 24, 1), *(nn.Conv1d(24, 24, 3, groups=count) for count in groups)]
    model = nn.Sequential(
        *(nn.Sequential(layer, nn.BatchNorm1d(24), nn.ReLU()) for layer in layers), nn.Conv1d(24, 2, 1)
    )
    small = prune(model, sparsity, data=torch.randn(128, 3, 12), pattern="units").model
    assert [stage[0].out_channels for stage in small[:3]] == widths
    assert [stage[0].in_channels for stage in small[1:3]] == widths[:2]


def test_a_depthwise_convolution_with_a_multiplier_loses_whole_groups():
    model = nn.Sequential(nn.Conv1d(3, 8, 1), nn.ReLU(), nn.Conv1d(8, 16, 3, groups=8), nn.ReLU(), nn.Conv1d(16, 2, 1))
    depthwise = prune(model, 0.5, data=torch.randn(128, 3, 12), pattern="units").model[2]
    assert (depthwise.in_channels, depthwise.out_channels, depthwise.groups) == (4, 8, 4)


def test_a_regnet_is_narrowed():
    config = transformers.RegNetConfig(embedding_size=8, hidden_sizes=[32], depths=[2], groups_width=8, layer_type="y")
    model = transformers.RegNetForImageClassification(config).eval()
    with pytest.warns(UserWarning, match="`from_pretrained` will not load it"):
        small = prune(model, 0.5, data=torch.randn(64, 3, 16, 16), pattern="units").model
    assert [tuple(part.weight.shape) for part in small.modules() if getattr(part, "groups", 1) > 1] == 2 * [
        (16, 4, 3, 3)
    ]


def test_compact_keeps_as_many_units_as_the_fullest_group_needs():
    model = nn.Sequential(nn.Conv1d(3, 8, 1), nn.Tanh(), nn.Conv1d(8, 6, 3, groups=2), nn.Tanh(), nn.Conv1d(6, 2, 1))
    with torch.no_grad():
        model[0].weight[[0, 5]] = 0  # constant channels
        model[2].weight[:3, 1:3] = model[2].weight[3:, 3] = 0  # The groups need 1 and 2 of their inputs.
        model[4].weight[:, [0, 4]] = 0
    x = torch.randn(4, 3, 9)
    small = compact(model, x)
    assert small[2].weight.shape == (4, 2, 3)
    torch.testing.assert_close(small(x), model(x))


@pytest.mark.filterwarnings("ignore:the target of")  # A busy machine may miss the speed.
def test_the_search_for_a_speed_narrows_a_grouped_convolution():
    pruned = prune(resnext_block(192, 12), speedup=1.5, data=torch.randn(128, 3, 8, 8).split(16), distill=False)
    grouped = pruned.model[2]
    assert grouped.groups == 12 and grouped.in_channels == grouped.out_channels < 192


@pytest.mark.parametrize("groups", [1, 8, 32], ids=["dense", "grouped", "depthwise"])
def test_only_a_stored_run_that_could_not_narrow_a_convolution_is_refused(groups, tmp_path, monkeypatch):
    model = resnext_block(32, groups)
    options = {"data": list(torch.randn(256, 3, 4, 4).split(32)), "pattern": "units", "checkpoint": tmp_path}
    with monkeypatch.context() as patch:
        patch.setitem(REVISIONS, "pruning of grouped convolutions", 1)
        stored = prune(model, 0.5, **options)
    if groups == 8:
        with pytest.raises(InputError, match="grouped convolutions"):
            prune(model, 0.5, **options)
        assert read_checkpoint(tmp_path).steps > 0
    else:
        assert torch.equal(prune(model, 0.5, **options).model[2].weight, stored.model[2].weight)
