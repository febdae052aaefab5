"""Every method of `train`, with its defaults, on columns in their own units: against least squares in NumPy."""

import equinox as eqx
import jax
import numpy as np
import optax
import pytest

from fallline import distributed as fd
from fallline import federated as ff
from units.harness import PLAIN, VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended]

DRAW = np.random.default_rng(0)
TABLE = DRAW.normal(size=(4, 60, 3)) + 0.3 * DRAW.normal(size=(4, 1, 3))
TARGETS = 10 + TABLE @ [1.0, -2.0, 1.5] + 0.5 * DRAW.normal(size=(4, 60))
CLASSES = np.digitize(TABLE @ [1.0, -2.0, 1.5], [-1, 1])
# These share a compiled program.
RAW = [variant for variant in VARIANTS if variant.factors[0] != 1 and not variant.whole]
METHODS = {
    "fed_avg": ff.fed_avg,
    "fed_prox": ff.fed_prox,
    "scaffold": ff.scaffold,
    "fed_nova": ff.fed_nova,
    "fed_speed": ff.fed_speed,
    "fed_curricula": ff.fed_curricula,
    "ferret": ff.ferret,
    "fot": ff.fot,
    "fed_zo": ff.fed_zo,
    "fzoos": lambda: ff.fzoos(active=1, features=50, nearest=30),
    "co2": fd.co2,
    "dadao": fd.dadao,
    "extra": fd.extra,
    "unreliable_network": fd.unreliable_network,
    "decentralized_noise": fd.decentralized_noise,
}
# An attack and privacy both cost accuracy. A private method may not measure the units of the inputs.
ATTACKED = {"fed_adversarial": ff.fed_adversarial}
ONLY_FLAGGED = {"diff2": lambda: fd.diff2(epsilon=50.0, clip=20.0)}


def squares(x, batch):
    return (batch[0] @ x["w"] + x["b"] - batch[1]) ** 2 / 2


def clients_of(variant, targets):
    rows = variant.given(TABLE.reshape(-1, 3))
    return [(rows[60 * i : 60 * (i + 1)], own) for i, own in enumerate(targets)]


def excess(variant, weights, offset):
    """The squared error over the least one."""
    rows = variant.values(TABLE.reshape(-1, 3))
    y = TARGETS.ravel()
    design = np.column_stack([(rows - rows.mean(0)) / rows.std(0), np.ones(len(y))])
    errors = rows @ np.asarray(weights, float) + float(offset) - y
    return errors @ errors / np.linalg.lstsq(design, y)[1][0]


def regress(variant, method, **options):
    start = {"w": np.zeros(3), "b": np.zeros(())}
    return ff.train(squares, start, clients_of(variant, TARGETS), method, held_out=0, key=0, evaluate=True, **options)


@pytest.mark.parametrize("name", METHODS | ATTACKED | ONLY_FLAGGED)
def test_a_regression(name):
    # its rounds are costly
    is_flagged = name in ONLY_FLAGGED
    options = {"rounds": 32} if name == "fzoos" else {}
    for variant in VARIANTS if name == "fed_avg" else RAW:
        check(
            variant,
            lambda variant=variant: regress(variant, (METHODS | ATTACKED | ONLY_FLAGGED)[name](), **options),
            lambda fit, variant=variant: excess(variant, fit.x["w"], fit.x["b"]) < (1.15 if name in METHODS else 3),
            only_flagged=is_flagged,
        )


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_a_model_in_one_vector(variant):
    def fitted():
        return ff.train(fd.linear_loss(), np.zeros(4), clients_of(variant, TARGETS), held_out=0)

    check(variant, fitted, lambda fit: excess(variant, fit.x[:3], fit.x[3]) < 1.15)


@pytest.mark.parametrize("variant", VARIANTS, ids=str)
def test_a_step_size_that_is_given_fails_aloud(variant):
    def is_right(fit):
        return excess(variant, fit.x["w"], fit.x["b"]) < 1.15

    check(variant, lambda: regress(variant, ff.fed_avg(0.1)), is_right, only_flagged=True)


def cross_entropy(model, batch):
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(model)(batch[0]), batch[1])


@pytest.mark.filterwarnings("ignore:64-bit numbers")
@pytest.mark.parametrize(("method", "depth"), [(ff.fed_avg, 0), (ff.fed_speed, 1), (ff.fed_loge, 1)])
def test_a_classifier_from_random_weights_is_as_good_as_on_standardized_columns(method, depth):
    start = eqx.nn.MLP(3, 3, 16, depth, key=jax.random.key(0))

    def fitted(variant):
        return ff.train(cross_entropy, start, clients_of(variant, CLASSES), method())

    def accuracy(variant, fit):
        scores = jax.vmap(fit.common)(variant.values(TABLE.reshape(-1, 3)).astype(np.float32))
        return np.mean(np.argmax(scores, axis=1) == CLASSES.ravel())

    # The common head of FedLoGe is realigned at the end, which costs accuracy in any units.
    least = accuracy(PLAIN, fitted(PLAIN)) - 0.05 if method is ff.fed_loge else 0.9
    for variant in RAW:
        check(variant, lambda v=variant: fitted(v), lambda fit, v=variant: accuracy(v, fit) > least)


@pytest.mark.filterwarnings("ignore:64-bit numbers")
@pytest.mark.parametrize("variant", RAW, ids=str)
def test_the_baseline_of_a_classifier_is_the_entropy_of_its_classes(variant):
    start = eqx.nn.MLP(3, 3, 16, 0, key=jax.random.key(0))
    fit = ff.train(cross_entropy, start, clients_of(variant, CLASSES), held_out=0)
    frequencies = np.bincount(CLASSES.ravel()) / CLASSES.size
    assert fit.baseline == pytest.approx(-frequencies @ np.log(frequencies), rel=1e-3)
