"""Transformers as support vector machines: the margin by which attention selects tokens, and the largest possible one.

A layer scores the tokens x_t of a sample for its query z and attends to softmax_t(x_tᵀWz). Training drives W to
infinity, in the direction of the least W that separates the tokens it selects, α, from the others:

    W_mm = argmin ‖W‖   with   (x_α − x_t)ᵀ W z ≥ 1   for all samples and tokens t ≠ α

Trained as a whole, W tends to the solution of the Frobenius norm; trained as KQᵀ, to that of the nuclear norm, which
has a low rank. Where attention stays on several tokens O of a sample, W ≈ W_fin + R W_mm: W_mm gives them equal scores,
and the bounded part W_fin those differences that W has among them.

| paper                      | here                                                       |
|----------------------------|------------------------------------------------------------|
| X, z                       | `tokens`, `queries`                                        |
| α, O                       | `selected`                                                 |
| W_mm, W_fin                | `TokenSVM.W`, `AttentionMargin.finite`                     |
| regularization path        | `attention_path`                                           |

Source: D. A. Tarzanagh, Y. Li, C. Thrampoulidis and S. Oymak, *Transformers as Support Vector Machines*, 2023 (arXiv
2308.16898): the problems Att-SVM, its nuclear form, and the generalized one for nonlinear heads.

Guarantee: gradient descent on W converges to W_mm in direction for the tokens with the best scores, if the others score
alike or there is one sample; in general for tokens that are locally optimal. So not every selected token is the best
one. A solution exists for almost all tokens of dimension d ≥ max(T − 1, n).

Departures: the paper solves its problems by general software; the duals in `find_min_norm_matrix` are ours.

Use it to see which tokens a trained head has settled on and how far training has come: a `share` near 1 says that only
the norm of W still grows. Attention of large models often stays on many tokens; then set a `threshold`.
"""

from __future__ import annotations

import dataclasses
from typing import Literal

import numpy as np
from jaxtyping import Bool, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import detached
from ..core.errors import InputError, check_choice, check_fraction
from ..core.results._outcome import Outcome
from .attention_inputs import AttentionSamples, read_attention_samples, read_score_matrix
from .least_norm import BilinearConstraints, find_min_norm_matrix

__all__ = ["AttentionMargin", "TokenSVM", "attention_margin", "transformers_as_svm"]

_NORMS: dict[str, Literal["fro", "nuc"]] = {"frobenius": "fro", "nuclear": "nuc"}
_RANK_TOLERANCE = 1e-3  # relative singular value; the barrier method leaves the vanishing ones well below it

# A difference of scores counts as 0 below this fraction of the largest score. The second tolerance applies where W_fin
# was subtracted, which has errors of its own.
_TIE_TOLERANCE = 1e-12
_CORRECTED_TIE_TOLERANCE = 1e-6

_Selection = Bool[np.ndarray, "n tokens"]


@dataclasses.dataclass(frozen=True, eq=False)
class TokenSVM(Outcome):
    """The matrix `W` of least norm that selects given tokens; `margin`, 1/‖W‖, is the largest that any matrix has."""

    W: Float[np.ndarray, "d e"]
    norm: str

    @property
    def margin(self) -> float:
        return 1 / float(np.linalg.norm(self.W, _NORMS[self.norm]))

    @property
    def rank(self) -> int:
        """The number of singular values above a thousandth of the largest."""
        singular_values = np.linalg.svd(self.W, compute_uv=False)
        return int(np.sum(singular_values > _RANK_TOLERANCE * singular_values[0]))

    def __str__(self) -> str:
        return f"largest margin in the {self.norm} norm: {self.margin:.4g}, by a matrix of rank {self.rank}"


@dataclasses.dataclass(frozen=True, eq=False)
class AttentionMargin(Outcome):
    """The tokens that attention selects, and how clearly.

    **Fields:**
    - `selected`: for each query the number of its token with the most attention; `several`: all that count as selected,
      as a mask over the tokens.
    - `attention`: the fraction of a query's attention that the selected tokens have.
    - `margin`: the least difference of scores between a selected token and another, over the norm of W without its
      bounded part; `best.margin` is the largest possible, `share` their ratio.
    - `best`: the `TokenSVM` of these tokens; `finite`: W_fin, which is 0 where each query selects one token.
    - `correlation`: the cosine of the angle between W and W_fin + R W_mm, with the best R.
    """

    selected: Int[np.ndarray, "*queries"]
    several: Bool[np.ndarray, "*queries tokens"]
    attention: Float[np.ndarray, "*queries"]
    margin: float
    best: TokenSVM
    finite: Float[np.ndarray, "d e"] = dataclasses.field(repr=False)
    correlation: float

    @property
    def share(self) -> float:
        """The margin as a fraction of the largest possible one."""
        return self.margin / self.best.margin

    def __str__(self) -> str:
        count = np.sum(self.several, axis=-1)
        tokens = "one token" if np.all(count == 1) else f"{np.min(count)} to {np.max(count)} tokens"
        return (
            f"attention selects {tokens} for each of {count.size} queries, with {np.mean(self.attention):.3g} of its "
            f"weight on average and {np.min(self.attention):.3g} at least\n"
            f"margin {self.margin:.4g}: {self.share:.1%} of the largest possible for these tokens, "
            f"{self.best.margin:.4g} in the {self.best.norm} norm\n"
            f"correlation with the matrix of that margin: {self.correlation:.4f}"
        )


def transformers_as_svm(
    tokens: ArrayLike,
    queries: ArrayLike,
    selected: ArrayLike,
    norm: str = "frobenius",
    *,
    mask: ArrayLike | None = None,
) -> TokenSVM:
    """Find the matrix of least norm by which attention selects given tokens (Tarzanagh et al. 2023).

    **Arguments:**
    - `tokens` of shape (n, T, d); `queries` of shape (n, e), or (n, m, e) with m queries for the same tokens.
    - `selected`: the number of a token for each query; or a mask over the tokens, of shape (n, T) or (n, m, T): the
      selected ones then get equal scores.
    - `norm`: "frobenius" or "nuclear".
    - `mask`: True where attention may look, of shape (n, T) or (n, m, T); by default everywhere.

    **Returns:** a `TokenSVM` with the matrix and its margin.

    **Raises:** `InputError` for data of another kind, and for tokens that no matrix selects: with copies among the
    others, or in the convex hull of these.

    **Example:** One query attends to the first of three tokens.

    ```pycon
    >>> import fallline as fl
    >>> tokens, queries = [[[1.0, 0.0], [-1.0, 0.0], [0.0, 1.0]]], [[1.0]]
    >>> svm = fl.landscape.transformers_as_svm(tokens, queries, selected=[0])
    >>> print(svm.W.ravel().round(2), f"margin {svm.margin:.2f}")
    [ 0.5 -0.5] margin 1.41
    ```
    """
    check_choice("norm", norm, _NORMS)
    samples = read_attention_samples(tokens, queries, mask)
    return _solve_svm(samples, _read_selection(selected, samples), norm)


def _read_selection(selected: ArrayLike, samples: AttentionSamples) -> _Selection:
    """Convert the user's selected tokens, which are one index for each query or a mask, to a mask (samples, tokens).

    `samples.query_shape` is the shape in which the user arranged the queries. Every query must select at least one
    token, and only tokens to which it may attend (`samples.attention_mask`).
    """
    sample_count, length, _ = samples.tokens.shape
    expected = f"a number from 0 to {length - 1} for each query, or a mask over the tokens"
    try:
        array = np.asarray(detached(selected))
    except ValueError:  # the rows have different lengths
        raise InputError("selected", got=trees.describe_array(selected), expected=expected) from None

    is_mask = array.dtype == bool and array.shape == (*samples.query_shape, length)
    has_indices = array.dtype.kind in "iu" and array.shape == samples.query_shape
    if is_mask:
        selection = array.reshape(sample_count, length)
    elif has_indices and np.all((array >= 0) & (array < length)):
        selection = array.reshape(sample_count, 1) == np.arange(length)
    else:
        raise InputError("selected", got=trees.describe_array(array), expected=expected)

    each_query_selects = np.all(np.any(selection, axis=1))
    if not each_query_selects or np.any(selection & ~samples.attention_mask):
        raise InputError(
            "selected", got="a query without a token, or with one that the mask leaves out", expected=expected
        )
    return selection


def _solve_svm(samples: AttentionSamples, selection: _Selection, norm: str) -> TokenSVM:
    """Find the matrix of least norm that scores the selected tokens at least 1 above the others."""
    constraints = _build_margin_constraints(samples, selection)
    if np.all(constraints.is_equality):  # only equalities
        raise InputError("selected", got="all tokens of each query", expected="at least one that is not selected")
    W = find_min_norm_matrix(constraints, norm)
    if W is None:
        advice = _explain_inseparable_tokens(samples, selection)
        raise InputError("tokens", got="selected ones that no matrix separates from the others", expected=advice)
    return TokenSVM(W, norm)


def _explain_inseparable_tokens(samples: AttentionSamples, selection: _Selection) -> str:
    """Say what would make the selected tokens separable. If one has a copy among the others, name it."""
    for query, tokens in enumerate(samples.tokens):
        is_competitor = samples.attention_mask[query] & ~selection[query]
        for token in np.flatnonzero(selection[query]):
            copies = np.flatnonzero(is_competitor & np.all(tokens == tokens[token], axis=1))
            if len(copies) > 0:
                pair = f"tokens {token} and {copies[0]}"
                return f"no copies: of query {query}, {pair} are equal (a mask can leave one out)"
    return "fewer tokens or queries, or more dimensions"


def _build_margin_constraints(samples: AttentionSamples, selection: _Selection) -> BilinearConstraints:
    """Build the linear constraints on W under which attention selects the given tokens with a margin of 1.

    A token x has the score xᵀWz for the query z. Each sample's first selected token r is compared with every other
    token x to which the query may attend:

        (r − x)ᵀWz = 0 if x is selected too,    (r − x)ᵀWz ≥ 1 otherwise.
    """
    tokens, queries, may_attend, _ = samples
    first_selected = np.argmax(selection, axis=1)
    is_compared = may_attend & (np.arange(tokens.shape[1]) != first_selected[:, None])
    sample_indices, token_indices = np.nonzero(is_compared)
    is_selected = selection[sample_indices, token_indices]
    return BilinearConstraints(
        rows=tokens[sample_indices, first_selected[sample_indices]] - tokens[sample_indices, token_indices],
        queries=queries[sample_indices],
        lower_bounds=np.where(is_selected, 0.0, 1.0),
        is_equality=is_selected,
    )


def attention_margin(
    tokens: ArrayLike,
    queries: ArrayLike,
    W: PyTree,
    *,
    head: int = 0,
    norm: str = "frobenius",
    threshold: float | None = None,
    mask: ArrayLike | None = None,
) -> AttentionMargin:
    """Find the tokens that attention selects, and compare their margin with the largest one (Tarzanagh et al. 2023).

    In training, W splits into a bounded part, which weighs the selected tokens against each other, and a growing part,
    which separates them from the other tokens. If each query selects only one token, all of W grows. The margin is the
    smallest lead in score of a selected token over an unselected token, divided by the norm of the growing part.

    **Arguments:**
    - `tokens`, `queries`, `mask`: as for `transformers_as_svm`; the inputs of the layer.
    - `W`: of shape (d, e), for scores xᵀWz; or a pair (K, Q) with W = KQᵀ; or a layer of a model: Equinox's
      `MultiheadAttention`, Flax NNX's `MultiHeadAttention`, `torch.nn.MultiheadAttention`, or the attention of a
      Hugging Face model without rotary or relative positions, such as BERT and GPT-2. If the layer adds a bias to
      its queries, W gets one more column for that bias.
    - `head`: the index of the head, if `W` is a layer.
    - `norm`: "frobenius" or "nuclear". Training a product KQᵀ, as in a layer, approaches the largest margin in the
      nuclear norm. This norm takes seconds for hundreds of query–token pairs, and minutes for thousands.
    - `threshold`: the least attention of a selected token, such as 1e-3. By default, only the top token is selected.

    **Raises:** `InputError` for data of another kind, and where a selected token ties with another one.
    """
    # If the layer adds a bias to its queries, the matrix gets an extra column for it. Each query then gets a 1
    # appended.
    matrix, has_bias_column = read_score_matrix(W, head)
    check_choice("norm", norm, _NORMS)
    if threshold is not None:
        check_fraction("threshold", threshold)
    samples = read_attention_samples(tokens, queries, mask)
    if has_bias_column:
        samples = samples._replace(queries=np.column_stack([samples.queries, np.ones(len(samples.queries))]))
    expected_shape = (samples.tokens.shape[2], samples.queries.shape[1])
    if matrix.shape != expected_shape:
        raise InputError(
            "W", got=f"a matrix of shape {matrix.shape}", expected=f"{expected_shape}, for these tokens and queries"
        )

    scores, attention = _compute_attention(samples, matrix)

    # A query selects its best token, and all others whose attention reaches the threshold.
    top_token = np.argmax(scores, axis=1)
    selection = np.arange(scores.shape[1]) == top_token[:, None]
    if threshold is not None:
        selection |= (attention >= threshold) & samples.attention_mask

    # Split the matrix into a bounded part, which tells the selected tokens apart, and a part that grows in training.
    largest_score = np.max(np.abs(scores[samples.attention_mask]))
    bounded_part, smallest_lead = _split_off_bounded_part(matrix, samples, selection, norm, threshold, largest_score)
    growing_part = matrix - bounded_part

    # In theory, W approaches bounded_part + t M, for the max-margin matrix M. The nearest such matrix has t =
    # ⟨growing_part, M⟩ / ‖M‖².
    max_margin_solution = _solve_svm(samples, selection, norm)
    nearest_limit = (
        bounded_part
        + np.sum(growing_part * max_margin_solution.W) / np.sum(max_margin_solution.W**2) * max_margin_solution.W
    )
    selection_mask = selection.reshape(*samples.query_shape, -1)
    return AttentionMargin(
        selected=top_token.reshape(samples.query_shape),
        several=selection_mask,  # all selected tokens, whereas `selected` has only the top one
        attention=np.sum(attention * selection, axis=1).reshape(samples.query_shape),
        margin=float(smallest_lead / np.linalg.norm(growing_part, _NORMS[norm])),
        best=max_margin_solution,
        finite=bounded_part,
        correlation=float(np.sum(matrix * nearest_limit) / np.linalg.norm(matrix) / np.linalg.norm(nearest_limit)),
    )


def _compute_attention(samples: AttentionSamples, W: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the scores xᵀWz of each sample's tokens x for its query z, and their softmax. Masked tokens score −∞."""
    all_scores = np.einsum("ntd,nd->nt", samples.tokens, samples.queries @ W.T)
    scores = np.where(samples.attention_mask, all_scores, -np.inf)
    exponentials = np.exp(scores - np.max(scores, axis=1, keepdims=True))
    return scores, exponentials / np.sum(exponentials, axis=1, keepdims=True)


def _split_off_bounded_part(
    matrix: Float[np.ndarray, "d e"],
    samples: AttentionSamples,
    selection: _Selection,
    norm: str,
    threshold: float | None,
    largest_score: float,
) -> tuple[Float[np.ndarray, "d e"], float]:
    """Find the part of an attention matrix that tells the selected tokens apart from each other.

    This part stays bounded during training, while the rest of the matrix grows. It is the matrix of least norm that
    gives the selected tokens the same differences of scores as `matrix` does. The rest of `matrix` must give each
    selected token a lead in score over the unselected tokens.

    Return the bounded part and the smallest lead. Raise an `InputError` if that lead is negligible compared with
    `largest_score`. `threshold` is the least attention of a selected token. It has produced `selection`, so the error
    messages blame it.
    """
    # A constraint compares the scores of two tokens. It is an equality if both tokens are selected.
    constraints = _build_margin_constraints(samples, selection)
    is_equality = constraints.is_equality
    bounded_part = np.zeros_like(matrix)
    if np.any(is_equality):
        among_selected = constraints.select(is_equality)
        score_differences = among_selected.evaluate_left_sides(matrix)
        same_differences = among_selected._replace(lower_bounds=score_differences)
        bounded_part = find_min_norm_matrix(same_differences, norm)
        if bounded_part is None:
            # The equalities could not be solved, as happens if they are linearly dependent.
            raise InputError("threshold", got=threshold, expected="one at which the selected tokens are independent")

    # The inequalities compare a selected token with an unselected one.
    leads = constraints.evaluate_left_sides(matrix - bounded_part)[~is_equality]
    are_all_tokens_selected = len(leads) == 0
    if are_all_tokens_selected:
        raise InputError("threshold", got=threshold, expected="one that some tokens do not reach")
    smallest_lead = np.min(leads)

    # Without a positive lead, the growing part does not separate the selected tokens from the others. Subtracting the
    # computed bounded part adds numerical error, so the tolerance is looser in that case.
    if bounded_part.any() and smallest_lead <= _CORRECTED_TIE_TOLERANCE * largest_score:
        expected = "another one: the differences among the selected tokens leave nothing of W that selects them"
        raise InputError("threshold", got=threshold, expected=expected)
    if smallest_lead <= _TIE_TOLERANCE * largest_score:
        expected = _explain_inseparable_tokens(samples, selection) if matrix.any() else "a matrix that is not 0"
        raise InputError("W", got="a matrix that scores a selected token and another one alike", expected=expected)
    return bounded_part, smallest_lead
