"""The rules of `diagnose`, on numbers that are made by hand."""

import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest

from fallline.core.models import Layer
from fallline.diagnosis.diagnose import Diagnosis, LayerReport, Trial
from fallline.diagnosis.evidence import (
    HIGHER_RATE_TRIAL,
    HIGHEST_RATE_TRIAL,
    LARGER_BATCH_TRIAL,
    LOWER_RATE_TRIAL,
    LOWEST_RATE_TRIAL,
    NO_DECAY_TRIAL,
    PERTURBED_WEIGHTS_TRIAL,
    RESCALED_WEIGHTS_TRIAL,
    SINGLE_BATCH_TRIAL,
    STANDARDIZED_INPUTS_TRIAL,
    UNCHANGED_TRIAL,
    UPDATE_ALL_WEIGHTS_TRIAL,
)
from fallline.diagnosis.layers import reinitialize_parameters
from fallline.diagnosis.measurements import Estimate
from fallline.diagnosis.rules import derive_findings, derive_suspicions
from fallline.diagnosis.step_rules import has_heavy_decay, suggest_higher_rate

HIGH = "learning rate too high"
LOW = "learning rate too low"
BATCH = "batch too small"
DEAD_FRACTION = "dead layer"
DECAY = "too much weight decay"
START = "bad initialization"
LABELS = "labels unrelated to inputs"
NOTHING = "not learning"
LAYERS = Layer("conv.weight", slice(0, 80), (10, 2, 2, 2), 0), Layer("conv.bias", slice(80, 90), (10, 1, 1), 0)
INPUTS = np.random.default_rng(0).normal(size=(8, 3))

# Losses: now, as it is, with a tenth of the rate, eight times the batch, ten times the rate. That of zeros is 1.
LEVEL = (0.4, 0.4, 0.4, 0.4, 0.9)
MILD = (0.4, 0.42, 0.36, 0.37, 0.9)
STUCK = (1, 1, 1, 1, 1.1)
DIVERGING = (0.4, *[np.inf] * 4)
JUMPY = (0.4, 0.4, 0.3, 0.3, 0.9)
CREEPING = (0.8, 0.79, 0.8, 0.79, 0.7)
FRESH = (1, 0.5, 0.9, 0.4)


def training(data=INPUTS, is_fresh=False):
    model = SimpleNamespace(flat=np.asarray, point=np.asarray)
    x = np.float32([0.5] * 80 + [-20] * 10)
    stage = {"is_fresh": is_fresh, "has_schedule_ended": False}
    return SimpleNamespace(x=x, size=90, layers=LAYERS, batches=[data], model=model, optimizer=None, **stage)


def diagnosis(losses=LEVEL, revived=(), dead=0, noise=2, batch=64, penalty=0, edge=None, unit=1, shift=0, **others):
    """Shuffled labels have the loss `chance`. `remedies` are the losses of further trials, `anew` from new weights."""
    remedies = others.pop("remedies", {})
    chance = others.pop("chance", 1)
    anew = others.pop("anew", {})

    def measured(value):
        return Estimate(unit * value, unit * 0.001)

    def trials(losses, more):
        named = (
            dict(
                zip(
                    ("now", UNCHANGED_TRIAL, LOWER_RATE_TRIAL, LARGER_BATCH_TRIAL, HIGHER_RATE_TRIAL),
                    losses,
                    strict=False,
                )
            )
            | more
        )
        return {
            name: Trial(50, measured(a + shift), measured(losses[1] - a if a < np.inf else 0), measured(chance - a))
            for name, a in named.items()
        }

    now = (losses or LEVEL)[0]
    facts = {"size": 1.4, "moved": 0.01, **others}
    return Diagnosis(
        **dict.fromkeys(("largest", "smallest", "trace", "eigenvalues", "descent", "kinks", "seconds")),
        findings=(),
        loss=measured(now + shift),
        uninformed=unit * (1 + shift),
        dependence=measured(chance - now),
        signal=Estimate(unit**2, 0),
        noise=Estimate(unit**2 * noise, 0),
        preconditioned=None,
        edge=edge and Estimate(edge, 0),
        penalty=unit * penalty,
        trials=trials(losses, remedies),
        revived=trials(revived, anew),
        layers=tuple(LayerReport(layer.name, layer.shape, None, dead < 10, 10, dead, 0, **facts) for layer in LAYERS),
        batch_size=batch,
        steps=50,
        complete=True,
    )


def judged(data=INPUTS, **given):
    return derive_findings(diagnosis(**given), training(data))


LARGE_INPUTS = (100 * INPUTS, INPUTS[:, 0])
CASES = {
    "sound": ({}, []),
    "smaller steps gain": ({"losses": JUMPY}, [HIGH]),
    "much noise": ({"losses": JUMPY, "noise": 30}, [BATCH]),
    "some noise, usual batch": ({"losses": JUMPY, "noise": 8}, [HIGH]),
    "some noise, small batch": ({"losses": JUMPY, "noise": 8, "batch": 8}, [BATCH]),
    "a rise by chance": ({"losses": (0.4, 0.5, 0.4, 0.4, 0.9)}, []),
    "all trials diverge": ({"losses": DIVERGING}, []),
    "all but a far smaller rate diverge": ({"losses": DIVERGING, "remedies": {LOWEST_RATE_TRIAL: 0.4}}, [HIGH]),
    "dead units, and only the rate helps": ({"losses": (0.4, 0.42, 0.36, 0.42, 0.9), "dead": 2, "noise": 30}, [HIGH]),
    "light decay, whose removal helps by chance": ({"losses": JUMPY, "remedies": {NO_DECAY_TRIAL: 0.36}}, [HIGH]),
    "dead, and new units do no better": ({"losses": STUCK, "revived": STUCK, "dead": 10}, [NOTHING]),
    "only faster to the loss of guessing": ({"losses": (1.01, 1.009, 1.01, 1.009, 1)}, [NOTHING]),
    "a mild gain": ({"losses": MILD}, []),
    "a few dead units": ({"dead": 2}, []),
    "a mild gain and a few dead units": ({"losses": MILD, "dead": 2}, [HIGH]),
    "many dead units, and nothing helps": ({"dead": 5, "revived": FRESH}, []),
    "many dead units, and new ones live with smaller steps": ({"dead": 5, "revived": (1, 0.5, 0.3)}, [HIGH]),
    "born dead, no trials": ({"losses": (), "dead": 5}, []),
    "born dead and slow": ({"losses": CREEPING, "dead": 5}, [LOW]),
    "a larger rate only rises less": ({"losses": (0.4, 0.42, 0.41, 0.42, 0.41)}, []),
    "unstable, no trials": ({"losses": (), "edge": 14}, []),
    "at the edge, no trials": ({"losses": (), "edge": 1.1}, []),
    "dead by its bias": ({"losses": STUCK, "revived": FRESH, "dead": 10}, [DEAD_FRACTION]),
    "dead with grown weights": ({"losses": STUCK, "revived": FRESH, "dead": 10, "size": 12}, [DEAD_FRACTION]),
    "killed again": ({"losses": STUCK, "revived": (1, 1, 0.5, 1), "dead": 10}, [HIGH, DEAD_FRACTION]),
    "one unit beats new ones": ({"revived": FRESH, "dead": 9}, []),
    "decay whose removal helps": ({"penalty": 0.06, "remedies": {NO_DECAY_TRIAL: 0.37}}, [DECAY]),
    "decay whose removal does not": ({"penalty": 0.6, "remedies": {NO_DECAY_TRIAL: 0.4}}, []),
    "zeros have a loss near 0": ({"losses": (0.4, 0.4, 0.39, 0.39, 0.9), "shift": -0.99}, []),
    "large targets": ({"losses": (), "data": (INPUTS, 100 * INPUTS)}, []),
    "large inputs": ({"data": LARGE_INPUTS, "remedies": {STANDARDIZED_INPUTS_TRIAL: 0.3}}, ["badly scaled inputs"]),
    "large inputs that the model scales": ({"data": LARGE_INPUTS, "remedies": {STANDARDIZED_INPUTS_TRIAL: 0.9}}, []),
    "large weights": ({"size": 20, "remedies": {RESCALED_WEIGHTS_TRIAL: 0.2}}, [START]),
    "large weights, and a higher rate does as well": (
        {"losses": CREEPING, "size": 13, "remedies": {RESCALED_WEIGHTS_TRIAL: 0.71}},
        [LOW],
    ),
    "large weights that are better than small ones": ({"size": 20, "remedies": {RESCALED_WEIGHTS_TRIAL: 0.6}}, []),
    "large weights that learn, and a higher rate does as well within the errors": (
        {"losses": (0.7, 0.45, 0.65, 0.45, 0.101), "size": 13, "remedies": {RESCALED_WEIGHTS_TRIAL: 0.1}},
        [],
    ),
    "weights made large by the steps": (
        {"losses": JUMPY, "size": 9, "moved": 2, "remedies": {RESCALED_WEIGHTS_TRIAL: 0.2}},
        [HIGH],
    ),
    "idle layers that matter": ({"idle": True, "remedies": {UPDATE_ALL_WEIGHTS_TRIAL: 0.3}}, ["no update"]),
    "idle layers that do not": ({"idle": True, "remedies": {UPDATE_ALL_WEIGHTS_TRIAL: 0.4}}, []),
    "at chance": ({"losses": STUCK}, [NOTHING]),
    "only the frequencies of the classes": ({"losses": LEVEL, "chance": 0.4}, [NOTHING]),
    "at chance, but about to learn": ({"losses": (1, 0.6, 0.9, 0.6, 1)}, []),
    "at chance, and one batch is memorized": ({"losses": STUCK, "remedies": {SINGLE_BATCH_TRIAL: 0.2}}, [LABELS]),
    "at chance, and not even one batch": ({"losses": STUCK, "remedies": {SINGLE_BATCH_TRIAL: 1}}, [NOTHING]),
    "at chance, unlike new weights": (
        {"losses": STUCK, "revived": FRESH, "remedies": {SINGLE_BATCH_TRIAL: 0.2}},
        [START],
    ),
    "at chance, until the rate is far higher": ({"losses": STUCK, "remedies": {HIGHEST_RATE_TRIAL: 0.5}}, [LOW]),
    "learning, but far behind new weights": ({"losses": (0.8, 0.8, 0.8, 0.8, 0.9), "revived": FRESH}, [START]),
    "collapsed by decay": (
        {
            "losses": STUCK,
            "revived": STUCK,
            "anew": {NO_DECAY_TRIAL: 0.5},
            "remedies": {NO_DECAY_TRIAL: 1, SINGLE_BATCH_TRIAL: 0.2},
        },
        [DECAY],
    ),
    "collapsed by large steps": ({"losses": STUCK, "revived": (1, 1, 0.5)}, [HIGH]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_findings_in_any_unit_of_the_loss(case):
    given, expected = CASES[case]
    for unit in (1e-6, 1, 1e6):
        found = judged(**given, unit=unit)
        assert [finding.name for finding in found] == expected
        assert all((finding.value >= finding.threshold) != (finding.name == NOTHING) for finding in found)


@pytest.mark.parametrize(
    ("given", "is_tried"),
    [
        ({"losses": (0.004,) * 4 + (0.9,), "penalty": 0.05}, False),
        ({"penalty": 0.03}, False),
        ({"penalty": 0.06}, True),
        ({"losses": (0.6, 0.59, 0.6, 0.59, 0.5), "penalty": 0.06}, False),
        ({"penalty": 0.06, "shift": -2}, True),
        ({"losses": STUCK, "penalty": 1e-4}, True),
    ],
)
def test_decay_is_tried_where_it_is_heavy_or_nothing_is_learned(given, is_tried):
    assert has_heavy_decay(diagnosis(**given)) == is_tried


def test_the_all_clear_needs_trials_that_moved():
    verdicts = [diagnosis(**given).verdict for given in ({}, {"losses": ()}, {"moved": 0})]
    assert verdicts == ["nothing wrong", "inconclusive", "inconclusive"]


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ({"losses": (), "edge": 14}, HIGH),
        ({"losses": (), "dead": 10}, DEAD_FRACTION),
        ({"losses": DIVERGING}, "divergence"),
    ],
)
def test_a_sign_without_a_trial_that_helps_is_a_suspicion_and_no_all_clear(given, name):
    found = diagnosis(**given)
    assert not derive_findings(found, training())
    found = dataclasses.replace(found, suspicions=derive_suspicions(found, training()))
    assert [sign.name for sign in found.suspicions] == [name] and found.verdict == "inconclusive"


@pytest.mark.parametrize(("loss", "expected"), [(0.3, ["saddle"]), (0.4, [])])
def test_negative_curvature_is_a_saddle_only_if_noise_on_the_weights_helps(loss, expected):
    found = diagnosis(remedies={PERTURBED_WEIGHTS_TRIAL: loss})
    found = dataclasses.replace(found, descent=Estimate(0.2, 0.01), signal=Estimate(0, 1))
    assert [finding.name for finding in derive_findings(found, training())] == expected and not derive_suspicions(
        found, training()
    )


def test_the_all_clear_needs_a_model_that_does_as_well_as_new_weights():
    def verdict(now, anew):
        found = diagnosis((now, now - 0.1, now, now - 0.1, now))
        found = dataclasses.replace(found, anew=Trial(50, Estimate(anew, 0.001), Estimate(now - anew, 0.001)))
        found = dataclasses.replace(found, findings=derive_findings(found, training()))
        return dataclasses.replace(found, suspicions=derive_suspicions(found, training())).verdict

    assert [verdict(0.4, 0.5), verdict(0.5, 0.4), verdict(0.9, 0.4)] == ["nothing wrong", "inconclusive", "not trained"]


def test_the_rate_is_not_blamed_for_a_small_gain_or_where_no_step_was_made():
    assert not judged(losses=(0.4, 0.397, 0.4, 0.397, 0.389))
    found = diagnosis((1, 0.9, 0.99, 0.9, 0.3))
    assert [derive_findings(found, training(is_fresh=a))[0].name for a in (False, True)] == [LOW, "not trained"]


@pytest.mark.parametrize(
    ("losses", "is_held_back"),
    [
        ((0.25, 0.21, 0.24, 0.21, 0.1), False),
        ((0.25, 0.24, 0.25, 0.24, 0.21), False),
        ((0.25, 0.245, 0.25, 0.245, 0.2), True),
        ((0.8, 0.75, 0.8, 0.75, 0.4), True),
    ],
)
def test_a_higher_rate_that_only_speeds_up_a_training_well_under_way_is_a_note(losses, is_held_back):
    assert [finding.name for finding in judged(losses=losses)] == [LOW] * is_held_back
    assert len(suggest_higher_rate(diagnosis(losses))) == (not is_held_back)


def test_a_sentence_has_the_gain_that_was_measured_or_what_was_ruled_out():
    said = judged(losses=MILD, dead=2)[0].sentence
    assert "2 of 10 units of conv.weight" in said and "with a tenth of the rate the loss is 0.06 ± 0.001 lower" in said
    said = judged(losses=STUCK, revived=STUCK, remedies={NO_DECAY_TRIAL: 1})[0].sentence
    assert all(name in said for name in (LOWER_RATE_TRIAL, HIGHER_RATE_TRIAL, NO_DECAY_TRIAL, "new weights"))


def test_the_new_bias_of_a_convolution_is_zero():
    new = reinitialize_parameters(training(), np.ones(90, bool))
    assert not new[80:].any() and new[:80].std() == pytest.approx(0.5, rel=0.25)


def test_new_weights_that_lead_within_their_error_do_not_blame_the_start():
    found = diagnosis((0.8, 0.8, 0.8, 0.8, 0.9), FRESH)
    uncertain = dataclasses.replace(found.revived[UNCHANGED_TRIAL], loss=Estimate(0.5, 0.25))
    blurred = dataclasses.replace(found, revived={**found.revived, UNCHANGED_TRIAL: uncertain})
    assert [finding.name for finding in derive_findings(found, training())] == [START]
    assert START not in [finding.name for finding in derive_findings(blurred, training())]
