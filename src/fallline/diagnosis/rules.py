"""The verdict of `diagnose`: rules that turn its numbers into what is wrong, and what to try next."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ..core import trees
from .result import Diagnosis, Finding, LayerReport, Trial
from .training import Layer, Training, is_weight

__all__ = ["Finding", "blocking_layer", "findings"]

# ---- thresholds, with their sources ------------------------------------------------------------------
# "measured": on planted faults, by `benchmarks/diagnosis/planted_faults.py`.
DEAD = 0.9  # units of a layer that do not depend on the data (measured)
KILLED = 0.4  # the same, in a training that goes on: too large steps did it (measured)
GROWN = 2.0  # size of a dead layer's weights over that of new ones: it died in the training (measured)
UNEVEN = 30.0  # ratio of the sizes of inputs (LeCun et al., Efficient BackProp, 1998, 4.3: they should be equal)
HALVED = 0.5  # of the loss: a trial gains more (measured)
NOISY = 20.0  # noise over slope, squared, from which on the batch is to blame, and not the rate (measured)
USUAL_BATCH = 32  # smaller ones are to blame with a quarter of that noise (Bengio, arXiv 1206.5533, 3.1.1: the default)
MATTERS = 0.02  # of the loss of a network whose weights are all 0: smaller gains are no fault (measured)
REGAINED = 0.07  # of the same: a trial gains more where a rate or a batch does harm (measured)
LINEAR = 3.0  # times as far down with ten times the rate; 10 where the loss is linear in the step
HEAVY = 0.2  # weight decay as a penalty, as a part of the loss (measured)
COSTLY = 0.08  # the same, as a part of what a training that has leveled off has gained (measured)
LOWER = 0.02  # decrease of the loss along the most negative curvature (measured)
UNSTABLE = 2.0  # rate over the largest stable one: sound trainings hover at 1 (Cohen et al., arXiv 2103.00065)

_MEASURED = "measured on planted faults"

AS_IT_IS, SLOWER, FASTER, LARGER = "as it is", "a tenth of the rate", "ten times the rate", "eight times the batch"


def findings(found: Diagnosis, training: Training) -> list[Finding]:
    """What is wrong, causes before their effects."""
    blocking = blocking_layer(found)
    if blocking is not None:  # then the rest says nothing
        return [*_inputs(training), *_dead(found, blocking, training)]
    # Decay makes weights small, and so steps large beside them. Steps that do damage make weights and penalty large.
    layer = _most_dead(found.layers)
    is_damaged = layer.dead >= KILLED / 2 * layer.units or found.loss.value >= found.uninformed
    noise, decay = _noise(found, training), _decay(found)
    harm = noise + decay if is_damaged else decay + noise
    slow = [] if noise else _slow(found)  # what large steps have damaged, larger ones may move faster: no advice
    return [*_inputs(training), *_copies(found, training), *harm, *slow, *_curvature(found)]


def _scale(found: Diagnosis) -> float:
    """What gains are compared with: the loss of a network of zeros, or the way from there to a loss below 0."""
    return max(abs(found.uninformed), found.uninformed - found.loss.value) or abs(found.loss.value)


def _most_dead(layers: Sequence[LayerReport]) -> LayerReport:
    """The layer with the largest part of dead units: of equal ones the last, since no slope passes through it."""
    return max(reversed(_weights(layers)), key=lambda layer: layer.dead / max(layer.units, 1))


def _weights(layers: Sequence[LayerReport]) -> Sequence[LayerReport]:
    """The layers without their biases."""
    return [layer for layer in layers if is_weight(layer.name, layer.shape)] or layers


def blocking_layer(found: Diagnosis) -> LayerReport | None:
    """A dead layer, if nothing can be learned past it: no slope is left, or none that depends on the inputs.

    Layers behind a dead one still have slopes, as biases do; then the loss shows that they are of no use.
    """
    layer, learns = _most_dead(found.layers), any(layer.learns for layer in _weights(found.layers))
    is_blind = layer.dead == layer.units and found.uninformed - found.loss.value < HALVED * _scale(found)
    is_dead = layer.dead > 0 and layer.dead >= DEAD * layer.units
    if layer.dead < layer.units and found.revived and found.loss.value <= found.revived[AS_IT_IS].loss.value:
        return None  # the few units that live do better than new ones
    return layer if is_dead and (found.noise_ratio == np.inf or not learns or is_blind) else None


def _dead(found: Diagnosis, layer: LayerReport, training: Training) -> list[Finding]:
    said = f"{layer.dead} of {layer.units} units of {layer.name} do not react to the data, and nothing is left to learn"
    advice = "initialize this layer again, and see how its units came to this: biases, inputs, a learning rate too high"
    is_killed = found.revived and found.revived[SLOWER].gain.value >= 0  # a larger batch speeds up a sound start too
    causes = _too_large(found, found.revived, "from new weights, ") if is_killed else []
    grown = _size(training, found.layers.index(layer))
    if not causes and grown >= GROWN and found.revived and any(_gains(found, found.revived).values()):
        large = f"the weights of {layer.name} are {grown:.3g} times as large as new ones, as after too large steps"
        causes = [_cause(found, large, found.batch_size < USUAL_BATCH, grown, GROWN)]
    if causes:
        advice = "initialize this layer again, after the change above"
    elif found.revived:
        said += f"; from new weights the loss is {found.revived[AS_IT_IS].loss} after {found.steps} steps"
        advice = "initialize this layer again: neither rate nor batch kills it, so see its first weights and its inputs"
    return [*causes, Finding("dead layer", said, advice, layer.dead / layer.units, DEAD, _MEASURED)]


def _size(training: Training, i: int) -> float:
    """The root mean square of the weights of layer `i`, relative to that of He's initial ones."""
    layer, weights = training.layers[i], np.asarray(trees.flatten(training.x), np.float64)
    return float(np.linalg.norm(weights[layer.place]) / np.sqrt(2 * (layer.shape[layer.units] if layer.shape else 1)))


def _inputs(training: Training) -> list[Finding]:
    ratio, said = max(map(_unevenness, *_columns(training.batches)), default=(1.0, ""))  # tokens have no size
    if ratio < UNEVEN:
        return []
    advice = "subtract the mean of each input and divide it by its standard deviation, if the model does not do so"
    source = "Y. LeCun et al., Efficient BackProp, 1998, section 4.3"
    return [Finding("badly scaled inputs", said, advice, ratio, UNEVEN, source)]


def _columns(batches: list[Any]) -> tuple[list[str], list[np.ndarray]]:
    """Each floating array of the batches, with its name; none of zeros and ones, which have no unit.

    An array of one number for each example, beside wider ones, is taken for the targets.
    """
    leaves = [jax.tree_util.tree_leaves_with_path(batch) for batch in batches]
    names = ["batch" + jax.tree_util.keystr(path) for path, _ in leaves[0]]
    arrays = [np.concatenate([found[i][1] for found in leaves]) for i in range(len(names))]
    floating = [i for i, a in enumerate(arrays) if np.issubdtype(a.dtype, np.floating) and np.any(a * (a - 1))]
    if wide := [i for i, a in enumerate(arrays) if a.size > len(a)]:
        floating = [i for i in floating if i in wide]
    return [names[i] for i in floating], [arrays[i] for i in floating]


def _unevenness(name: str, array: np.ndarray) -> tuple[float, str]:
    """How far the sizes of an input are from each other, or all of them from 1; and what to say about it."""
    if array.ndim == 2:
        sizes = np.sqrt(np.mean(np.square(array, dtype=np.float64), axis=0))
        sizes = np.where(sizes > 0, sizes, np.nan)
        if np.isfinite(sizes).any():
            largest, usual = int(np.nanargmax(sizes)), float(np.nanmedian(sizes))
            ratio = float(sizes[largest]) / usual
            if ratio >= UNEVEN:
                return ratio, f"{name}[:, {largest}] is {ratio:.3g} times as large as most columns"
    size = float(np.sqrt(np.mean(np.square(array, dtype=np.float64))))
    ratio = max(size, 1 / size) if size > 0 else 1.0
    return ratio, f"{name} has the size {size:.3g} (root mean square)"


def _copies(found: Diagnosis, training: Training) -> list[Finding]:
    both = zip(found.layers, training.layers, strict=True)
    copied = [layer for layer, place in both if layer.copies and _is_read(place, training.layers)]
    if not copied:
        return []
    layer = copied[0]
    said = f"{layer.copies} of {layer.units} units of {layer.name} are copies of others, and learn the same"
    advice = "add a little noise to the weights: copies never separate by themselves"
    return [Finding("saddle", said, advice, layer.copies, 1, "equal units have equal gradients")]


def _is_read(layer: Layer, layers: Sequence[Layer]) -> bool:
    """Whether others have inputs for its units. Outputs may be equal, such as those of classes without examples."""
    width = layer.shape[layer.units]
    inputs = [np.delete(other.shape, other.units) for other in layers if other is not layer and len(other.shape) > 1]
    return any(np.any(lengths % width == 0) for lengths in inputs)


def _curvature(found: Diagnosis) -> list[Finding]:
    fall, least = found.descent, max(LOWER * abs(found.loss.value), MATTERS * _scale(found))
    if fall is None or fall.value - 2 * fall.error < least or found.noise_ratio < np.inf:
        return []  # where a slope is left, the way on is downhill
    said = f"along one direction of negative curvature the loss falls by {fall}, both ways"
    advice = "add a little noise to the weights"
    return [Finding("saddle", said, advice, fall.value, least, _MEASURED)]


def _noise(found: Diagnosis, training: Training) -> list[Finding]:
    if not found.trials and found.edge is not None and found.edge.value >= UNSTABLE:
        said = f"the learning rate is {found.edge} times the largest stable one"
        source = "twice the edge at which trainings hover: J. Cohen et al., arXiv 2103.00065"
        return [dataclasses.replace(_cause(found, said, False, found.edge.value, UNSTABLE), source=source)]
    if causes := _too_large(found, found.trials):
        return causes
    # Dead units and what smaller steps gain are signs of the same, and add up.
    layer, gains = _most_dead(found.layers), _gains(found, found.trials) if found.trials else {}
    gain = max(gains.values(), default=0.0)
    least = KILLED * (1 - gain / (REGAINED * _scale(found))) if gain else KILLED
    if not layer.dead or layer.dead < least * layer.units:
        return []
    if not gain and not _faster_harms(found) and _size(training, found.layers.index(layer)) < GROWN:
        return []  # nothing points to the steps: deep and narrow networks begin with that many dead units
    said = f"{layer.dead} of {layer.units} units of {layer.name} are dead, as steps that are too large leave them"
    if gain:
        best = max(gains, key=gains.__getitem__)
        said += f"; with {best} the loss is {found.trials[best].gain} lower"
    return [_cause(found, said, _is_noisy(found), layer.dead / layer.units, least)]


def _faster_harms(found: Diagnosis) -> bool:
    """Whether ten times the rate was tried, and lost as much as a rate that does harm."""
    if not found.trials:
        return False
    return found.trials[FASTER].loss.value - found.trials[AS_IT_IS].loss.value > REGAINED * _scale(found)


def _is_noisy(found: Diagnosis) -> bool:
    """Whether to blame the batch where a larger batch and a smaller rate would both help.

    On a plateau noise hides the slope with any batch. Then a small batch is the cheaper one to change.
    """
    return found.noise_ratio >= NOISY / 4 if found.batch_size < USUAL_BATCH else NOISY <= found.noise_ratio < np.inf


def _gains(found: Diagnosis, trials: Mapping[str, Trial]) -> dict[str, float]:
    """What smaller steps and a larger batch gain; 0 where that is uncertain or does not matter.

    The loss of an unchanged training goes up and down by chance, so that only half of a rise counts.
    """
    rise, gains = trials[AS_IT_IS].loss.value - trials["now"].loss.value, {}
    for name in (SLOWER, LARGER):
        value, error = trials[name].gain
        matters = value - 2 * error > 0 and value >= MATTERS * _scale(found)
        gains[name] = max(value / 2, value - max(rise, 0) / 2) if matters else 0.0
    return gains


def _too_large(found: Diagnosis, trials: Mapping[str, Trial], prefix: str = "") -> list[Finding]:
    """Whether smaller steps, or steps with less noise, lead clearly further down."""
    if not trials:
        return []
    gains = _gains(found, trials)
    best, end = max(gains, key=gains.__getitem__), trials[AS_IT_IS].loss
    least = REGAINED * _scale(found)
    if found.loss.value > MATTERS * _scale(found):  # a loss that is next to 0 doubles by chance
        least = min(least, HALVED * abs(end.value))
    if np.isfinite(end.value) and gains[best] <= least:
        return []
    diverged = trials[LARGER].loss.value > max(found.uninformed, trials["now"].loss.value)
    helps = gains[LARGER] > 0 and not diverged
    is_noise = helps and (not gains[SLOWER] or (_is_noisy(found) and (not prefix or best == LARGER)))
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
        noise = "hides the slope" if ratio == np.inf else f"is {ratio:.3g} times the slope, squared"
        said, name = f"{said}, and the noise of a batch of {found.batch_size} {noise}", "batch too small"
    if any(layer.dead for layer in found.layers):
        advice += "; dead units come back only with new weights"
    return Finding(name, said, advice, value, threshold, _MEASURED)


def _decay(found: Diagnosis) -> list[Finding]:
    if abs(found.loss.value) < MATTERS * _scale(found):
        return []  # a loss next to 0 has nothing to gain
    least, gained = HEAVY * abs(found.loss.value), found.uninformed - found.loss.value
    if found.trials and gained > REGAINED * _scale(found) and not _slow(found):
        least = min(least, COSTLY * gained)  # on noisy data most of the loss stays, whatever one does
    least = max(least, MATTERS * _scale(found))
    if found.penalty is None or not found.penalty > least:
        return []
    said = f"weight decay acts like a penalty of {found.penalty:.2g} on the weights, beside a loss of {found.loss}"
    advice = "lower the weight decay, ten times"
    return [Finding("too much weight decay", said, advice, found.penalty, least, _MEASURED)]


def _slow(found: Diagnosis) -> list[Finding]:
    if not found.trials:
        return []
    has_slope = found.noise_ratio < np.inf
    start, slow, fast = (found.trials[name].loss.value for name in ("now", AS_IT_IS, FASTER))
    gain, advice = found.trials[FASTER].gain, "raise the learning rate, three to ten times"
    if has_slope and start == slow == fast:
        said = f"{found.steps} steps do not change the loss: the rate is 0 or next to it, as at the end of a schedule"
        return [Finding("learning rate too low", said, advice, 0.0, 0.0, "a slope is left")]
    times = (start - fast) / (start - slow) if start > slow else np.inf
    if gain.value <= (2 if has_slope else 3) * gain.error or times < LINEAR or fast >= start:
        return []
    said = f"with ten times the rate the loss falls {times:.2g} times as far in {found.steps} steps"
    if times == np.inf:
        said = f"within {found.steps} steps the loss falls only with ten times the rate"
    return [Finding("learning rate too low", said, advice, times, LINEAR, "10 where the loss is linear in the step")]
