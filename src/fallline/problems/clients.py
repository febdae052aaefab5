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
    - `client`, `label`: the columns with the client of a row and with its class, as names or numbers. A fifth of each
      client's rows is held out for testing.
    - `features`: the columns to predict from, separated by commas. By default all other columns of numbers, except
      those that count the rows.
    - `read`: options of the table reader (`fallline.data.options.TableOptions`), such as `{"decimal": "comma"}`.

    **Raises:** `InputError` for a file that cannot be used, an unknown column, or a single class.
    """
    if data is None:
        inputs, row_classes, row_clients = watches()
        lines = np.arange(1, len(row_classes) + 1)
        readings = ()
    else:
        inputs, row_classes, row_clients, lines, reading = _read_examples(data, str(client), str(label), features, read)
        readings = (reading,)

    # From here on, `labels` and `owners` hold each row's index into `classes` and `client_names`.
    classes, labels = np.unique(row_classes, return_inverse=True)
    client_names, owners = np.unique(row_clients, return_inverse=True)
    if not 1 < len(classes) <= len(labels) / 2:
        raise InputError(
            "label", got=f"{label}, with {len(classes)} classes", expected="two or more, with several rows each"
        )

    splits = [
        split_held_out_rows(np.flatnonzero(owners == owner), _TEST_FRACTION, owner)
        for owner in range(len(client_names))
    ]
    train_rows = np.concatenate([rows for rows, _ in splits])
    test_rows = np.concatenate([rows for _, rows in splits])
    if not len(test_rows):
        raise InputError(
            "client", got=f"{client}, which differs in every row", expected="a column with several rows of each client"
        )

    inputs = as_default_float(inputs)
    center = inputs[train_rows].mean(axis=0)
    is_varying = np.ptp(inputs[train_rows], axis=0) > 0
    scale = np.where(is_varying, inputs[train_rows].std(axis=0), 1)

    def start(key: Array) -> PyTree:
        """Draw the first layer by He's rule. The output layer starts at zero."""
        return {
            "center": center,
            "scale": scale,
            "in": jax.random.normal(key, (len(center), _HIDDEN_UNITS)) * (2 / len(center)) ** 0.5,
            "in_bias": jnp.zeros(_HIDDEN_UNITS),
            "out": jnp.zeros((_HIDDEN_UNITS, len(classes))),
            "out_bias": jnp.zeros(len(classes)),
        }

    def check_predictions(x: PyTree) -> np.ndarray:
        """Return for each test row whether the network `x` predicts its class."""
        scores = np.asarray(_compute_scores(x, inputs[test_rows]))
        return np.argmax(scores, axis=1) == labels[test_rows]

    def measure(x: PyTree) -> dict[str, float]:
        """Return the test accuracy over all clients, and that of the worst client."""
        is_right = check_predictions(x)
        test_owners = owners[test_rows]
        accuracies = [(is_right[test_owners == owner].mean(), client_names[owner]) for owner in np.unique(test_owners)]
        worst_accuracy, worst_client = min(accuracies)
        return {
            f"share right of {len(test_rows)} held-out rows": is_right.mean(),
            f"that of the worst client, {worst_client}": worst_accuracy,
        }

    def judge(solution: Solution) -> Solution:
        """Call a converged run a poor fit unless it beats the most frequent class by two standard errors."""
        accuracy = check_predictions(solution.x).mean()
        baseline = np.bincount(labels).max() / len(labels)
        standard_error = np.sqrt(baseline * (1 - baseline) / len(test_rows))
        if not solution.status.converged or accuracy > baseline + 2 * standard_error:
            return solution
        cause = f"{accuracy:.0%} of the held-out rows are right, and {baseline:.0%} by one class for all"
        return override_termination(solution, Ending.POOR_FIT, cause)

    def outputs(x: PyTree) -> dict[str, OutputFile]:
        """Tabulate the predicted class of each row with its probability."""
        probabilities = np.asarray(jax.nn.softmax(_compute_scores(x, inputs)))
        predicted = classes[probabilities.argmax(axis=1)]
        is_held_out = np.isin(np.arange(len(labels)), test_rows)
        header = ["line", str(client), str(label), "predicted", "probability", "held out"]
        columns = [lines, client_names[owners], classes[labels], predicted, probabilities.max(axis=1), is_held_out]
        return {"predictions.csv": OutputFile("the predicted class of each row", OutputTable(header, columns))}

    source = "ten people's watches" if data is None else Path(data).name
    sizes = f"{len(client_names)} clients, {len(labels)} rows, {len(center)} features"
    return Instance(
        problem=Clients(_losses, [(inputs[rows], labels[rows]) for rows, _ in splits], _BATCH_SIZE),
        start=start,
        description=f"A classifier for {source}: {sizes}.",
        answer=f"a network with a score for each class: {', '.join(map(str, classes))}",
        measure=measure,
        solver=fed_speed(),
        stop=decrease(1e-3, 10),
        judge=judge,
        readings=readings,
        outputs=outputs,
    )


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
