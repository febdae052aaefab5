"""The tools for networks on PyTorch modules, against PyTorch's own results and the same networks in JAX."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
import fallline.compat.torch as ft
from fallline.landscape.attention_inputs import read_score_matrix
from fallline.parts.dense import as_network
from tiny_torch_models import bert, gpt2, loss, resnet, seeded, sentences, torch, train, transformers  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn
F = torch.nn.functional


def perceptron(activation=nn.ReLU):
    return nn.Sequential(nn.Linear(4, 8), activation(), nn.Linear(8, 3))


def layers_of(module):
    return [(part.weight.detach().numpy(), part.bias.detach().numpy()) for part in module[::2]]


# ---- pruning -----------------------------------------------------------------------------------------


def test_prune_takes_a_module_and_training_keeps_it_pruned():
    model = bert()
    batch = sentences(1)
    pruned = fl.networks.prune(model, 0.5, x=batch, paper=True)
    assert pruned.sparsity == pytest.approx(0.5, abs=0.01) and model.classifier.weight.all()
    products = {layer.name.removeprefix("bert."): layer.all_products for layer in pruned.layers}
    assert products["encoder.layer.0.output.dense.weight"] == 8 * 512 and products["classifier.weight"] == 32
    assert products["embeddings.word_embeddings.weight"] == 0
    ft.keep_pruned(optimizer := torch.optim.AdamW(pruned.model.parameters()), pruned)
    train(pruned.model, [sentences()], optimizer)
    for name, p in pruned.model.named_parameters():
        assert not p.detach().numpy()[~np.asarray(pruned.mask[name])].any()
    with pytest.raises(fl.InputError, match="optimizer of the pruned module"):
        ft.keep_pruned(torch.optim.AdamW(model.parameters()), pruned)
    with pytest.raises(fl.InputError, match=r"the layer 0 \(LSTM\)"):
        fl.networks.prune(nn.Sequential(nn.LSTM(2, 2)), 0.5, x=torch.ones(3, 1, 2))


def test_a_model_that_pruning_has_ruined_is_no_success():
    """At this sparsity, the outputs hardly depend on the inputs any more, although no layer is empty."""
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 10))
    pruned = fl.networks.prune(model, 0.95, minimum=10)
    x = torch.randn(100, 64)
    assert pruned.model(x).std(0).mean() < 0.1 * model(x).std(0).mean()
    assert not pruned.collapsed and not pruned.success and "nothing was measured" in str(pruned)


def test_tied_tables_and_tables_of_positions_are_spared():
    model = nn.ModuleDict({"head": nn.Linear(4, 9), "words": nn.Embedding(9, 4), "hidden": nn.Linear(4, 4)})
    model["head"].weight = model["words"].weight
    model.pos_embed = nn.Parameter(torch.randn(1, 5, 4))
    pruned = fl.networks.prune(model, 0.5)
    assert [layer[:2] for layer in pruned.layers] == [("hidden.weight", 8)] and pruned.model["words"].weight.all()
    assert len(fl.networks.prune(model, 0.5, paper=True).layers) == 3
    assert not [layer for layer in fl.networks.prune(gpt2(), 0.5).layers if ".h." not in layer.name]


def test_snip_keeps_the_largest_products_of_weight_and_gradient():
    model = perceptron(nn.Tanh).double()
    x = torch.randn(9, 4).double()
    pruned = fl.networks.prune(model, 0.5, method="snip", loss=lambda model: model(x).square().mean())
    model(x).square().mean().backward()
    scores = [(part.weight * part.weight.grad).abs() for part in model[::2]]
    kept = scores[0] > torch.cat([a.ravel() for a in scores]).median()
    assert torch.equal(pruned.model[0].weight, model[0].weight * kept)


def test_m_fac_prunes_a_module_as_it_does_the_same_weights_in_jax():
    model = nn.Linear(6, 2)
    x = torch.randn(10, 6)
    found = fl.descent.m_fac_prune(
        model, lambda m, j: (m(row).square().sum() for row in x), 0.5, recomputations=2, lam=0.1
    )
    slope = jax.vmap(jax.grad(lambda p, row: jnp.sum((p["weight"] @ row + p["bias"]) ** 2)), (None, 0))
    start = {name: p.detach().numpy() for name, p in model.named_parameters()}
    expected = fl.descent.m_fac_prune(start, lambda p, j: slope(p, x.numpy()), 0.5, recomputations=2, lam=0.1)
    np.testing.assert_allclose(found.params.weight.detach(), expected.params["weight"], atol=1e-5)
    assert model.weight.all()
    with pytest.raises(fl.InputError, match="gradients: got a function that returns"):
        fl.descent.m_fac_prune(model, lambda m, j: m(x).sum(), 0.5)


# ---- norms and bounds --------------------------------------------------------------------------------


def test_a_pytorch_kernel_is_read_in_its_own_layout():
    layer = nn.Conv2d(3, 4, 3, padding=1, padding_mode="circular", bias=False)
    norm = torch.linalg.matrix_norm(layer(torch.eye(75).view(75, 3, 5, 5)).flatten(1), 2).item()
    for given in (layer, layer.weight):
        assert fl.networks.conv_singular_values(given, (5, 5))[0] == pytest.approx(norm, rel=1e-5)
    clipped = fl.networks.clip_conv_norm(layer.weight, (5, 5), norm / 2, enforce=True)
    assert clipped.shape == layer.weight.shape and fl.networks.conv_singular_values(clipped, (5, 5))[0] < 0.501 * norm
    strided = nn.Conv2d(3, 4, 3, 2)
    strided.weight.data = fl.networks.clip_conv_norm(strided, (6, 6), 0.1, enforce=True)
    assert fl.networks.conv_singular_values(strided, (6, 6))[0] == pytest.approx(0.1, rel=1e-3)
    with pytest.raises(fl.InputError, match=r"multiples of the stride \(2, 2\), such as \(6, 6\)"):
        fl.networks.conv_singular_values(nn.Conv2d(3, 4, 3, 2), (5, 5))


@pytest.mark.parametrize(
    ("outputs", "size", "padding", "options"),
    [
        (4, 3, 1, {"stride": 2}),
        (4, 3, 1, {"groups": 4}),
        (6, 1, 0, {"stride": 2}),
        (20, 3, (5, 2), {"stride": (2, 1), "dilation": (5, 2), "groups": 2}),
    ],
)
def test_singular_values_with_stride_dilation_and_groups_are_those_of_the_dense_matrix(outputs, size, padding, options):
    layer = nn.Conv2d(4, outputs, size, padding=padding, padding_mode="circular", bias=False, **options)
    expected = torch.linalg.svdvals(layer(torch.eye(4 * 8 * 6).view(-1, 4, 8, 6)).flatten(1).detach())
    np.testing.assert_allclose(fl.networks.conv_singular_values(layer, (8, 6)), expected, atol=1e-5)
    kernel = layer.weight.detach().permute(2, 3, 1, 0).numpy()
    np.testing.assert_allclose(fl.networks.conv_singular_values(kernel, (8, 6), **options), expected, atol=1e-5)


def test_the_translation_computes_what_the_module_does():
    pooled = nn.Sequential(
        *(nn.Conv2d(3, 4, 3, groups=1, dilation=2), nn.ReLU6(inplace=True), nn.AvgPool2d(3, 2, 1, True, False)),
        *(nn.MaxPool2d(2, ceil_mode=True), nn.Flatten(2), nn.Linear(16, 2), nn.Softplus(2), nn.Dropout()),
    )
    for model in (resnet(), pooled):
        model(torch.randn(4, 3, 16, 16))  # batch statistics
        x = torch.randn(3, 16, 16)
        found = jax.jit(as_network(model))(x.numpy())
        assert model.training
        expected = model.eval()(x[None])
        np.testing.assert_allclose(found, getattr(expected, "logits", expected)[0].detach(), atol=1e-5)


@pytest.mark.parametrize(
    ("activation", "slope"),
    [
        (nn.GELU, 1.1289),
        (nn.SiLU, 1.0998),
        (lambda: nn.LeakyReLU(3.0), 3),
        (lambda: nn.Softplus(4), 1),
        (lambda: nn.ELU(2.0), 2),
        (lambda: transformers.activations.NewGELUActivation(), 1.129),
    ],
)
def test_the_lipschitz_bound_is_the_product_of_norms_and_slopes(activation, slope):
    model = perceptron(activation)
    norms = np.prod([np.linalg.norm(weight, 2) for weight, _ in layers_of(model)])
    assert fl.networks.lipschitz_bound(model, (4,)) == pytest.approx(norms * slope, rel=1e-4)


def test_a_layer_without_a_bound_is_named():
    with pytest.raises(fl.InputError, match=r"^model: got the layer 1 \(LayerNorm\)"):
        fl.networks.lipschitz_bound(perceptron(lambda: nn.LayerNorm(8)), (4,))

    with pytest.raises(fl.InputError, match=r"the layer 1 \(GroupNorm\)"):
        fl.networks.lipschitz_bound(nn.Sequential(nn.Conv2d(3, 2, 3), nn.GroupNorm(1, 2)), (6, 6))

    class Aliasing(nn.Linear):
        def forward(self, x):
            y = super().forward(x)
            y[:, :1] *= 100
            return y

    with pytest.raises(fl.InputError, match="changed in place"):
        fl.networks.lipschitz_bound(Aliasing(4, 4), (4,))


# ---- attacks -----------------------------------------------------------------------------------------


def test_robust_accuracy_is_that_of_the_same_network_in_jax():
    model = perceptron()
    x = torch.randn(40, 4)
    y = model(x).argmax(1)
    found = fl.networks.robust_accuracy(model, x, y, [0.1, 0.4], steps=5, restarts=0)
    expected = fl.networks.robust_accuracy(layers_of(model), x.numpy(), y.numpy(), [0.1, 0.4], steps=5, restarts=0)
    assert str(found) == str(expected) and 0 < found.proved[1] <= found.attacked[1] < 1
    model.append(nn.LayerNorm(3))  # which keeps the order of the scores
    other = fl.networks.robust_accuracy(model, x, y, [0.1, 0.4], steps=5, restarts=0)
    assert other.attacked[1] < other.clean == 1 and "3 (LayerNorm)" in other.reason


@pytest.mark.parametrize(("scale", "head"), [(1, nn.Sigmoid), (300, nn.Sigmoid), (1, nn.Identity), (1, nn.Hardsigmoid)])
def test_a_classifier_with_one_output_can_be_attacked(scale, head):
    """A linear classifier is robust where its margin exceeds the radius times its L1 norm."""
    model = nn.Sequential(nn.Linear(5, 1), head())
    model[0].weight.data *= scale
    x = torch.randn(200, 5)
    logits = model[0](x)
    expected = (logits.abs() > 0.3 * model[0].weight.abs().sum()).double().mean().item()
    result = fl.networks.robust_accuracy(model, x, (logits > 0).float(), [0.3], steps=5, restarts=0)
    assert result.clean == 1 and result.attacked[0] == expected
    assert result.proved[0] == (0 if head is nn.Hardsigmoid else expected)
    if scale == 1:
        assert fl.landscape.robustness_report(model, (x, logits > 0), 0.1).clean == 1


@pytest.mark.parametrize("p", [2, np.inf])
def test_the_attack_on_a_module_is_that_on_arrays(p):
    model = nn.Linear(4, 3, bias=False)
    x = torch.rand(8, 4)
    options = {"radius": 0.3, "p": p, "lower": 0, "upper": 1, "random_start": False}
    on_arrays = fl.networks.adversarial(lambda w, x: ((x @ w.T) ** 3).sum(1), **options)
    on_module = fl.networks.adversarial(lambda model, x: (model(x) ** 3).sum(1), **options)
    expected = on_arrays(model.weight.detach().numpy(), x.numpy())
    np.testing.assert_allclose(on_module(model, x).detach(), expected, atol=1e-5)
    distance = fl.networks.adversarial(lambda model, z: (z - x).norm(p, dim=1), 0.3, p, key=0)
    np.testing.assert_allclose(distance(model, x), 0.3, rtol=1e-5)
    with pytest.raises(fl.InputError, match="between `lower` and `upper`"):
        on_module(model, x + 1)


def test_adversarial_training_of_a_linear_module_has_its_closed_form():
    model = nn.Sequential(nn.Linear(4, 1), nn.BatchNorm1d(1, affine=False))
    x = torch.randn(8, 4)
    robust = fl.networks.adversarial(lambda model, batch: F.softplus(model[0](batch["x"])).mean(), 0.1, steps=2)
    expected = F.softplus(model[0](x) + 0.1 * model[0].weight.abs().sum()).mean()
    found = robust(model, {"names": ["a"] * 8, "labels": torch.arange(8), "x": x})
    torch.testing.assert_close(*(torch.autograd.grad(a, model[0].weight)[0] for a in (found, expected)))
    fl.networks.adversarial(lambda model, x: model(x)[:, 0], 0.1, steps=2)(model, x)
    assert model.training and model[1].num_batches_tracked == 1 and model[0].weight.grad is None
    with pytest.raises(fl.InputError, match="for text, the embeddings"):
        fl.networks.adversarial(loss, 0.1)(bert(), sentences())


# ---- attention and units -----------------------------------------------------------------------------


def test_the_scores_of_attention_layers_are_their_own():
    x = torch.randn(1, 5, 16)
    plain = nn.MultiheadAttention(16, 2, batch_first=True)
    of_bert = bert(attn_implementation="eager", initializer_range=0.3).bert.encoder.layer[0].attention.self
    of_gpt2 = gpt2(attn_implementation="eager", initializer_range=0.3).transformer.h[0].attn
    for layer, run in ((plain, lambda: plain(x, x, x, average_attn_weights=False)), (of_bert, None), (of_gpt2, None)):
        for name, p in layer.eval().named_parameters():
            p.data.normal_() if name.endswith("bias") else None
        weights = (run() if run else layer(x))[1][0, 1, -1].detach()
        scores = x[0].numpy() @ read_score_matrix(layer, 1).matrix @ np.append(x[0, -1], 1)
        np.testing.assert_allclose(jax.nn.softmax(scores), weights, atol=1e-5)
        assert fl.landscape.attention_margin(x, x[:, -1], layer, head=1).selected[0] == weights.argmax()
    config = transformers.LlamaConfig(
        vocab_size=8, hidden_size=16, num_attention_heads=2, num_hidden_layers=1, intermediate_size=4
    )
    with pytest.raises(fl.InputError, match="the layer LlamaAttention, whose scores depend on position_embeddings"):
        fl.landscape.attention_margin(x, x, transformers.LlamaModel(config).layers[0].self_attn)


def test_match_units_takes_activations_that_require_a_gradient():
    hidden = bert().bert(sentences()["input_ids"]).last_hidden_state.flatten(0, 1)
    plain = hidden.detach().numpy()
    assert str(fl.landscape.match_units(hidden, hidden)) == str(fl.landscape.match_units(plain, plain))
    maps = torch.randn(6, 3, 4, 4).bfloat16()
    assert len(fl.landscape.match_units(maps, maps[:, :2]).greedy.values) == 3


def test_a_module_that_rounds_its_input_is_attacked_through_a_loader():
    class Rounding(torch.nn.Module):
        def forward(self, x):
            brightness = (255 * x).round().mean(dim=1) / 255
            return torch.stack([1 - brightness, brightness], dim=1)

    x = torch.tensor([0.1, 0.35, 0.65, 0.68])[:, None].repeat(1, 32)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, torch.tensor([0, 0, 1, 1])), batch_size=3)
    model = nn.Sequential(Rounding(), nn.Linear(2, 2, bias=False))
    nn.init.eye_(model[1].weight)
    found = fl.networks.robust_accuracy(model, loader, 0.2, steps=5, lower=0, upper=1)
    assert found.clean == 1 and found.attacked[0] == 0.25
