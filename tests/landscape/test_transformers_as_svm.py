"""Margins of attention against SciPy, closed forms, and what the layers of Equinox and Flax compute."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import minimize, nnls
from scipy.special import softmax

from fallline import InputError
from fallline.landscape import attention_loss, attention_margin, attention_path, transformers_as_svm

RNG = np.random.default_rng(0)
TOKENS = RNG.standard_normal((5, 6, 8))
QUERIES = RNG.standard_normal((5, 8))
SELECTED = np.array([0, 3, 1, 5, 2])
OTHERS = np.arange(6) != SELECTED[:, None]


def gaps(W, tokens=TOKENS, queries=QUERIES, selected=SELECTED):
    """The score of each selected token less those of the others."""
    scores = np.einsum("ntd,de,ne->nt", tokens, W, queries)
    return scores[np.arange(len(scores)), selected][:, None] - scores


@pytest.mark.known_answer
def test_the_least_frobenius_norm_is_that_of_least_distance_programming():
    found = transformers_as_svm(TOKENS, QUERIES, SELECTED)
    rows = (TOKENS[np.arange(5), SELECTED][:, None] - TOKENS)[..., None] * QUERIES[:, None, None]
    rows = rows[OTHERS].reshape(25, 64)
    sides = np.vstack([rows.T, np.ones(25)])
    unit = np.eye(65)[-1]
    off = sides @ nnls(sides, unit)[0] - unit
    np.testing.assert_allclose(found.W.ravel(), -off[:-1] / off[-1], atol=1e-8)
    np.testing.assert_allclose(found.margin * np.linalg.norm(found.W), 1)


def test_the_least_nuclear_norm():
    """In two dimensions, where SciPy finds it too; of one pair of tokens it is the closed form dzᵀ/(‖d‖²‖z‖²)."""
    tokens = TOKENS[:2, :3, :2]
    queries = QUERIES[:2, :2]
    found = transformers_as_svm(tokens, queries, [0, 1], "nuclear")

    def least(w):
        return gaps(w.reshape(2, 2), tokens, queries, [0, 1])[[0, 0, 1, 1], [1, 2, 0, 2]] - 1

    expected = minimize(
        lambda w: np.linalg.norm(w.reshape(2, 2), "nuc"),
        transformers_as_svm(tokens, queries, [0, 1]).W.ravel() + 0.1,
        constraints={"type": "ineq", "fun": least},
        method="SLSQP",
        tol=1e-12,
    )
    assert np.min(least(found.W.ravel())) > -1e-5
    np.testing.assert_allclose(1 / found.margin, expected.fun, rtol=1e-4)
    d = tokens[0, 0] - tokens[0, 1]
    z = queries[0]
    one = transformers_as_svm(tokens[:1, :2], queries[:1], [0], "nuclear")
    np.testing.assert_allclose(one.W, np.outer(d, z) / (d @ d) / (z @ z), rtol=1e-5)
    assert one.rank == 1 and "rank 1" in str(one)


def test_nuclear_solutions_have_lower_rank_and_norm():
    found = {norm: transformers_as_svm(TOKENS, QUERIES, SELECTED, norm) for norm in ("frobenius", "nuclear")}
    sums = {norm: np.linalg.norm(svm.W, "nuc") for norm, svm in found.items()}
    assert found["nuclear"].rank < found["frobenius"].rank and sums["nuclear"] < 0.99 * sums["frobenius"]
    assert np.min(gaps(found["nuclear"].W)[OTHERS]) > 1 - 1e-5


def test_the_share_of_the_best_margin():
    best = transformers_as_svm(TOKENS, QUERIES, SELECTED)
    found = attention_margin(TOKENS, QUERIES, 7 * best.W)
    np.testing.assert_array_equal(found.selected, SELECTED)
    np.testing.assert_allclose([found.share, found.correlation], 1, atol=1e-9)
    W = best.W + 0.02 * RNG.standard_normal((8, 8))
    found = attention_margin(TOKENS, QUERIES, W)
    np.testing.assert_allclose(found.margin, np.min(gaps(W)[OTHERS]) / np.linalg.norm(W))
    assert 0 < found.share < 1 and f"{found.share:.1%} of the largest possible" in str(found)
    for unit in (1e-6, 1e6):
        other = attention_margin(unit * TOKENS, QUERIES.tolist(), W)
        np.testing.assert_allclose([other.share, other.margin], [found.share, unit * found.margin])


def test_more_queries_than_dimensions():
    """Each token asks: 30 queries with 150 constraints for 64 numbers, which are dependent."""
    W = RNG.standard_normal((8, 8))
    found = attention_margin(TOKENS, TOKENS, W)
    assert found.selected.shape == (5, 6) and 0 < found.share < 1
    scores = np.einsum("ntd,de,nme->nmt", TOKENS, W, TOKENS)
    np.testing.assert_array_equal(found.selected, np.argmax(scores, axis=2))
    past = np.tril(np.ones((6, 6), bool))
    found = attention_margin(TOKENS, TOKENS, W, mask=np.broadcast_to(past, (5, 6, 6)))
    np.testing.assert_array_equal(found.selected, np.argmax(np.where(past, scores, -np.inf), axis=2))
    assert np.all(found.attention[:, 0] == 1)


def test_several_tokens():
    """W = W_fin + R W_mm is found again, and R counts for nothing."""
    both = ~OTHERS
    both[0, 4] = both[2, 0] = True
    best = transformers_as_svm(TOKENS, QUERIES, both)
    np.testing.assert_allclose(gaps(best.W)[[0, 2], [4, 0]], 0, atol=1e-9)
    assert np.min(gaps(best.W)[~both]) > 1 - 1e-9
    rows = [(TOKENS[i, SELECTED[i]] - TOKENS[i, t])[:, None] * QUERIES[i] for i, t in ((0, 4), (2, 0))]
    finite = np.tensordot(np.linalg.pinv(np.reshape(rows, (2, 64))) @ [0.5, 1.0], np.eye(64), 1).reshape(8, 8)
    found = attention_margin(TOKENS, QUERIES, finite + 30 * best.W, threshold=1e-3)
    np.testing.assert_array_equal(found.several, both)
    np.testing.assert_allclose(found.finite, finite, atol=1e-9)
    np.testing.assert_allclose([found.share, found.correlation], 1, atol=1e-9)
    assert attention_margin(TOKENS, QUERIES, finite + 30 * best.W).share < 0.5 and "1 to 2 tokens" in str(found)


def test_layers_of_models(x32):
    from flax import nnx

    layer = eqx.nn.MultiheadAttention(2, 8, use_query_bias=True, use_key_bias=True, key=jax.random.key(0))
    queries, keys = (jax.vmap(jax.vmap(part))(jnp.asarray(TOKENS, jnp.float32)) for part in (
        layer.query_proj, layer.key_proj))  # fmt: skip
    weights = softmax(np.einsum("nqd,nkd->nqk", queries[..., 4:], keys[..., 4:]) / 2, axis=2)
    found = attention_margin(TOKENS, TOKENS, layer, head=1)
    np.testing.assert_allclose(found.attention, np.max(weights, axis=2), atol=1e-5)
    assert found.best.W.shape == (8, 9)

    other = nnx.MultiHeadAttention(4, 8, num_kv_heads=2, decode=False, rngs=nnx.Rngs(0))
    other.query.bias[...] = jnp.ones((4, 2))
    queries = other.query(TOKENS.astype(np.float32))
    keys = other.key(TOKENS.astype(np.float32))
    weights = softmax(np.einsum("nqd,nkd->nqk", queries[:, :, 3], keys[:, :, 1]) / np.sqrt(2), axis=2)
    found = attention_margin(TOKENS, TOKENS[:, :2], other, head=3)
    np.testing.assert_allclose(found.attention, np.max(weights, axis=2)[:, :2], atol=1e-5)
    with pytest.raises(InputError, match="head: got 4; expected a number below that of heads, 4"):
        attention_margin(TOKENS, QUERIES, other, head=4)


def test_the_regularization_path_tends_to_the_largest_margin():
    tokens = TOKENS[:2, :3, :3]
    queries = QUERIES[:2, :3]
    labels = [1, -1]
    head = np.array([1.0, 2.0, -1.0])
    path = attention_path(tokens, queries, labels, head, radii=[1.0, 4.0, 16.0])
    best = np.argmax(np.array(labels)[:, None] * (tokens @ head), axis=1)
    near = path.correlations(transformers_as_svm(tokens, queries, best).W)
    assert np.all(np.diff(path.losses) < 0) and near[2] > 0.99 and near[2] > near[0]
    np.testing.assert_allclose(np.linalg.norm(path.weights, axis=(1, 2)), path.radii, rtol=1e-3)
    scores = np.einsum("ntd,de,ne->nt", tokens, path.weights[1], queries)
    weights = np.exp(scores) / np.sum(np.exp(scores), axis=1, keepdims=True)
    outputs = np.einsum("nt,ntd,d->n", weights, tokens, head)
    np.testing.assert_allclose(path.losses[1], np.mean(np.log1p(np.exp(-np.array(labels) * outputs))))
    K = path.weights[1]
    Q = np.eye(3)
    np.testing.assert_allclose(attention_loss((K, Q), tokens, queries, np.array(labels), head), path.losses[1], 1e-5)


COPIES = TOKENS.copy()
COPIES[2, 4] = COPIES[2, 1]


@pytest.mark.parametrize("norm", ["frobenius", "nuclear"])
def test_copies_may_be_selected_together(norm):
    W = transformers_as_svm(TOKENS, QUERIES, SELECTED).W
    found = attention_margin(COPIES, QUERIES, 20 * W, threshold=1e-3, norm=norm)
    assert found.several[2].tolist() == [False, True, False, False, True, False] and 0 < found.share <= 1 + 1e-5


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: transformers_as_svm(COPIES, QUERIES, SELECTED), "of query 2, tokens 1 and 4 are equal"),
        (lambda: transformers_as_svm(TOKENS[..., :1], QUERIES[:, :1], SELECTED), "tokens: .* no matrix .* dimensions"),
        (lambda: transformers_as_svm(TOKENS, QUERIES, SELECTED + 1), "selected: .*a number from 0 to 5"),
        (lambda: attention_margin(TOKENS, QUERIES, np.zeros((8, 8))), "W: .* expected a matrix that is not 0"),
        (lambda: attention_margin(TOKENS, QUERIES, np.eye(7)), r"W: got a matrix of shape \(7, 7\)"),
        (lambda: attention_margin(TOKENS, QUERIES, (np.eye(8), np.ones((8, 2)))), "W: .* as many columns"),
        (lambda: attention_margin(TOKENS, QUERIES, np.eye(8) / 1e3, threshold=0.01), "threshold: got 0.01"),
        (lambda: attention_margin(TOKENS[:, :1], QUERIES, np.eye(8)), "tokens: got one token"),
        (lambda: attention_margin(TOKENS, 0 * QUERIES, np.eye(8)), "queries: got a query of zeros"),
        (lambda: attention_path(TOKENS, QUERIES, np.arange(5), np.ones(8)), "labels: "),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()
