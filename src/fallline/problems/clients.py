"""Train a classifier on a table whose rows belong to several clients, who share nothing but models and sums.

    f(x) = mean over all rows of the cross-entropy + 0.001/2 ‖weights‖²

for a network with 64 hidden ReLUs. Its inputs are (row − center)/scale; both are part of x, and are not trained.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float, Int, PyTree

from ..core.errors import InputError
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.stopping import decrease
from ..data.classes import watches
from ..federated.clients import Clients, split_held_out_rows
from ..federated.fed_speed import fed_speed
from .instance import Instance, OutputFile, OutputTable, as_default_float, override_termination

if TYPE_CHECKING:
    from ..data.examples import LabeledExamples

__all__ = ["clients"]

_HIDDEN_UNITS = 64
_WEIGHT_DECAY = 0.001
_BATCH_SIZE = 32
_TEST_FRACTION = 0.2


def clients(
    data: str | None = None,
    client: str = "client",
    label: str = "label",
    features: str | Sequence[str] | None = None,
    read: Mapping[str, Any] | None = None,
) -> Instance:
    """Federated learning: train one classifier on the rows of several clients, without pooling them.

    **Arguments:**
    - `data`: a table whose header names its columns. By default ten people's watches during seven exercises.
    - `client`, `label`: the columns that give each row's client and each row's class. Their entries may be names or
      numbers. A fifth of each client's rows is held out for testing.
    - `features`: the columns to predict from, separated by commas. By default all other columns of numbers, except
      those that count the rows.
    - `read`: options of the table reader (`fallline.data.options.TableOptions`), such as `{"decimal": "comma"}`.

    **Raises:** `InputError` for a file that cannot be used, an unknown column, or a single class.
    """
    if data is None:
        feature_matrix, row_classes, row_clients = watches()  # the built-in data set of smartwatch recordings
        lines = np.arange(1, len(row_classes) + 1)
        read_summaries = ()
    else:
        examples = _read_examples(data, str(client), str(label), features, read)
        feature_matrix, row_classes, row_clients, lines, read_summary = examples
        read_summaries = (read_summary,)

    class_names, class_ids = np.unique(row_classes, return_inverse=True)
    client_names, client_ids = np.unique(row_clients, return_inverse=True)
    max_classes = len(row_classes) / 2  # On average, a class needs at least two rows.
    if not 1 < len(class_names) <= max_classes:
        got = f"{label}, with {len(class_names)} classes"
        raise InputError("label", got=got, expected="two or more, with several rows each")

    train_rows_by_client, test_rows = _split_rows_by_client(client_ids, len(client_names))
    if not len(test_rows):
        got = f"{client}, which differs in every row"
        raise InputError("client", got=got, expected="a column with several rows of each client")

    inputs = as_default_float(feature_matrix)
    center, scale = _measure_standardization(inputs[np.concatenate(train_rows_by_client)])

    def check_predictions(x: PyTree) -> np.ndarray:
        """Return a mask of the test rows whose class the network `x` predicts correctly."""
        scores = np.asarray(_compute_scores(x, inputs[test_rows]))
        return np.argmax(scores, axis=1) == class_ids[test_rows]

    def outputs(x: PyTree) -> dict[str, OutputFile]:
        """Tabulate the predicted class of each row with its probability."""
        probabilities = np.asarray(jax.nn.softmax(_compute_scores(x, inputs)))
        predicted = class_names[probabilities.argmax(axis=1)]
        confidence = probabilities.max(axis=1)
        is_held_out = np.isin(np.arange(len(class_ids)), test_rows)
        header = ["line", str(client), str(label), "predicted", "probability", "held out"]
        columns = [lines, client_names[client_ids], class_names[class_ids], predicted, confidence, is_held_out]
        return {"predictions.csv": OutputFile("the predicted class of each row", OutputTable(header, columns))}

    def start(key: Array) -> PyTree:
        return _draw_network(key, center, scale, class_count=len(class_names))

    def measure(x: PyTree) -> dict[str, float]:
        return _measure_accuracy(check_predictions(x), client_ids[test_rows], client_names)

    def judge(solution: Solution) -> Solution:
        return _judge_against_majority_class(solution, check_predictions(solution.x), class_ids)

    source = "ten people's watches" if data is None else Path(data).name
    sizes = f"{len(client_names)} clients, {len(class_ids)} rows, {len(center)} features"
    return Instance(
        problem=Clients(_losses, [(inputs[rows], class_ids[rows]) for rows in train_rows_by_client], _BATCH_SIZE),
        start=start,
        description=f"A classifier for {source}: {sizes}.",
        answer=f"a network with a score for each class: {', '.join(map(str, class_names))}",
        measure=measure,
        solver=fed_speed(),  # the federated method FedSpeed
        stop=decrease(tolerance=1e-3, window=10),
        judge=judge,
        readings=read_summaries,
        outputs=outputs,
    )


def _split_rows_by_client(client_ids: np.ndarray, client_count: int) -> tuple[list[np.ndarray], np.ndarray]:
    """Hold out a fixed random fraction of each client's rows for testing.

    `client_ids` has the number of each row's client. Return the indices of each client's training rows, and the indices
    of all test rows together.
    """
    train_rows_by_client = []
    test_rows_by_client = []
    for client_id in range(client_count):
        client_rows = np.flatnonzero(client_ids == client_id)
        train_rows, test_rows = split_held_out_rows(client_rows, _TEST_FRACTION, client_id)
        train_rows_by_client.append(train_rows)
        test_rows_by_client.append(test_rows)
    return train_rows_by_client, np.concatenate(test_rows_by_client)


def _measure_standardization(inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the standard deviation of each column. A constant column gets the deviation 1."""
    center = inputs.mean(axis=0)
    is_varying = np.ptp(inputs, axis=0) > 0
    return center, np.where(is_varying, inputs.std(axis=0), 1)


def _draw_network(key: Array, center: np.ndarray, scale: np.ndarray, class_count: int) -> PyTree:
    """Initialize a network with one hidden layer, which standardizes its inputs by `center` and `scale`.

    The first layer is drawn by He's rule. The output layer starts at zero.
    """
    feature_count = len(center)
    return {
        "center": center,
        "scale": scale,
        "in": jax.random.normal(key, (feature_count, _HIDDEN_UNITS)) * (2 / feature_count) ** 0.5,
        "in_bias": jnp.zeros(_HIDDEN_UNITS),
        "out": jnp.zeros((_HIDDEN_UNITS, class_count)),
        "out_bias": jnp.zeros(class_count),
    }


def _measure_accuracy(is_right: np.ndarray, client_ids: np.ndarray, client_names: np.ndarray) -> dict[str, float]:
    """Return the test accuracy over all clients, and the test accuracy of the worst client.

    For each test row, `is_right` says whether the prediction is correct, and `client_ids` has the index of the row's
    client in `client_names`.
    """
    accuracies = []
    for client_id in np.unique(client_ids):
        accuracies.append((is_right[client_ids == client_id].mean(), client_names[client_id]))
    worst_accuracy, worst_client = min(accuracies)
    return {
        f"share right of {len(is_right)} held-out rows": is_right.mean(),
        f"that of the worst client, {worst_client}": worst_accuracy,
    }


def _judge_against_majority_class(solution: Solution, is_right: np.ndarray, class_ids: np.ndarray) -> Solution:
    """Call a converged run a poor fit unless it beats the most frequent class by two standard errors.

    `is_right` says for each test row whether the prediction is correct. `class_ids` has the classes of all rows.
    """
    accuracy = is_right.mean()
    baseline = np.bincount(class_ids).max() / len(class_ids)
    standard_error = np.sqrt(baseline * (1 - baseline) / len(is_right))
    if not solution.status.converged or accuracy > baseline + 2 * standard_error:
        return solution
    cause = f"{accuracy:.0%} of the held-out rows are right, and {baseline:.0%} by one class for all"
    return override_termination(solution, Ending.POOR_FIT, cause)


def _compute_scores(x: PyTree, rows: Float[Array | np.ndarray, "rows features"]) -> Float[Array, "rows classes"]:
    """Apply the network `x` to rows of features. No gradient reaches its `center` and `scale`."""
    inputs = jax.lax.stop_gradient((rows - x["center"]) / x["scale"])
    hidden = jax.nn.relu(inputs @ x["in"] + x["in_bias"])
    return hidden @ x["out"] + x["out_bias"]


def _losses(x: PyTree, batch: tuple[Float[Array, "rows features"], Int[Array, " rows"]]) -> Float[Array, " rows"]:
    """Return the cross-entropy of the network `x` on each row of a batch, plus the weight decay."""
    rows, labels = batch
    decay = _WEIGHT_DECAY / 2 * (jnp.sum(x["in"] ** 2) + jnp.sum(x["out"] ** 2))
    return optax.softmax_cross_entropy_with_integer_labels(_compute_scores(x, rows), labels) + decay


def _read_examples(
    data: str, client: str, label: str, features: str | Sequence[str] | None, read: Mapping[str, Any] | None
) -> LabeledExamples:
    """Read the features, the class and the client of each row from the table in the file `data`."""
    from ..data.examples import read_examples
    from ..data.table import read_table

    if features is not None:
        names = features if isinstance(features, list | tuple) else str(features).split(",")
        features = [str(name).strip() for name in names]
    return read_examples(read_table(str(data), read, "--data"), client, label, features)
