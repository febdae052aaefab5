"""What `diagnose` returns: its measurements, its trials and its findings."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ..core.errors import join_first_names
from ..core.results._outcome import Outcome
from ..data.reading import escape_control_characters
from . import measurements
from .measurements import Estimate

__all__ = ["Diagnosis", "Finding", "LayerReport", "Trial", "format_name_list", "format_report"]

_UNKNOWN = Estimate(np.nan, 0.0)
_NOT_CHECKED_TEXT = "your loop itself{hint}, the batches that were not read, your evaluation, and overfitting"

# the trial with the user's own settings; `evidence`, which imports this module, has it too
_UNCHANGED_TRIAL = "as it is"


def format_name_list(names: Sequence[str]) -> str:
    """Join the first few names for a message, and say how many more there are."""
    return join_first_names(names, 3)


@dataclasses.dataclass(frozen=True)
class Finding(Outcome):
    """One thing that is wrong.

    `name`: such as "learning rate too high"; `sentence`: what was measured; `advice`: the next thing to try; `value`
    and `threshold`: the number that decided, and from where on it does; `source`: where the threshold comes from.
    `place`: the layer and the line of your code, where one is to blame; `trial`: the outcome of a trial of the fix.
    """

    name: str
    sentence: str
    advice: str
    value: float
    threshold: float
    source: str
    place: str = ""
    trial: str = ""

    def lines(self) -> list[str]:
        """Return the evidence, the place, the trial and the advice as lines of text, as far as there are any."""
        place = f"in {self.place}" if self.place else ""
        return [line for line in (self.sentence, place, self.trial, f"→ {self.advice}") if line]

    def __str__(self) -> str:
        return escape_control_characters("\n  ".join([self.name, *self.lines()]))


def format_report(
    verdict: str, findings: Sequence[Finding], suspicions: Sequence[Finding], table: Sequence[tuple[str, str]]
) -> str:
    """Format a verdict with its findings and suspicions, and after an empty line a table of names and values."""
    lines = [verdict]
    for i, finding in enumerate(findings):
        if i > 0:  # the name of the first one is the verdict
            lines.append(f"also: {finding.name}")
        lines += [f"  {line}" for line in finding.lines()]
    lines += [f"  unconfirmed, {suspicion.name}: {suspicion.sentence}" for suspicion in suspicions]

    name_width = max((len(name) for name, _ in table), default=0) + 3
    rows = [f"{name:{name_width}}{value}" for name, value in table]
    return "\n".join([*lines, "", *rows]).rstrip()


@dataclasses.dataclass(frozen=True)
class Trial:
    """Some more `steps` of the optimizer. `loss`: after them; `gain`: how much lower it is than after as many steps
    without a change; `dependence`: as in `Diagnosis`, measured where the model had not learned yet.
    """

    steps: int
    loss: Estimate
    gain: Estimate
    dependence: Estimate | None = None


@dataclasses.dataclass(frozen=True)
class LayerReport:
    """`trace` of the layer's block of the Hessian; `learns`: whether the data change its slopes; `units`, and how many
    of them are `dead` or `copies` of others. For weights, but not biases: their `size` relative to usual initial ones,
    and with `layer_curvature=True` the `largest` and `smallest` curvature of the block, along directions from a few
    products (the true ends lie further out).

    `blocked`: the loss depends on the array, but gives it no gradient. `moved`: the root mean square change of its
    entries with a gradient during the unchanged trial; `idle`: hardly any of them changed.

    Units that no weights could make react do not count: a head that the loss does not use, a token that no batch has.
    """

    name: str
    shape: tuple[int, ...]
    trace: Estimate | None
    learns: bool
    units: int
    dead: int
    copies: int
    largest: Estimate | None = None
    smallest: Estimate | None = None
    size: float | None = None
    blocked: bool = False
    moved: float | None = None
    idle: bool = False


@dataclasses.dataclass(frozen=True)
class Diagnosis(Outcome):
    """What `diagnose` found. `verdict` is the name of the first of `findings`. `suspicions` are signs of a
    cause that no trial has confirmed. Without findings the verdict is "nothing wrong" if the trials were made, left
    no suspicion, and the model does as well as a trial from new weights;
    "interrupted" after a time limit or Ctrl-C; "ready" if a fine-tuning was only inspected before its first step
    (`is_preflight`); and otherwise "inconclusive".

    An `Estimate` has a `value` and its standard `error`. Curvatures are eigenvalues of the Hessian of the loss.
    - `loss`; `uninformed`: that of a network whose weights are all 0, a scale for gains.
    - `dependence`: how much higher the loss is with shuffled labels; 0 for a model that does not use its inputs. None
      where the batches have no labels that could be told from their inputs, as with pairs of preferences.
    - `signal`: the squared norm of the expected gradient; `noise`: the mean squared distance of the gradient of one
      batch from it.
    - `largest`, `smallest`: curvature along the two extreme directions, measured on batches that did not determine
      them; `trace`; `eigenvalues`: the largest ones of the first four batches. Above 200,000 parameters all of these
      are of the first batch, and `descent` is left out.
    - `preconditioned`: the largest curvature as the optimizer sees it, with its rate for each coordinate: for SGD the
      learning rate times the largest eigenvalue.
    - `edge`: the learning rate in use, divided by the largest stable one for gradients without noise. None without an
      optimizer, and for one whose steps do not depend linearly on the gradient (Lion, Muon).
    - `penalty`: ½λ‖x‖² for the λ that the optimizer's weight decay amounts to.
    - `descent`: how much lower the loss is along the most negative curvature.
    - `kinks`: how many units sit on the kink of their activation (a ReLU at 0), each counted once for each example of
      the batches that the curvature is measured on. None where that cannot be known, as in PyTorch.
    - `trials`: a `Trial` for each change of the training; the one named "now" made no step.
    - `revived`: the same trials from new weights: in place of dead units, or of all where nothing is learned.
    - `layers`: a `LayerReport` for each array of parameters; `frozen`: the names of those that require no gradient.
    - `restarted`: a PyTorch schedule had the rate at 0, so that trials and `edge` use half of its peak rate.
    - `notes`: what the inspection saw that sound training runs have too; `checked`: what it looked at.
    - `example`: the first one as text, with ignored tokens in ⟦brackets⟧, if the loader's collator has a tokenizer.
    - `not_measured`: the properties of a sound training run that were left out; `is_pytorch`: whether the model is.
    - `remedies`: the trials without and with the fix of a fault that the inspection found. Other trials and the
      curvature are then left out, unless `thorough=True`.
    - `anew`: the unchanged trial from new weights; its gain is over the present ones.
    - `accumulation`: the number of batches in a step. `noise` and `batch_size` are those of a step.
    - `complete`: False after a time limit or Ctrl-C; then some numbers are None.
    """

    findings: tuple[Finding, ...] = ()
    loss: Estimate = _UNKNOWN
    uninformed: float = np.nan
    signal: Estimate = _UNKNOWN
    noise: Estimate = _UNKNOWN
    largest: Estimate | None = None
    smallest: Estimate | None = None
    trace: Estimate | None = None
    eigenvalues: tuple[float, ...] = ()
    preconditioned: Estimate | None = None
    edge: Estimate | None = None
    penalty: float | None = None
    descent: Estimate | None = None
    kinks: int | None = None
    trials: Mapping[str, Trial] = dataclasses.field(default_factory=dict[str, Trial])
    revived: Mapping[str, Trial] = dataclasses.field(default_factory=dict[str, Trial])
    layers: tuple[LayerReport, ...] = ()
    batch_size: int = 0
    steps: int = 0
    complete: bool = False
    seconds: float = 0.0
    dependence: Estimate | None = None
    frozen: tuple[str, ...] = ()
    suspicions: tuple[Finding, ...] = ()
    restarted: bool = False
    notes: tuple[Finding, ...] = ()
    checked: tuple[str, ...] = ()
    remedies: Mapping[str, Trial] = dataclasses.field(default_factory=dict[str, Trial])
    anew: Trial | None = None
    accumulation: int = 1
    not_measured: tuple[str, ...] = ()
    is_pytorch: bool = False
    is_preflight: bool = False
    example: str = ""

    @classmethod
    def unmeasured(cls, **fields: object) -> Diagnosis:
        """Return a diagnosis with these fields, in which nothing else is known yet."""
        return dataclasses.replace(cls(), **fields)

    @property
    def verdict(self) -> str:
        """The name of the first finding; without one, "interrupted", "ready", "nothing wrong" or "inconclusive"."""
        if self.findings:
            return self.findings[0].name
        if not self.complete:
            return "interrupted"
        if self.is_preflight:
            return "ready"
        return "nothing wrong" if self.trials and not self.stands_still and not self.suspicions else "inconclusive"

    @property
    def stands_still(self) -> bool:
        """Whether the optimizer's steps change no parameter."""
        return all(layer.moved == 0 for layer in self.layers)

    @property
    def noise_ratio(self) -> float:
        """`noise` over `signal`; infinite where no gradient can be told from the noise."""
        return measurements.compute_noise_ratio(self.signal, self.noise)

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict and all fields as plain values, for JSON."""
        return {"verdict": self.verdict, **dataclasses.asdict(self)}

    def __str__(self) -> str:
        return escape_control_characters(format_report(self.verdict, self.findings, self.suspicions, self.table()))

    def table(self) -> list[tuple[str, str]]:
        """Return what was measured and what was checked, as rows of a name and a value in words."""
        rows: list[tuple[str, str]] = []
        if not np.isnan(self.loss.value):
            rows += self._describe_gradients() + self._describe_curvature() + self._describe_trials()
        rows += [(f"{trial.steps} steps, {name}", str(trial.loss)) for name, trial in self.remedies.items()]
        if self.example:
            rows.append(("example", self.example))
        for note in self.notes:
            rows.append(("note", f"{note.sentence}, in {note.place}" if note.place else note.sentence))
        if self.checked:
            rows.append(("checked", "; ".join(self.checked)))
        return rows + self._describe_omissions()

    def _describe_omissions(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows that say what was not measured, and what no diagnosis can see."""
        if not self.complete:
            return [("interrupted", "not everything was measured")]

        rows: list[tuple[str, str]] = []
        unmeasured_text = self._describe_unmeasured()
        if unmeasured_text:
            rows.append(("not measured", unmeasured_text))

        # The general limits of a diagnosis matter if it gives the impression that all is well.
        if self.is_preflight or not self.findings:
            hint = " (use `watch`)" if self.is_pytorch or self.is_preflight else ""
            rows.append(("cannot be seen", _NOT_CHECKED_TEXT.format(hint=hint)))
        return rows

    def _describe_unmeasured(self) -> str:
        """Return the text on what a completed diagnosis has left unmeasured, or "" if there is nothing to say."""
        if self.is_preflight:
            return "noise, curvature and hyperparameters, before training: pass thorough=True"
        if not self.findings:
            return "; ".join(self.not_measured)

        # A bug ends the diagnosis before the layers are measured. The message asks the user to fix that bug first.
        has_ended_at_bug = not self.layers
        return "noise, curvature and hyperparameters: mend this, and diagnose again" if has_ended_at_bug else ""

    def _describe_gradients(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows on the loss, the gradient noise, and the arrays that do not learn."""
        rows = [("loss", str(self.loss))]
        if self.dependence is not None:
            rows.append(("with shuffled labels", f"{self.dependence} higher"))

        ratio = self.noise_ratio
        does_noise_hide_gradient = np.isinf(ratio)
        noise = "no gradient left above it" if does_noise_hide_gradient else f"{ratio:.3g} times the squared gradient"
        rows.append((f"noise of a batch of {self.batch_size}", noise))

        names_by_label = {
            "frozen": self.frozen,
            "without a gradient": [layer.name for layer in self.layers if layer.units == 0],
            "without an update": [layer.name for layer in self.layers if layer.idle],
        }
        return rows + [(label, format_name_list(names)) for label, names in names_by_label.items() if names]

    def _describe_curvature(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows on the optimizer and the Hessian. What was not measured gets no row."""
        rows = self._describe_optimizer() + self._describe_spectrum()

        if self.descent is not None:
            is_significant = self.descent.value > 2 * self.descent.error
            decrease_text = f"the loss falls by {self.descent}" if is_significant else "no gain"
            rows.append(("along negative curvature", decrease_text))

        if self.kinks == 0:
            rows.append(("units on their kink", "none: the curvature is valid"))
        elif self.kinks is not None:
            kink_text = f"{self.kinks:,}, each counted once for each example: the curvature does not describe them"
            rows.append(("units on their kink", kink_text))
        return rows

    def _describe_optimizer(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows on the schedule, the stability of the steps, and the weight decay."""
        rows: list[tuple[str, str]] = []
        if self.restarted:
            rows.append(("schedule", "its rate is 0 now: half of its peak rate is used below"))
        if self.edge is not None:
            rows.append(("learning rate", f"{self.edge} of the largest stable one"))
            rows.append(("curvature for the optimizer", f"{self.preconditioned}, with its rate for each weight"))
        if self.penalty:
            rows.append(("weight decay", f"a penalty of {self.penalty:.2g}"))
        return rows

    def _describe_spectrum(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows on the extreme curvatures and on the trace of the Hessian."""
        rows: list[tuple[str, str]] = []
        was_interrupted = not self.complete
        if self.largest is not None and self.smallest is not None:
            rows.append(("curvature", f"from {self.smallest} to {self.largest}"))

            # Eigenvectors are computed only for small models. The curvatures are then measured along them on held-out
            # batches, and can be far below the eigenvalue, which therefore gets a row of its own.
            were_eigenvectors_used = self.descent is not None
            if were_eigenvectors_used:
                rows.append(("largest eigenvalue", f"{self.eigenvalues[0]:.3g}, on the first batches"))
        elif not was_interrupted:
            rows.append(("curvature", "none: the second derivatives are not finite"))
        if self.trace is not None:
            rows.append(("trace of the Hessian", str(self.trace)))
        return rows

    def _describe_trials(self) -> list[tuple[str, str]]:
        """Return the table's (name, text) rows with the final loss of each trial run, and with remarks on them."""
        rows: list[tuple[str, str]] = []
        for name, trial in self.trials.items():
            label = f"{trial.steps} steps, {name}" if trial.steps > 0 else f"loss {name}"
            rows.append((label, str(trial.loss)))

        trials_from_new_weights = dict(self.revived)
        if self.anew is not None:
            trials_from_new_weights.setdefault(_UNCHANGED_TRIAL, self.anew)
        for name, trial in trials_from_new_weights.items():
            rows.append((f"from new weights, {name}", str(trial.loss)))

        if self.accumulation > 1:
            rows.append(("accumulation", f"each step takes the mean gradient of {self.accumulation} batches"))
        if not self.trials:
            is_explained = any(note.name == "no trials" for note in self.notes)
            advice = "see the note" if is_explained else "pass the optimizer, and steps above 0"
            rows.append(("trials", f"none were made: {advice}"))
        elif self.stands_still:
            rows.append(("trials", "the steps change nothing: set the learning rate that the training had"))
        return rows
