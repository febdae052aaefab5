"""FedLoGe: a common classifier that is fair to rare classes, and one for each client, on the same features.

The model's last dense layer is its head, and all before it the features h(θ). There are three heads: a fixed sparse one
ψ_s whose classes are as far apart as they can be, the common one ψ, and a client's own φ_i.

    local step:   θ descends on the loss with ψ_s;   ψ and φ_i descend on their own losses, with θ held fixed
    server:       averages θ and ψ; φ_i stays with its client
    at the end:   common weights of class c:   γ_g ψ_c/‖ψ_c‖,   without a bias
                  those of client i:           ‖φ_ic‖ ψ_c/‖ψ_c‖ + φ_ic,   without the classes that it has never seen

| paper      | here                    |
|------------|-------------------------|
| SSE-C, ψ_s | `sparse_classifier`     |
| β, γ       | `sparsity`, `norm`      |
| γ_g        | `aligned_norm`          |

Source: Z. Xiao, Z. Chen, L. Liu, Y. Feng, J. Zhou, J. Wu, W. Liu, H. H. Yang and Z. Liu, *FedLoGe: Joint Local and
Generic Federated Learning under Long-tailed Data*, ICLR 2024 (arXiv 2401.08977), as in the authors' code.

Guarantee: none. The reasons given are that a fixed symmetric head favors no class, and that ‖ψ_c‖ grows with the number
of examples of c, so that equal norms help rare classes.

Departures: γ is 1 and the heads learn at half of the rate; with the paper's 0.1 and equal rates, features that are
not normalized grow until the heads diverge. A class that a client has never seen loses 30 in its bias, not infinity, so
that losses stay finite. Every class keeps at least two weights in ψ_s. With `warm_start`, ψ begins as ψ_s, which the
features are trained to fit, and φ_i as the ψ of the client's first round. From random weights these slow heads need
thousands of steps to catch up with the features. The authors' alignment keeps the bias of ψ, which still favors the
frequent classes; by default it is dropped.

Use it where some classes are rare everywhere and each client meets its own mixture of them. The loss must be the
cross-entropy of the head's outputs. For the common model alone, it did no better than FedAvg in our trials.
Against FedAvg with a short fine-tuning on each client, the personal models won on MNIST and lost on Fashion-MNIST.
A held-out row of a class that its client has never seen has a loss of about 30, so judge small clients by accuracy.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import ArrayLike
from jaxtyping import Array, Float, PyTree

from ..core.arrays import _arrays as arrays
from ..core.errors import InputError, check_count, check_flag, check_fraction, check_positive
from ..core.results.calls import Calls
from ..core.running.setup import as_random_key
from ..core.tracing.layer_inputs import Layer
from ..distributed._schedules import ScalarOrSchedule
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.protocol.client import Client, run_optimizer_steps
from ..distributed.protocol.federation import Network, Reply
from ..parts._number_types import Count, Scalar
from ..parts.tuning.tuned import Default, are_defaults
from .clients import find_model_layers
from .local import ClientContext, FedAvg, LocalOptions, make_fed_avg_fields

__all__ = ["fed_loge", "sparse_classifier"]

_UNSEEN_PENALTY = 30.0  # subtracted from the bias of an unseen class: its probability is negligible, its loss finite
_REFINEMENT_RATE = 1e-4  # of Adam on the sparse classifier
_MAX_COSINE = 1 - 1e-5  # at ±1 the derivative of the arc cosine is infinite
_DEFAULT_NORM = Default(1.0)
_ALIGNED_NORM = Default(1.7)
_HEAD_RATE = 0.5  # slower heads lag behind the features; on digits 1 is no better
_CAUTIOUS_HEAD_RATE = 0.1  # where heads begin at random or a small γ makes the features large


class Heads(NamedTuple):
    """The server's memory: the `fixed` sparse head, and the `common` one. The last rows are the biases."""

    fixed: Float[Array, "inputs classes"]
    common: Float[Array, "inputs classes"]


class FedLoGe(FedAvg):
    """The method of `fed_loge`. Its local steps move a pair: the model, and the client's personal head.

    A client remembers that head; with `warm_start` it is zero until the client's first round.
    """

    minimizes: ClassVar[bool] = False
    needs_layers: ClassVar[bool] = True
    least_layers: ClassVar[int] = 2  # the norms of the head are in the units of its inputs

    norm: float
    aligned_norm: Scalar
    head_rate: Scalar
    sparsity: float = eqx.field(static=True)
    warm_start: bool = eqx.field(static=True, default=True)
    keeps_bias: bool = eqx.field(static=True, default=True)  # of the common head, when it is aligned
    released_rate: ArrayLike | None = None  # No step reads it, but checkpoints have it in their hashes.

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> Heads:
        head = _find_head(problem, x).matrix(x)
        weights = sparse_classifier(len(head) - 1, head.shape[1], self.sparsity, self.norm, key=key)
        with_zero_bias = jnp.pad(weights, ((0, 1), (0, 0)))
        return Heads(fixed=arrays.convert_like(with_zero_bias, head), common=head)

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        head = _find_head(client.problem, x).matrix(x)
        return arrays.zeros_like(head) if self.warm_start else head

    def make_server_extras(self, server: PyTree) -> PyTree:
        return server.fixed

    def local_start(self, context: ClientContext) -> PyTree:
        if not self.warm_start:
            return context.x, context.memory
        head = _find_head(context.client.problem, context.x)
        common = arrays.select_tree(context.client.round == 0, context.server_extras, head.matrix(context.x))
        return head.replaced(context.x, common), _personal_head(context.memory, common)

    def local_direction(self, context: ClientContext, y: PyTree, batch: Batch, key: Array) -> tuple[Array, PyTree]:
        """Compute the gradients for a local step of the feature layers and of the two trained heads.

        A head is the last layer of the classifier. The point y is a pair: the model with the common head, and the
        client's personal head. The feature layers are trained under a third, fixed head, which the server sends.

        Return the loss under the fixed head, and the gradients in the structure of y.
        """
        model, personal_head = y
        fixed_head = context.server_extras
        client = context.client
        head_layer = _find_head(client.problem, model)

        # JAX's compiler computes the features once, and drops the parts of these gradients that are not used.
        value, feature_gradient = client.gradient(head_layer.replaced(model, fixed_head), batch)
        common_gradient = client.layer_gradient(model, head_layer, batch)
        personal_gradient = client.layer_gradient(head_layer.replaced(model, personal_head), head_layer, batch)
        model_gradient = head_layer.replaced(feature_gradient, self.head_rate * common_gradient)
        return value, (model_gradient, self.head_rate * personal_gradient)

    def calls_per_step(self, x: PyTree) -> Calls:
        return Calls(local_gradient=3)

    def make_client_message(self, context: ClientContext, y: PyTree) -> tuple[PyTree, PyTree]:
        model, personal_head = y
        return optax.tree.sub(model, context.x), personal_head

    def train_locally(
        self, context: ClientContext, key: Array, order: Array | None = None, first: Count | None = None
    ) -> tuple[Reply, PyTree]:
        reply, (model, _) = super().train_locally(context, key, order, first)
        return reply, model

    def finish(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Give all classes of the common head the same norm, and remember the head as it was trained."""
        layer = _find_head(network.problem, x)
        trained = layer.matrix(x)
        aligned = _with_column_norms(trained, self.aligned_norm)
        if not self.keeps_bias:
            aligned = arrays.array_namespace(aligned).vstack([aligned[:-1], arrays.zeros_like(aligned[-1])])
        return layer.replaced(x, aligned), Heads(server.fixed, trained)

    def personal_model(self, client: Client, memory: PyTree, x: PyTree, server: PyTree) -> PyTree:
        """Build a client's own classifier by replacing the last layer of the model x with a personal head.

        A head is a matrix with a column for each class, and with the bias as its last row. The new head is the sum of
        the client's head, which `memory` holds, and the common head. The columns of the common head are first rescaled
        to the norms of the client's columns. A class that the client has never seen gets a very low bias.
        """
        xp = arrays.array_namespace(x)
        layer = _find_head(client.problem, x)
        client_head = _personal_head(memory, server.common) if self.warm_start else memory
        client_norms = xp.linalg.norm(client_head[:-1], axis=0)
        head = _with_column_norms(server.common, client_norms) + client_head

        is_unseen = self._find_unseen_classes(client, x, layer, head_template=memory)
        weights, bias = head[:-1], head[-1]
        return layer.replaced(x, xp.vstack([weights, bias - _UNSEEN_PENALTY * is_unseen]))

    def _find_unseen_classes(self, client: Client, x: PyTree, layer: Layer, head_template: PyTree) -> Array:
        """Return a mask of the classes that do not occur among a client's labels.

        Only the loss knows the labels, so its derivatives must reveal them. Take a head that always predicts one class.
        The derivative in the bias of any other class is then negative exactly if that class occurs.

        `layer` is the model's last layer, and `head_template` is a matrix with the shape and the type of a head.
        """

        def bias_gradient(predicted_class: int) -> Array:
            constant_head = np.zeros(head_template.shape)
            constant_head[-1, predicted_class] = _UNSEEN_PENALTY
            constant_model = layer.replaced(x, arrays.convert_like(constant_head, head_template))
            return client.layer_gradient(constant_model, layer)[-1]

        # Predicting class 0 reveals all other classes. Predicting class 1 reveals class 0.
        of_other_classes = bias_gradient(0)[1:]
        of_first_class = bias_gradient(1)[:1]
        return arrays.array_namespace(x).hstack([of_first_class, of_other_classes]) >= 0


def _find_head(problem: Sharded, x: PyTree) -> Layer:
    """Return the model's last layer. Raise `InputError` unless it can be the head of a classifier."""
    head = find_model_layers(problem, x)[-1]
    rows, classes = head.matrix(x).shape
    if head.bias_index is None or not 2 <= classes < rows:
        got = (
            "a last layer without a bias"
            if head.bias_index is None
            else f"a last layer of {rows - 1} × {classes} weights"
        )
        raise InputError(
            "x0", got, expected="one with a bias, an output for each of 2 or more classes, and no fewer inputs"
        )
    return head


def _personal_head(memory: Array, common: Array) -> Array:
    """Return a client's head, which is the common one until the client has taken part in a round."""
    return arrays.select_tree((memory != 0).any(), memory, common)


def _with_column_norms(head: Array, norms: Scalar) -> Array:
    """Rescale the weights of each class of a head to these norms. The bias stays the same."""
    xp = arrays.array_namespace(head)
    old_norms = xp.linalg.norm(head[:-1], axis=0)
    return xp.vstack([head[:-1] * arrays.convert_like(norms / xp.where(old_norms > 0, old_norms, 1), head), head[-1]])


def sparse_classifier(
    features: int, classes: int, sparsity: float = 0.6, norm: float = 1.0, *, steps: int = 10_000, key: Array | int = 0
) -> Float[Array, "features classes"]:
    """Build sparse weights for a last layer that is not trained, with equally long and widely spread columns.

    There is a column m_c for each of the C classes. The columns start as the vertices of a random regular simplex, so
    the cosine between any two is −1/(C − 1). The fraction `sparsity` of the entries is then fixed at 0. Finally,
    `steps` steps of Adam adjust the remaining entries to minimize

        Σ_c (‖m_c‖ − norm)² − mean_c (angle from m_c to the nearest other column).

    **Raises:** `InputError` if there are fewer features than classes, or if the sparsity would leave fewer than two
    nonzero weights per class.
    """
    check_count("classes", classes, 2)
    check_count("features", features, classes)
    check_count("steps", steps, 0)
    check_fraction("sparsity", sparsity)
    check_positive("norm", norm)
    zero_count = int(sparsity * features * classes)
    if zero_count > (features - 2) * classes:
        raise InputError(
            "sparsity", got=sparsity, expected=f"at most {1 - 2 / features:.3g}, which leaves 2 of {features} weights"
        )
    key = as_random_key(key, "sparse_classifier")

    return _fit_sparse_simplex((int(features), int(classes)), zero_count, 1.0 * norm, int(steps), key)


@jax.jit(static_argnums=0)
def _fit_sparse_simplex(shape: tuple[int, int], zero_count: Count, norm: Scalar, steps: Count, key: Array) -> Array:
    """Build a sparse matrix whose columns have equal norms and wide angles between them.

    The matrix has the `shape` (features, classes). Its columns start as the vertices of a randomly rotated regular
    simplex, with `zero_count` random entries set to 0. Adam then takes `steps` steps on the other entries to minimize

        Σ_c (‖column c‖ − norm)² − mean_c (angle from column c to the nearest other column).
    """
    _, classes = shape
    gaussian, random_scores = jax.random.normal(key, (2, *shape))
    basis, _ = jnp.linalg.qr(gaussian)
    simplex = (classes / (classes - 1)) ** 0.5 * basis @ (jnp.eye(classes) - 1 / classes)

    # The entries with the lowest scores become 0. An infinite score protects two entries in each column.
    is_protected = random_scores >= jnp.sort(random_scores, axis=0)[-2]
    scores = jnp.where(is_protected, jnp.inf, random_scores)
    is_kept = scores >= jnp.sort(scores.ravel())[zero_count]

    def objective(weights: Array, _step: Array) -> Array:
        sparse = weights * is_kept
        norms = jnp.linalg.norm(sparse, axis=0)

        # Subtracting 3 on the diagonal keeps a column from being its own nearest neighbor.
        cosines = (sparse / norms).T @ (sparse / norms) - 3 * jnp.eye(classes)
        nearest_cosines = jnp.clip(jnp.max(cosines, axis=0), -_MAX_COSINE, _MAX_COSINE)
        return jnp.sum((norms - norm) ** 2) - jnp.mean(jnp.arccos(nearest_cosines))

    start = simplex * is_kept
    fitted, _, _ = run_optimizer_steps(jax.value_and_grad(objective), start, optax.adam(_REFINEMENT_RATE), steps)
    return fitted


def fed_loge(
    step_size: ScalarOrSchedule | None = None,
    *,
    sparsity: float = 0.6,
    norm: float = _DEFAULT_NORM,
    aligned_norm: float = _ALIGNED_NORM,
    head_rate: float | None = None,
    warm_start: bool = True,
    **options: Unpack[LocalOptions],
) -> FedLoGe:
    """FedLoGe (Xiao et al. 2024), a method for `train` on classes of which some are rare.

    A head is the last dense layer of a classifier. The earlier layers are trained with a fixed sparse head. On their
    features, two more heads are trained: a common head, and a personal head for each client. In the result of `train`,
    `x` has the clients' personal models, and `common` has the common model.

    **Arguments:**
    - `sparsity`: β, the fraction of zeros in the fixed head.
    - `norm`: γ, the norm of each class's weights in the fixed head. With a larger γ, such as 2, the features learn
      faster.
    - `aligned_norm`: γ_g, the norm that each class's weights in the common head get at the end. The default is 1.7.
    - `head_rate`: a factor on the gradients of the common and the personal heads. The default is 0.5. It is 0.1 if you
      set `norm` or turn off `warm_start`. For γ < 1, choose γ²/10.
    - `warm_start`: whether the trained heads start from the fixed head. With False they start from the head of `x0`,
      as in the paper.
    - `step_size`, `options`: as for `fed_avg`.

    By default the bias of the common head is removed at the end. If you set `aligned_norm` or turn off `warm_start`,
    the bias is kept, as in the authors' code.

    **Returns:** a method for `train`, or a solver of `Clients` for `minimize`.

    **Raises:** `InputError` for a number out of range; and when a run begins, for a model whose last layer has no bias,
    one output only, or fewer inputs than outputs.

    **Example:** Three classes with a long tail, split over four clients.

    ```pycon
    >>> import equinox as eqx
    >>> import jax
    >>> import jax.numpy as jnp
    >>> import numpy as np
    >>> import optax
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> labels = rng.choice(3, size=(4, 100), p=[0.7, 0.2, 0.1])
    >>> clients = [(4 * np.eye(3)[y] + rng.normal(0, 0.5, (100, 3)), y) for y in labels]
    >>> model = eqx.nn.MLP(3, 3, width_size=16, depth=1, key=jax.random.key(0))
    >>> def loss(model, batch):
    ...     return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(model)(batch[0]), batch[1])
    >>> result = fl.federated.train(loss, model, clients, fl.federated.fed_loge(0.05), rounds=30, key=0)
    >>> print(jax.vmap(result.common)(4 * jnp.eye(3)).argmax(axis=1))
    [0 1 2]
    ```
    """
    check_fraction("sparsity", sparsity)
    check_flag("warm_start", warm_start)

    hashed_rate = _CAUTIOUS_HEAD_RATE if head_rate is None else head_rate
    if head_rate is None:
        head_rate = _HEAD_RATE if warm_start and are_defaults(norm) else _CAUTIOUS_HEAD_RATE
    check_positive("norm", norm)
    check_positive("aligned_norm", aligned_norm)
    check_positive("head_rate", head_rate)

    return FedLoGe(
        **make_fed_avg_fields(step_size, options),
        norm=1.0 * norm,
        aligned_norm=1.0 * aligned_norm,
        head_rate=1.0 * head_rate,
        sparsity=float(sparsity),
        warm_start=bool(warm_start),
        keeps_bias=not (warm_start and are_defaults(aligned_norm)),
        released_rate=1.0 * hashed_rate,
    )
