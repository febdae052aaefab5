"""Pruning against sorting, its schedule and minimum by hand, and models that shrink without changing."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import compact, gradual_pruning, masked, prune

RNG = np.random.default_rng(0)
TREE = {
    "a": jnp.asarray(RNG.standard_normal((6, 8)), jnp.float32),
    "bias": jnp.ones((8, 1)),
    "c": jnp.asarray(0.1 * RNG.standard_normal((8, 3)), jnp.float32),
}


@pytest.mark.known_answer
def test_the_largest_of_all_layers_are_left():
    found = prune(TREE, 0.7)
    every = np.sort(np.abs(np.concatenate([np.ravel(TREE["a"]), np.ravel(TREE["c"])])))
    for name in ("a", "c"):
        expected = np.where(np.abs(TREE[name]) >= every[50], TREE[name], 0)  # 22 of 72 are left
        np.testing.assert_array_equal(found.model[name], expected)
    np.testing.assert_array_equal(found.model["bias"], 1)
    assert sum(layer.kept for layer in found.layers) == 22 and found.sparsity == pytest.approx(50 / 72)


@pytest.mark.parametrize("options", [{}, {"paper": True}, {"method": "uniform"}], ids=str)
def test_without_data_there_is_no_success(options):
    found = prune(TREE, 0.1, **options)
    assert not found.success and found.quality is None and "nothing was measured" in found.warnings[0]
    assert str(found).count("nothing was measured") == 1
    with pytest.raises(fl.RunError, match="success: False\nwarning: nothing was measured"):
        found.raise_for_status()


@pytest.mark.parametrize(
    "tables",
    [
        lambda: {"words": eqx.nn.Embedding(weight=TREE["c"])},
        lambda: {"token_embedding": {"weight": TREE["c"]}},
        lambda: {"params": {"Embed_0": {"embedding": TREE["c"]}}},
    ],
)
def test_embeddings_are_spared_unless_they_are_asked_for(tables):
    model = {"dense": TREE["a"], **tables()}
    assert [layer[:2] for layer in prune(model, 0.5).layers] == [("dense", 24)]
    for options in ({"paper": True}, {"where": lambda name: True}):
        assert sum(layer.kept for layer in prune(model, 0.5, **options).layers) == 36
    with pytest.raises(fl.InputError, match="embeddings count only if `where` selects them"):
        prune(tables(), 0.5)


def test_a_minimum_keeps_a_narrow_layer_alive():
    assert prune(TREE, 0.9).collapsed == ("c",)
    found = prune(TREE, 0.9, minimum=3)
    assert [layer.kept for layer in found.layers] == [4, 3]
    for name, k in (("a", 4), ("c", 3)):
        assert np.abs(found.model[name][found.mask[name]]).min() == np.sort(np.abs(np.ravel(TREE[name])))[-k]


@pytest.mark.parametrize("method", ["uniform", "erk", "random"])
def test_shares_of_layers(method):
    kept = [layer.kept for layer in prune(TREE, 0.5, method=method).layers]
    density = {"erk": np.array([14.0, 11.0])}.get(method, np.array([48.0, 24.0]))
    assert sum(kept) == 36 and kept == pytest.approx(36 * density / density.sum(), abs=1)


def test_sensitivities_are_products_with_the_gradient():
    target = jnp.asarray(RNG.standard_normal((6, 8)), jnp.float32)

    def loss(tree):
        return jnp.sum(tree["a"] ** 2 * target) / 2 + jnp.sum(tree["c"]) * 0

    snip = np.abs(TREE["a"] ** 2 * target)
    grasp = TREE["a"] ** 2 * target**2  # w H g
    for method, score in (("snip", snip), ("grasp", grasp)):
        found = prune(TREE, 0.5, method=method, loss=loss, where=lambda name: name == "a")
        np.testing.assert_array_equal(found.mask["a"], score >= np.sort(np.ravel(score))[24])


@pytest.mark.extended
@pytest.mark.slow
def test_multiplications_are_counted():
    layers = [eqx.nn.Conv2d(1, 2, 3, padding=1, key=jax.random.key(0)), jax.nn.relu, jnp.ravel]
    layers += [eqx.nn.Linear(50, 4, key=jax.random.key(1))]
    model = eqx.nn.Sequential([layer if isinstance(layer, eqx.Module) else eqx.nn.Lambda(layer) for layer in layers])
    conv, dense = prune(model, 0.0, x=np.ones((1, 5, 5))).layers
    assert (conv.products, dense.products) == (2 * 13**2, 200)  # 3 · 5 − 2 places along each axis


def test_a_schedule_in_a_chain_ends_at_the_sparsity_and_holds_it():
    update = optax.chain(optax.sgd(0.1), gradual_pruning(0.75, 4, every=2))
    params = TREE
    state = update.init(TREE)
    step = jax.jit(lambda s, p: update.update(jax.tree.map(jnp.ones_like, p), s, p))
    zeros = []
    for _ in range(6):
        changes, state = step(state, params)
        params = optax.apply_updates(params, changes)
        zeros.append(int(jnp.sum(params["a"] == 0) + jnp.sum(params["c"] == 0)))
    assert zeros == [0, 72 - round(72 * (1 - 0.75 * (1 - 0.5**3))), 72 - round(72 * (1 - 0.75 * 0.875)), 54, 54, 54]
    frozen = masked(prune(TREE, 0.5).mask)
    moved, _ = frozen.update(jax.tree.map(jnp.ones_like, TREE), frozen.init(TREE))
    assert int(sum(jnp.sum(leaf) for leaf in jax.tree.leaves(moved))) == 36 + 8


@pytest.mark.extended
@pytest.mark.slow
def test_a_pruned_model_shrinks_and_stays_the_same_function():
    model = eqx.nn.MLP(4, 3, 12, 2, key=jax.random.key(3))
    pruned = prune(model, 0.9, minimum=4).model
    x = jnp.asarray([0.3, -1.0, 2.0, 0.1])
    small = compact(pruned, x)
    before, after = (sum(a.size for a in jax.tree.leaves(eqx.filter(m, eqx.is_array))) for m in (pruned, small))
    assert after < before / 3
    points = jnp.asarray(RNG.standard_normal((20, 4)), jnp.float32)
    np.testing.assert_allclose(jax.vmap(small)(points), jax.vmap(pruned)(points), atol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
def test_bad_input():
    with pytest.raises(fl.InputError, match="minimum: got 20; expected less"):
        prune(TREE, 0.9, minimum=20)
    with pytest.raises(fl.InputError, match="model: got no weights"):
        prune({"a": jnp.ones(3)}, 0.5)
    with pytest.raises(fl.InputError, match="loss"):
        prune(TREE, 0.5, method="snip")
    with pytest.raises(fl.InputError, match="sparsity"):
        prune(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), 1.5)


@pytest.mark.extended
@pytest.mark.slow
def test_chosen_layers_keep_their_biases_and_may_differ_in_precision():
    tree = {"bias": jnp.ones(4), "large": jnp.full((2, 2), 9, jnp.bfloat16), "small": jnp.ones((2, 2))}
    assert [layer[:2] for layer in prune(tree, 0.5, where=lambda name: True).layers] == [("large", 4), ("small", 0)]


def test_multiplications_are_counted_behind_any_operation():
    model = eqx.nn.Sequential([eqx.nn.Lambda(lambda x: x.max(0) / 255), eqx.nn.Linear(2, 3, key=jax.random.key(0))])
    assert prune(model, 0.5, x=jnp.ones((4, 2))).layers[0][3:] == (3, 6)


def test_a_schedule_refuses_a_minimum_that_it_cannot_keep():
    with pytest.raises(fl.InputError, match="minimum: got 20"):
        gradual_pruning(0.9, 4, minimum=20).init(TREE)


def test_a_list_of_layers_becomes_a_smaller_list():
    layers = [(jnp.array([[1.0, 2.0], [3.0, 4.0]]), None), (jnp.array([[0.0, 5.0]]), None)]
    assert [(w.tolist(), b) for w, b in compact(layers, jnp.ones(2))] == [([[3, 4]], None), ([[5]], None)]


def test_the_multiplications_of_a_model_of_tokens_are_counted():
    class Words(eqx.Module):
        table: eqx.nn.Embedding
        attention: eqx.nn.MultiheadAttention

        def __call__(self, tokens):
            x = jax.vmap(self.table)(tokens)
            return self.table.weight @ (x + self.attention(x, x, x)).mean(0)

    key = jax.random.key(0)
    model = Words(eqx.nn.Embedding(8, 8, key=key), eqx.nn.MultiheadAttention(2, 8, key=key))
    found = fl.networks.prune(model, 0.5, x=np.arange(6), paper=True)
    assert [layer.all_products for layer in found.layers] == [64] + [6 * 64] * 4
