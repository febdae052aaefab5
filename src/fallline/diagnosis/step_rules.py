"""The rules of `diagnose` on the optimizer's steps: learning rate, batch size, weight decay, and units they kill."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

import numpy as np

from .evidence import (
    AS_IT_IS,
    COSTLY,
    DEAD,
    FASTER,
    FASTEST,
    GROWN,
    HALVED,
    HEAVY,
    KILLED,
    LARGER,
    LINEAR,
    MATTERS,
    MEASURED,
    NO_DECAY,
    NOISY,
    REGAINED,
    SLOWER,
    TRACE,
    UNSTABLE,
    UNTRIED,
    UPDATED,
    USUAL_BATCH,
    exceeds,
    helps,
    is_stuck,
    learns,
    most_dead,
    scale_of,
    weights_of,
)
from .result import Diagnosis, Finding, LayerReport, Trial

__all__ = ["blocking_layer", "dead", "decay", "heavy_decay", "noise", "slow"]


def blocking_layer(found: Diagnosis) -> LayerReport | None:
    """A dead layer, if nothing can be learned past it: no gradient is left, or none that depends on the inputs.

    Layers behind a dead one still have slopes, as biases do; then the loss shows that they are of no use.
    """
    layer, learns = most_dead(found.layers), any(layer.learns for layer in weights_of(found.layers))
    is_blind = layer.dead == layer.units and found.uninformed - found.loss.value < HALVED * scale_of(found)
    is_dead = layer.dead > 0 and layer.dead >= DEAD * layer.units
    if (
        layer.dead < layer.units
        and AS_IT_IS in found.revived
        and found.loss.value <= found.revived[AS_IT_IS].loss.value
    ):
        return None  # the few units that live do better than new ones
    return layer if is_dead and (found.noise_ratio == np.inf or not learns or is_blind) else None


def dead(found: Diagnosis, layer: LayerReport) -> list[Finding]:
    """A layer that blocks the training, after the steps that killed it if trials show them."""
    said = f"{layer.dead} of {layer.units} units of {layer.name} do not react to the data, and nothing is left to learn"
    advice = "initialize this layer again, and see how its units came to this: biases, inputs, a learning rate too high"
    is_killed = (
        SLOWER in found.revived and found.revived[SLOWER].gain.value >= 0
    )  # a larger batch speeds up a sound start too
    causes = too_large(found, found.revived, "from new weights, ") if is_killed else []
    grown = layer.size or 0.0
    if not causes and grown >= GROWN and any(_gains(found, found.revived).values()):
        large = f"the weights of {layer.name} are {grown:.3g} times as large as new ones, as after too large steps"
        causes = [_cause(found, large, found.batch_size < USUAL_BATCH, grown, GROWN)]
    if causes:
        advice = "initialize this layer again, after the change above"
    elif SLOWER in found.revived:
        said += f"; from new weights the loss is {found.revived[AS_IT_IS].loss} after {found.steps} steps"
        advice = "initialize this layer again: neither rate nor batch kills it, so see its first weights and its inputs"
    return [*causes, Finding("dead layer", said, advice, layer.dead / layer.units, DEAD, MEASURED)]


def noise(found: Diagnosis) -> list[Finding]:
    """Steps that are too large, because of the rate or of the batch."""
    if found.complete and not found.trials and found.edge is not None and found.edge.value >= UNSTABLE:
        said = f"the learning rate is {found.edge} times the largest stable one{UNTRIED}"
        source = "twice the edge at which trainings hover: J. Cohen et al., arXiv 2103.00065"
        return [dataclasses.replace(_cause(found, said, False, found.edge.value, UNSTABLE), source=source)]
    if causes := too_large(found, found.trials):
        return causes
    # Dead units and what smaller steps gain are signs of the same, and add up.
    layer, gains = most_dead(found.layers), _gains(found, found.trials)
    gain = max(gains.values())
    least = KILLED * (1 - gain / (REGAINED * scale_of(found))) if gain else KILLED
    if not gain or not layer.dead or layer.dead < least * layer.units:
        return _from_new_weights(found)
    said = f"{layer.dead} of {layer.units} units of {layer.name} are dead, as steps that are too large leave them"
    best = max(gains, key=gains.__getitem__)
    said += f"; with {best} the loss is {found.trials[best].gain} lower"
    return [_cause(found, said, _is_noisy(found), layer.dead / layer.units, least)]


def _from_new_weights(found: Diagnosis) -> list[Finding]:
    """Steps that have done lasting damage: smaller ones help only with new weights, and then beat the present ones."""
    if SLOWER not in found.revived:
        return []
    slower, usual = found.revived[SLOWER], found.revived[AS_IT_IS]
    lead = found.trials[AS_IT_IS].loss.value - slower.loss.value
    if not learns(found, slower) or lead < MATTERS * scale_of(found) or not exceeds(found, slower.gain, MATTERS):
        return []
    said = f"from new weights the loss is {usual.loss} after {found.steps} steps, and with {SLOWER} {slower.loss}"
    cause = _cause(found, said, False, slower.gain.value, MATTERS * scale_of(found))
    return [dataclasses.replace(cause, advice="lower the learning rate, three to ten times, and start again")]


def _is_noisy(found: Diagnosis) -> bool:
    """Whether to blame the batch where a larger batch and a smaller rate would both help.

    On a plateau noise hides the gradient with any batch. Then a small batch is the cheaper one to change.
    """
    return found.noise_ratio >= NOISY / 4 if found.batch_size < USUAL_BATCH else NOISY <= found.noise_ratio < np.inf


def _gains(found: Diagnosis, trials: Mapping[str, Trial]) -> dict[str, float]:
    """What smaller steps and a larger batch gain; 0 where that is uncertain or does not matter.

    The loss of an unchanged training goes up and down by chance, so that only half of a rise counts.
    """
    gains: dict[str, float] = dict.fromkeys((SLOWER, LARGER), 0.0)
    for name in gains.keys() & trials.keys():
        rise = trials[AS_IT_IS].loss.value - trials["now"].loss.value
        value, error = trials[name].gain
        matters = value - 2 * error > 0 and value >= MATTERS * scale_of(found)
        gains[name] = max(value / 2, value - max(rise, 0) / 2) if matters else 0.0
    return gains


def too_large(found: Diagnosis, trials: Mapping[str, Trial], prefix: str = "") -> list[Finding]:
    """Whether smaller steps, or steps with less noise, lead clearly further down."""
    if SLOWER not in trials:
        return []
    gains = _gains(found, trials)
    best, end = max(gains, key=gains.__getitem__), trials[AS_IT_IS].loss
    least = REGAINED * scale_of(found)
    if found.loss.value > MATTERS * scale_of(found):  # a loss that is next to 0 doubles by chance
        least = min(least, HALVED * abs(end.value))
    if np.isfinite(end.value) and gains[best] <= least:
        return []
    is_calmed = gains[LARGER] > 0 and trials[LARGER].loss.value <= max(found.uninformed, trials["now"].loss.value)
    is_noise = is_calmed and (not gains[SLOWER] or (_is_noisy(found) and (not prefix or best == LARGER)))
    said, shown = f"{prefix}after {found.steps} steps the loss is {end}", LARGER if is_noise else SLOWER
    if gains[shown]:
        said += f", and with {shown} it is {trials[shown].loss}"
    return [_cause(found, said, is_noise, gains[best] if np.isfinite(end.value) else np.inf, least)]


def _cause(found: Diagnosis, said: str, is_noise: bool, value: float, threshold: float) -> Finding:
    """Steps are too large: because of the rate, or of the noise."""
    if not is_noise:
        advice = "lower the learning rate, three to ten times"
        name = "learning rate too high"
    else:
        ratio, advice = found.noise_ratio, "enlarge the batch, or lower the learning rate"
        effect = "hides the gradient" if ratio == np.inf else f"is {ratio:.3g} times the squared gradient"
        said, name = f"{said}, and the noise of a batch of {found.batch_size} {effect}", "batch too small"
    if any(layer.dead for layer in found.layers):
        advice += "; dead units come back only with new weights"
    return Finding(name, said, advice, value, threshold, MEASURED)


def heavy_decay(found: Diagnosis) -> bool:
    """Whether weight decay is worth a trial. Where it has won, the weights and so the penalty are small."""
    if abs(found.loss.value) < MATTERS * scale_of(found) or not found.penalty or found.penalty < 0:
        return False  # a loss next to 0 has nothing to gain
    least, gained = HEAVY * abs(found.loss.value), found.uninformed - found.loss.value
    if found.trials and gained > REGAINED * scale_of(found) and not slow(found):
        least = min(least, COSTLY * gained)  # on noisy data most of the loss stays, whatever one does
    return found.penalty > max(least, MATTERS * scale_of(found)) or is_stuck(found)


def decay(found: Diagnosis) -> list[Finding]:
    """Weight decay, if the training does better without it."""
    if not helps(found, NO_DECAY, MATTERS / 2):
        return []
    gain = found.trials[NO_DECAY].gain
    said = f"weight decay acts like a penalty of {found.penalty:.2g}, against a loss of {found.loss}"
    said += f"; without it the loss is {gain} lower after {found.steps} steps"
    advice = "lower the weight decay, ten times"
    return [Finding("too much weight decay", said, advice, gain.value, MATTERS / 2 * scale_of(found), MEASURED)]


def slow(found: Diagnosis) -> list[Finding]:
    """A learning rate that could be far higher."""
    if FASTER not in found.trials:
        return []
    has_slope = found.noise_ratio < np.inf
    start, usual, fast = (found.trials[name].loss.value for name in ("now", AS_IT_IS, FASTER))
    gain, advice = found.trials[FASTER].gain, "raise the learning rate, three to ten times"
    if found.stands_still and helps(found, UPDATED, TRACE):
        gain, least = found.trials[UPDATED].gain, TRACE * scale_of(found)
        said = f"the rate is 0 or next to it, as at the end of a schedule; small steps of Adam lower the loss by {gain}"
        return [Finding("learning rate too low", said, "raise the learning rate", gain.value, least, MEASURED)]
    times = (start - fast) / (start - usual) if start > usual else np.inf
    if helps(found, FASTEST) and learns(found, trial := found.trials[FASTEST]):
        said = f"the model begins to learn only with {FASTEST}: the loss is then {trial.gain} lower"
        advice, least = "raise the learning rate, thirty to a hundred times", MATTERS * scale_of(found)
        return [Finding("learning rate too low", said, advice, trial.gain.value, least, MEASURED)]
    if gain.value <= (2 if has_slope else 3) * gain.error or times < LINEAR or start - fast <= gain.error:
        return []
    said = f"with ten times the rate the loss falls {times:.2g} times as far in {found.steps} steps"
    if times == np.inf:
        said = f"within {found.steps} steps the loss falls only with ten times the rate"
    return [Finding("learning rate too low", said, advice, times, LINEAR, "10 where the loss is linear in the step")]
