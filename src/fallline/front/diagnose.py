"""`diagnose` says what holds back the training of a network, and what to try next.

Mini-batch training never aims at a gradient of zero, so that `certify` has nothing to say about it. Here the questions
are others: is it noise or slope that is left, how far is the learning rate from the edge of stability, is there a
direction that would still gain, are there units that do nothing? And the last one is answered by trial: the optimizer
goes on for some steps as it is, and again with a smaller rate, a larger one, and a larger batch.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core import trees
from ..core.errors import InputError, check_count, check_positive
from ..core.progress import Bar, check_progress, interruptible
from . import measuring
from .measuring import Estimate, Stopped, estimate
from .training import Layer, Run, Training

__all__ = ["Diagnosis", "Finding", "LayerReport", "Trial", "diagnose", "examine"]

# ---- thresholds, with their sources ------------------------------------------------------------------
# "measured": on planted faults, by `benchmarks/planted_faults.py`.
DEAD = 0.9  # units of a layer that do not depend on the data (measured)
KILLED = 0.4  # the same, in a training that goes on: too large steps did it (measured)
UNEVEN = 30.0  # ratio of the sizes of inputs (LeCun et al., Efficient BackProp, 1998, 4.3: they should be equal)
HALVED = 0.5  # of the loss: a trial gains more (measured)
NOISY = 7.0  # noise over slope, squared, from which on the batch is to blame, and not the rate (measured)
MATTERS = 0.02  # of the loss of a network whose weights are all 0: smaller gains are no fault (measured)
REGAINED = 0.07  # of the same: a trial gains more where a rate or a batch does harm (measured)
LINEAR = 4.0  # times as far down with ten times the rate; 10 where the loss is linear in the step
HEAVY = 0.2  # weight decay as a penalty, as a part of the loss (measured)
COSTLY = 0.08  # the same, as a part of what a training that has leveled off has gained (measured)
LOWER = 0.02  # decrease of the loss along the most negative curvature (measured)

_PROBES, _CURVATURE_BATCHES, _SAME = 8, 4, 1e-3

AS_IT_IS, SLOWER, FASTER, LARGER = "as it is", "a tenth of the rate", "ten times the rate", "eight times the batch"
_TRIALS = {AS_IT_IS: (1.0, 1), SLOWER: (0.1, 1), FASTER: (10.0, 1), LARGER: (1.0, 8)}  # rate, batches in a step


@dataclasses.dataclass(frozen=True)
class Finding:
    """One thing that is wrong.

    `name`: such as "learning rate too high"; `sentence`: what was measured; `advice`: the next thing to try; `value`
    and `threshold`: the number that decided, and from where on it does; `source`: where the threshold comes from.
    """

    name: str
    sentence: str
    advice: str
    value: float
    threshold: float
    source: str


@dataclasses.dataclass(frozen=True)
class Trial:
    """Some more `steps` of the optimizer. `loss`: after them; `gain`: how much lower it is than after as many steps
    without a change.
    """

    steps: int
    loss: Estimate
    gain: Estimate


@dataclasses.dataclass(frozen=True)
class LayerReport:
    """`trace` of the layer's block of the Hessian; `learns`: whether the data change its slopes; `units`, and how many
    of them are `dead` or `copies` of others.

    Units that no weights could make react do not count: a head that the loss does not use, a token that no batch has.
    """

    name: str
    shape: tuple[int, ...]
    trace: Estimate | None
    learns: bool
    units: int
    dead: int
    copies: int


@dataclasses.dataclass(frozen=True)
class Diagnosis:
    """What `diagnose` found. `verdict` is the name of the first of `findings`, or "nothing wrong".

    All numbers are means with a standard error. Curvatures are eigenvalues of the Hessian of the loss.
    - `loss`; `uninformed`: that of a network whose weights are all 0, a scale for gains.
    - `signal`: the squared norm of the expected gradient; `noise`: the mean squared distance of the gradient of one
      batch from it.
    - `largest`, `smallest`: curvature along the two extreme directions, measured on batches that did not determine
      them; `trace`; `eigenvalues`: the largest ones.
    - `edge`: the learning rate in use, divided by the largest stable one for gradients without noise. None without an
      optimizer, and for one whose steps do not depend linearly on the gradient (Lion, Muon).
    - `penalty`: ½λ‖x‖² for the λ that the optimizer's weight decay amounts to.
    - `descent`: how much lower the loss is along the most negative curvature.
    - `kinks`: how many units sit on the kink of their activation (a ReLU at 0), each counted once for each example of
      the batches that the curvature is measured on. None where that cannot be known, as in PyTorch.
    - `trials`: a `Trial` for each change of the training; the one named "now" made no step.
    - `revived`: where a layer is dead, the same trials from new weights in place of those that no longer learn.
    - `layers`: a `LayerReport` for each array of parameters.
    - `complete`: False after a time limit or Ctrl-C; then some numbers are None.
    """

    findings: tuple[Finding, ...]
    loss: Estimate
    uninformed: float
    signal: Estimate
    noise: Estimate
    largest: Estimate | None
    smallest: Estimate | None
    trace: Estimate | None
    eigenvalues: tuple[float, ...]
    edge: float | None
    penalty: float | None
    descent: Estimate | None
    kinks: int | None
    trials: Mapping[str, Trial]
    revived: Mapping[str, Trial]
    layers: tuple[LayerReport, ...]
    batch_size: int
    steps: int
    complete: bool
    seconds: float

    @property
    def verdict(self) -> str:
        if self.findings:
            return self.findings[0].name
        return "nothing wrong" if self.complete else "interrupted"

    @property
    def noise_ratio(self) -> float:
        """`noise` over `signal`; infinite where no slope can be told from the noise."""
        return measuring.noise_ratio(self.signal, self.noise)

    def as_dict(self) -> dict[str, Any]:
        """Everything as plain values, for JSON."""
        return {"verdict": self.verdict, **dataclasses.asdict(self)}

    def __str__(self) -> str:
        lines = [self.verdict]
        lines += [line for finding in self.findings for line in (f"  {finding.sentence}", f"  → {finding.advice}")]
        table = self.table()
        width = max(len(name) for name, _ in table) + 3
        return "\n".join([*lines, "", *(f"{name:{width}}{words}" for name, words in table)])

    def table(self) -> list[tuple[str, str]]:
        """The numbers in words: name and value."""
        ratio = self.noise_ratio
        noise = "no slope left above it" if np.isinf(ratio) else f"{ratio:.3g} times the slope, squared"
        rows = [("loss", str(self.loss)), (f"noise of a batch of {self.batch_size}", noise)]
        if self.edge is not None:
            rows.append(("learning rate", f"{self.edge:.2g} of the largest stable one"))
        if self.penalty:
            rows.append(("weight decay", f"a penalty of {self.penalty:.2g}"))
        if self.largest is not None and self.smallest is not None:
            rows.append(("curvature", f"from {self.smallest} to {self.largest}"))
        if self.trace is not None:
            rows.append(("trace of the Hessian", str(self.trace)))
        if self.descent is not None:
            falls = self.descent.value > 2 * self.descent.error
            rows.append(("along negative curvature", f"the loss falls by {self.descent}" if falls else "no gain"))
        if self.kinks is not None:
            said = f"{self.kinks:,}, each counted once for each example: the curvature does not describe them"
            rows.append(("units on their kink", said if self.kinks else "none: the curvature holds"))
        for name, trial in self.trials.items():
            rows.append((f"loss {name}" if not trial.steps else f"{trial.steps} steps, {name}", str(trial.loss)))
        for name, trial in self.revived.items():
            rows.append((f"from new weights, {name}", str(trial.loss)))
        return rows


def diagnose(
    loss: Callable[..., Any],
    model: PyTree,
    batches: Any,
    optimizer: Any = None,
    optimizer_state: Any = None,
    *,
    steps: int = 50,
    eigenvalues: int = 1,
    key: Any = 0,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Diagnosis:
    """Find out what holds back the training of a network. Nothing that is passed is changed.

    **Arguments:**
    - `loss`: `loss(model, batch, key)` returns the mean loss over a batch; `key` is for dropout and may be left out.
    - `model`: an Equinox or Flax NNX model, or any pytree of parameters, as it is now.
    - `batches`: a sequence of batches or a loader, with the batch size of the training. 20 are enough. Up to 64 are
      read, or of small ones up to 512, until there are 2,048 examples.
    - `optimizer`, `optimizer_state`: the Optax transformation and its present state, or Flax NNX's `Optimizer`. Without
      a state it begins anew; without an optimizer only the model is examined.
    - `steps`: the length of each trial, in steps of the optimizer; 0 for none.
    - `eigenvalues`: how many of the Hessian's largest ones to compute.
    - `key`: a key of `jax.random`, or a seed, for the loss and the probes.
    - `seconds`: a time limit. After it, or after the first Ctrl-C, the diagnosis has what is known so far.
    - `progress`: a bar on stderr; `"auto"` shows it in a terminal after a second.

    **Returns:** a `Diagnosis`: `print` it.

    **Raises:** `InputError` for batches that are not alike or not finite, for a loss that fails, is no scalar, or is
    not finite on a batch, and for the state of another optimizer or model.
    """
    training = Training(loss, model, batches, optimizer, optimizer_state, key)
    return examine(training, steps, eigenvalues, seconds, progress)


def examine(training: Training, steps: int, eigenvalues: int, seconds: float | None, progress: bool | str) -> Diagnosis:
    """The diagnosis of a training, whatever library its model comes from."""
    clock = time.perf_counter()
    check_count("steps", steps, 0)
    check_count("eigenvalues", eigenvalues, 1)
    if seconds is not None:
        check_positive("seconds", seconds)
    check_progress(progress)
    if any(map(jnp.iscomplexobj, jax.tree.leaves(training.x))):
        raise InputError("model", "complex parameters", "real ones")
    if (count := len(training.batches)) < 3:
        expected = "at least 3, and better 20: the noise is measured between them"
        raise InputError("batches", f"{count} of equal shape", expected)
    with interruptible() as interrupted, closing(Bar("diagnose", _work(training, steps), progress)) as bar:
        done = 0

        def tick() -> None:
            nonlocal done
            done += 1
            bar.update(done, "gradients")
            if interrupted() or (seconds is not None and time.perf_counter() - clock > seconds):
                raise Stopped

        facts = _examine(training, int(steps), int(eigenvalues), tick)
    found = Diagnosis(**facts, findings=(), seconds=time.perf_counter() - clock)
    return dataclasses.replace(found, findings=tuple(_findings(found, training)))


def _work(training: Training, steps: int) -> int:
    """About how many ticks an examination takes."""
    return 5 * len(training.batches) + 60 + steps * len(_TRIALS)


def _examine(training: Training, steps: int, eigenvalues: int, tick: Callable[[], None]) -> dict[str, Any]:
    """The numbers of a `Diagnosis`, in the order of what they cost."""
    count = len(training.batches)
    held = range(max(1, count - max(2, count // 4)), count)
    rest = range(held.start)
    some = rest[:_CURVATURE_BATCHES]
    slopes = measuring.gradients(training, tick)
    facts: dict[str, Any] = {
        **{"loss": slopes.loss, "signal": slopes.signal, "noise": slopes.noise},
        **{"trials": {}, "revived": {}, "complete": False},
        **dict.fromkeys(("largest", "smallest", "trace", "edge", "penalty", "descent", "kinks")),
        "uninformed": measuring.uninformed(training, held),
        **{"eigenvalues": (), "batch_size": training.batch_size, "steps": steps},
    }
    anything = jnp.ones(training.size, bool)
    facts["layers"] = _layers(training, slopes.mean, anything, anything)
    try:
        seen = measuring.reacting(training, training.x, tick)
        able = seen | measuring.able(training, tick)
        if not jnp.any(able):
            expected = (
                "a loss of the model on the batch that can be differentiated (no accuracy), and different batches"
            )
            raise InputError("loss", "one whose gradient is the same for all batches", expected)
        facts["layers"] = _layers(training, slopes.mean, able, seen)
        if training.is_fresh:
            measuring.warm(training, rest, tick)
        if (response := training.response()) is not None:
            if bool(response.is_linear):
                facts["penalty"] = measuring.penalty(training, response)
                facts["edge"] = measuring.edge(training, response, seen, some, tick)
            if steps:
                facts["trials"] = _try(training, training.run, steps, _TRIALS, rest, held, tick)
                if _blocking(Diagnosis(**facts, findings=(), seconds=0)) is not None:
                    start = training.begun(measuring.renewed(training, able & ~seen))
                    facts["revived"] = _try(training, start, steps, (AS_IT_IS, SLOWER, LARGER), rest, held, tick)
        spectrum, facts["largest"], facts["smallest"] = measuring.curvature(training, some, held, eigenvalues, tick)
        facts["eigenvalues"] = tuple(map(float, spectrum.largest))
        assert spectrum.vectors is not None
        facts["descent"] = measuring.lower_along(training, spectrum.vectors[1], some, held, tick)
        facts["kinks"] = measuring.kinks(training, some, tick)
        facts["trace"], traces = measuring.layer_curvature(training, some[:1], _PROBES, tick)
        pairs = zip(facts["layers"], traces, strict=True)
        facts["layers"] = tuple(dataclasses.replace(layer, trace=trace) for layer, trace in pairs)
        facts["complete"] = True
    except Stopped:
        pass
    return facts


def _try(
    training: Training,
    begin: Run,
    steps: int,
    names: Iterable[str],
    rest: range,
    held: range,
    tick: Callable[[], None],
) -> dict[str, Trial]:
    def after(steps: int, scale: float = 1, group: int = 1) -> np.ndarray:
        run = measuring.follow(training, begin, steps, scale, group, rest, tick)
        return measuring.losses(training, run.x, held)

    def compared(steps: int, losses: np.ndarray) -> Trial:
        return Trial(steps, estimate(losses), measuring.gain(losses, unchanged))

    unchanged = after(steps)
    found = {"now": compared(0, after(0))}
    for name in names:
        found[name] = compared(steps, unchanged if name == AS_IT_IS else after(steps, *_TRIALS[name]))
    return found


def _layers(training: Training, mean: Any, able: Any, seen: Any) -> tuple[LayerReport, ...]:
    """Reports without curvature, from the mean gradient, and from the coordinates that could react and that do."""
    x, units = trees.flatten(training.x), zip(_units(training.layers, able), _units(training.layers, seen), strict=True)
    x, mean, seen = (np.asarray(a) for a in (x, mean, seen))
    return tuple(
        LayerReport(
            name=layer.name,
            shape=layer.shape,
            trace=None,
            learns=bool(np.any(seen[layer.place])),
            units=int(np.sum(usable)),
            dead=int(np.sum(usable & ~alive)),
            copies=_copied(_rows(layer, x[layer.place])[alive], _rows(layer, mean[layer.place])[alive]),
        )
        for layer, (usable, alive) in zip(training.layers, units, strict=True)
    )


def _rows(layer: Layer, flat: np.ndarray) -> np.ndarray:
    """One row for each unit."""
    if not layer.shape:
        return flat.reshape(1, -1)
    return np.moveaxis(flat.reshape(layer.shape), layer.units, 0).reshape(layer.shape[layer.units], -1)


def _units(layers: Sequence[Layer], reacting: Any) -> list[np.ndarray]:
    """For each layer, which units react to the data: those of which a weight or the bias does."""
    alive: dict[tuple[str, int], np.ndarray] = {}
    places, reacting = [], np.asarray(reacting)
    for layer in layers:
        found = np.any(_rows(layer, reacting[layer.place]), axis=1)
        places.append((layer.name.rpartition(".")[0] or layer.name, len(found)))
        alive[places[-1]] = alive.get(places[-1], found) | found
    return [alive[place] for place in places]


def _copied(weights: np.ndarray, slopes: np.ndarray) -> int:
    """How many rows are copies of others: with equal weights and equal slopes. A new layer of zeros has none."""
    if min(weights.shape) < 2:
        return 0
    order = np.argsort(weights @ np.random.default_rng(0).normal(size=weights.shape[1]))  # brings copies together
    return int(np.sum(np.logical_and(*(_equal_to_the_one_before(rows[order]) for rows in (weights, slopes)))))


def _equal_to_the_one_before(rows: np.ndarray) -> np.ndarray:
    rows = rows.astype(np.float64)  # the squares of weights that have blown up
    return np.linalg.norm(np.diff(rows, axis=0), axis=1) <= _SAME * np.linalg.norm(rows[1:], axis=1)


# ---- the verdict -------------------------------------------------------------------------------------


def _findings(found: Diagnosis, training: Training) -> list[Finding]:
    """What is wrong, causes before their effects."""
    blocking = _blocking(found)
    if blocking is not None:  # then the rest says nothing
        return [*_inputs(found, training), *_dead(found, blocking)]
    # Decay makes weights small, and so steps large beside them. Steps that do damage make weights and penalty large.
    layer = _most_dead(found.layers)
    is_damaged = layer.dead >= KILLED / 2 * layer.units or found.loss.value >= found.uninformed
    rules = _inputs, _copies, *((_noise, _decay) if is_damaged else (_decay, _noise)), _slow, _curvature
    return [finding for rule in rules for finding in rule(found, training)]


_MEASURED = "measured on planted faults"


def _most_dead(layers: Sequence[LayerReport]) -> LayerReport:
    """The layer with the largest part of dead units: of equal ones the last, since no slope passes through it."""
    return max(reversed(_weights(layers)), key=lambda layer: layer.dead / max(layer.units, 1))


def _weights(layers: Sequence[LayerReport]) -> Sequence[LayerReport]:
    """The layers without their biases."""
    return [layer for layer in layers if len(layer.shape) > 1] or layers


def _blocking(found: Diagnosis) -> LayerReport | None:
    """A dead layer, if nothing can be learned past it: no slope is left, or none that depends on the inputs.

    Layers behind a dead one still have slopes, as biases do; then the loss shows that they are of no use.
    """
    layer, learns = _most_dead(found.layers), any(layer.learns for layer in _weights(found.layers))
    is_blind = layer.dead == layer.units and found.loss.value > HALVED * found.uninformed
    is_dead = layer.dead > 0 and layer.dead >= DEAD * layer.units
    return layer if is_dead and (found.noise_ratio == np.inf or not learns or is_blind) else None


def _dead(found: Diagnosis, layer: LayerReport) -> list[Finding]:
    said = f"{layer.dead} of {layer.units} units of {layer.name} do not react to the data, and nothing is left to learn"
    advice = "initialize this layer again, and see how its units came to this: biases, inputs, a learning rate too high"
    is_killed = found.revived and found.revived[SLOWER].gain.value >= 0  # a larger batch speeds up a sound start too
    causes = _too_large(found, found.revived, "from new weights, ") if is_killed else []
    if causes:
        advice = "initialize this layer again, after the change above"
    elif found.revived:
        said += f"; from new weights the loss is {found.revived[AS_IT_IS].loss} after {found.steps} steps"
        advice = "initialize this layer again: neither rate nor batch kills it, so see its first weights and its inputs"
    return [*causes, Finding("dead layer", said, advice, layer.dead / layer.units, DEAD, _MEASURED)]


def _inputs(_: Diagnosis, training: Training) -> list[Finding]:
    ratio, said = max(map(_unevenness, *_columns(training.batches)), default=(1.0, ""))  # tokens have no size
    if ratio < UNEVEN:
        return []
    advice = "subtract the mean of each input and divide it by its standard deviation, if the model does not do so"
    source = "Y. LeCun et al., Efficient BackProp, 1998, section 4.3"
    return [Finding("badly scaled inputs", said, advice, ratio, UNEVEN, source)]


def _columns(batches: list[Any]) -> tuple[list[str], list[np.ndarray]]:
    """Each floating array of the batches, with its name; none of zeros and ones, which have no unit."""
    leaves = [jax.tree_util.tree_leaves_with_path(batch) for batch in batches]
    names = ["batch" + jax.tree_util.keystr(path) for path, _ in leaves[0]]
    arrays = [np.concatenate([found[i][1] for found in leaves]) for i in range(len(names))]
    floating = [i for i, a in enumerate(arrays) if np.issubdtype(a.dtype, np.floating) and np.any(a * (a - 1))]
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


def _curvature(found: Diagnosis, _: Training) -> list[Finding]:
    fall, least = found.descent, max(LOWER * abs(found.loss.value), MATTERS * found.uninformed)
    if fall is None or fall.value - 2 * fall.error < least or found.noise_ratio < np.inf:
        return []  # where a slope is left, the way on is downhill
    said = f"along one direction of negative curvature the loss falls by {fall}, both ways"
    advice = "add a little noise to the weights"
    return [Finding("saddle", said, advice, fall.value, least, _MEASURED)]


def _noise(found: Diagnosis, _: Training) -> list[Finding]:
    if causes := _too_large(found, found.trials):
        return causes
    layer = _most_dead(found.layers)
    if not layer.dead or layer.dead < KILLED * layer.units:
        return []
    said = f"{layer.dead} of {layer.units} units of {layer.name} are dead, as steps that are too large leave them"
    return [_cause(found, said, found.noise_ratio >= NOISY, layer.dead / layer.units, KILLED)]


def _too_large(found: Diagnosis, trials: Mapping[str, Trial], prefix: str = "") -> list[Finding]:
    """Whether smaller steps, or steps with less noise, lead clearly further down."""
    if not trials:
        return []
    gains = {}
    for name in (SLOWER, LARGER):
        value, error = trials[name].gain
        gains[name] = value if value - 2 * error > 0 and value >= MATTERS * found.uninformed else 0.0
    best, end = max(gains, key=gains.__getitem__), trials[AS_IT_IS].loss
    least = REGAINED * found.uninformed
    if abs(found.loss.value) > MATTERS * found.uninformed:  # a loss that is next to 0 doubles by chance
        least = min(least, HALVED * abs(end.value))
    if np.isfinite(end.value) and gains[best] <= least:
        return []
    diverged = trials[LARGER].loss.value > max(found.uninformed, trials["now"].loss.value)
    helps = gains[LARGER] > 0 and not diverged
    is_noise = helps and (not gains[SLOWER] or (found.noise_ratio >= NOISY and (not prefix or best == LARGER)))
    said, shown = f"{prefix}after {found.steps} steps the loss is {end}", LARGER if is_noise else SLOWER
    if gains[shown]:
        said += f", and with {shown} it is {trials[shown].loss}"
    return [_cause(found, said, is_noise, gains[best], least)]


def _cause(found: Diagnosis, said: str, is_noise: bool, value: float, threshold: float) -> Finding:
    """Steps are too large: because of the rate, or of the noise."""
    if not is_noise:
        advice = "lower the learning rate, three to ten times"
        name = "learning rate too high"
    else:
        ratio, advice = found.noise_ratio, "enlarge the batch, or lower the learning rate"
        noise = "hides the slope" if ratio == np.inf else f"is {ratio:.2g} times the slope, squared"
        said, name = f"{said}, and the noise of a batch of {found.batch_size} {noise}", "batch too small"
    if any(layer.dead for layer in found.layers):
        advice += "; dead units come back only with new weights"
    return Finding(name, said, advice, value, threshold, _MEASURED)


def _decay(found: Diagnosis, training: Training) -> list[Finding]:
    least, gained = HEAVY * abs(found.loss.value), found.uninformed - found.loss.value
    if found.trials and gained > REGAINED * found.uninformed and not _slow(found, training):
        least = min(least, COSTLY * gained)  # on noisy data most of the loss stays, whatever one does
    least = max(least, MATTERS * found.uninformed)
    if found.penalty is None or not found.penalty > least:
        return []
    said = f"weight decay acts like a penalty of {found.penalty:.2g} on the weights, beside a loss of {found.loss}"
    advice = "lower the weight decay, ten times"
    return [Finding("too much weight decay", said, advice, found.penalty, least, _MEASURED)]


def _slow(found: Diagnosis, _: Training) -> list[Finding]:
    if not found.trials or found.noise_ratio == np.inf:
        return []  # without a slope, larger steps lead nowhere
    start, slow, fast = (found.trials[name].loss.value for name in ("now", AS_IT_IS, FASTER))
    gain, advice = found.trials[FASTER].gain, "raise the learning rate, three to ten times"
    if start == slow == fast:
        said = f"{found.steps} steps do not change the loss: the rate is 0, as at the end of a schedule"
        return [Finding("learning rate too low", said, advice, 0.0, 0.0, "a slope is left")]
    times = (start - fast) / (start - slow) if start > slow else np.inf
    if gain.value - 2 * gain.error <= 0 or times < LINEAR:
        return []
    said = f"with ten times the rate the loss falls {times:.2g} times as far in {found.steps} steps"
    if times == np.inf:
        said = f"within {found.steps} steps the loss falls only with ten times the rate"
    return [Finding("learning rate too low", said, advice, times, LINEAR, "10 where the loss is linear in the step")]
