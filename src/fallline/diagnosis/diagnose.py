"""`diagnose` says what holds back the training of a network, and what to try next.

Mini-batch training never aims at a gradient of zero, so that `certify` has nothing to say about it. Here the questions
are others: is it noise or slope that is left, how far is the learning rate from the edge of stability, is there a
direction that would still gain, are there units that do nothing? And the last one is answered by trial: the optimizer
goes on for some steps as it is, and again with a smaller rate, a larger one, and a larger batch.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core import trees
from ..core.errors import InputError, check_count, check_positive
from ..core.progress import Bar, check_progress, interruptible
from . import measurements as measuring
from .measurements import Estimate, Stopped, estimate
from .result import Diagnosis, LayerReport, Trial
from .rules import AS_IT_IS, FASTER, LARGER, SLOWER, blocking_layer, findings
from .training import Layer, Run, Training, is_weight

__all__ = ["Diagnosis", "LayerReport", "Trial", "diagnose", "examine"]

_PROBES, _CURVATURE_BATCHES, _SAME = 8, 4, 1e-3

_TRIALS = {AS_IT_IS: (1.0, 1), SLOWER: (0.1, 1), FASTER: (10.0, 1), LARGER: (1.0, 8)}  # rate, batches in a step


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
    return dataclasses.replace(found, findings=tuple(findings(found, training)))


def _work(training: Training, steps: int) -> int:
    """About how many ticks an examination takes."""
    layers = sum(is_weight(layer.name, layer.shape) for layer in training.layers)
    return 5 * len(training.batches) + 60 + steps * len(_TRIALS) + layers * measuring.LAYER_STEPS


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
        **dict.fromkeys(("largest", "smallest", "trace", "preconditioned", "edge", "penalty", "descent", "kinks")),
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
                sharpness = measuring.preconditioned(training, jnp.where(seen, response.rates, 0), some, held, tick)
                facts["preconditioned"] = sharpness
                facts["edge"] = Estimate(*(number * float(response.alternating) / 2 for number in sharpness))
            if steps:
                facts["trials"] = _try(training, training.run, steps, _TRIALS, rest, held, tick)
                if blocking_layer(Diagnosis(**facts, findings=(), seconds=0)) is not None:
                    start = training.begun(measuring.renewed(training, able & ~seen))
                    facts["revived"] = _try(training, start, steps, (AS_IT_IS, SLOWER, LARGER), rest, held, tick)
        spectrum, facts["largest"], facts["smallest"] = measuring.curvature(training, some, held, eigenvalues, tick)
        facts["eigenvalues"] = tuple(map(float, spectrum.largest))
        assert spectrum.vectors is not None
        facts["descent"] = measuring.lower_along(training, spectrum.vectors[1], some, held, tick)
        facts["kinks"] = measuring.kinks(training, some, tick)
        facts["trace"], traces = measuring.layer_traces(training, some[:1], _PROBES, tick)
        pairs = zip(facts["layers"], traces, strict=True)
        facts["layers"] = tuple(dataclasses.replace(layer, trace=trace) for layer, trace in pairs)
        layers = list(facts["layers"])
        for i, layer in enumerate(training.layers):
            if is_weight(layer.name, layer.shape):
                largest, smallest = measuring.layer_ends(training, layer, some[:2], held[:_CURVATURE_BATCHES], tick)
                layers[i] = dataclasses.replace(layers[i], largest=largest, smallest=smallest)
                facts["layers"] = tuple(layers)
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
