"""The rules of `diagnose`, on numbers that are made by hand."""

from types import SimpleNamespace

import numpy as np
import pytest

from fallline.diagnosis.diagnose import Diagnosis, LayerReport, Trial
from fallline.diagnosis.measurements import Estimate, renewed
from fallline.diagnosis.rules import AS_IT_IS, FASTER, LARGER, SLOWER, findings
from fallline.diagnosis.training import Layer

HIGH, LOW, BATCH = "learning rate too high", "learning rate too low", "batch too small"
DEAD, DECAY = "dead layer", "too much weight decay"
LAYERS = Layer("conv.weight", slice(0, 80), (10, 2, 2, 2), 0), Layer("conv.bias", slice(80, 90), (10, 1, 1), 0)
INPUTS = np.random.default_rng(0).normal(size=(8, 3))

# Losses: now, as it is, with a tenth of the rate, eight times the batch, ten times the rate. That of zeros is 1.
LEVEL, MILD, STUCK = (0.4, 0.4, 0.4, 0.4, 0.9), (0.4, 0.42, 0.36, 0.37, 0.9), (1, 1, 1, 1, 1.1)
JUMPY, CREEPING, FRESH = (0.4, 0.4, 0.3, 0.3, 0.9), (0.8, 0.79, 0.8, 0.79, 0.7), (1, 0.5, 0.9, 0.4)


def training(grown=1.0, bias=0.0, data=INPUTS):
    x = np.float32([grown / 2] * 80 + [bias] * 10)  # He's weights for 8 inputs have the size 1/2
    return SimpleNamespace(x=x, size=90, layers=LAYERS, batches=[data], moved=np.add)


def judged(losses=LEVEL, revived=(), dead=0, noise=2, batch=64, penalty=0, edge=None, unit=1, shift=0, **others):
    def measured(value):
        return Estimate(unit * value, unit * 0.001)

    def trials(losses):
        named = zip(("now", AS_IT_IS, SLOWER, LARGER, FASTER), losses, strict=False)
        return {name: Trial(50, measured(a + shift), measured(losses[1] - a if a < np.inf else 0)) for name, a in named}

    found = Diagnosis(
        **dict.fromkeys(("findings", "largest", "smallest", "trace", "eigenvalues", "descent", "kinks", "seconds")),
        loss=measured((losses or LEVEL)[0] + shift),
        uninformed=unit * (1 + shift),
        signal=Estimate(unit**2, 0),
        noise=Estimate(unit**2 * noise, 0),
        preconditioned=None,
        edge=edge and Estimate(edge, 0),
        penalty=unit * penalty,
        trials=trials(losses),
        revived=trials(revived),
        layers=tuple(LayerReport(layer.name, layer.shape, None, dead < 10, 10, dead, 0) for layer in LAYERS),
        batch_size=batch,
        steps=50,
        complete=True,
    )
    return findings(found, training(**others))


CASES = {
    "sound": ({}, []),
    "decay beside a loss next to 0": ({"losses": (0.004,) * 4 + (0.9,), "penalty": 0.05}, []),
    "smaller steps gain": ({"losses": JUMPY}, [HIGH]),
    "much noise": ({"losses": JUMPY, "noise": 30}, [BATCH]),
    "some noise, usual batch": ({"losses": JUMPY, "noise": 8}, [HIGH]),
    "some noise, small batch": ({"losses": JUMPY, "noise": 8, "batch": 8}, [BATCH]),
    "a rise by chance": ({"losses": (0.4, 0.5, 0.4, 0.4, 0.9)}, []),
    "all trials diverge": ({"losses": (0.4, *[np.inf] * 4)}, [HIGH]),
    "a mild gain": ({"losses": MILD}, []),
    "a few dead units": ({"dead": 2}, []),
    "a mild gain and a few dead units": ({"losses": MILD, "dead": 2}, [HIGH]),
    "many dead units": ({"dead": 5}, [HIGH]),
    "born dead, no trials": ({"losses": (), "dead": 5}, []),
    "born dead and slow": ({"losses": CREEPING, "dead": 5}, [LOW]),
    "killed and slow": ({"losses": CREEPING, "dead": 5, "grown": 9}, [HIGH]),
    "a larger rate only rises less": ({"losses": (0.4, 0.42, 0.41, 0.42, 0.41)}, []),
    "unstable, no trials": ({"losses": (), "edge": 14}, [HIGH]),
    "at the edge, no trials": ({"losses": (), "edge": 1.1}, []),
    "dead by its bias": ({"losses": STUCK, "revived": FRESH, "dead": 10, "bias": -20}, [DEAD]),
    "dead with grown weights": ({"losses": STUCK, "revived": FRESH, "dead": 10, "grown": 9}, [HIGH, DEAD]),
    "killed again": ({"losses": STUCK, "revived": (1, 1, 0.5, 1), "dead": 10}, [HIGH, DEAD]),
    "one unit beats new ones": ({"revived": FRESH, "dead": 9}, [HIGH]),
    "light decay": ({"penalty": 0.03}, []),
    "costly decay": ({"penalty": 0.06}, [DECAY]),
    "the same decay while slow": ({"losses": CREEPING, "penalty": 0.06}, [LOW]),
    "costly decay, negative loss": ({"penalty": 0.06, "shift": -2}, [DECAY]),
    "zeros have a loss near 0": ({"losses": (0.4, 0.4, 0.39, 0.39, 0.9), "shift": -0.99}, []),
    "all losses are 0": ({"losses": STUCK, "shift": -1}, []),
    "large targets": ({"data": (INPUTS, 100 * INPUTS[:, 0])}, []),
    "large inputs": ({"data": (100 * INPUTS, INPUTS[:, 0])}, ["badly scaled inputs"]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_findings_in_any_unit_of_the_loss(case):
    given, expected = CASES[case]
    for unit in (1e-6, 1, 1e6):
        found = judged(**given, unit=unit)
        assert [finding.name for finding in found] == expected
        assert all(finding.value >= finding.threshold for finding in found)


def test_a_sentence_has_the_gain_that_was_measured():
    said = judged(MILD, dead=2)[0].sentence
    assert "2 of 10 units of conv.weight" in said and "with a tenth of the rate the loss is 0.06 ± 0.001 lower" in said


def test_the_new_bias_of_a_convolution_is_zero():
    new = renewed(training(bias=-20), np.ones(90, bool))
    assert not new[80:].any() and new[:80].std() == pytest.approx(0.5, rel=0.25)
