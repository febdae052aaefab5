"""`watch` follows a real PyTorch loop, and reports its faults as they appear."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from ...core.errors import InputError, summarize_error
from ...core.models.tensors import import_torch, is_torch_module
from ...core.results._outcome import Outcome
from ...data.reading import escape_control_characters
from .._inspection import properties
from .._inspection.examples import Tokenizer
from .._inspection.signs import FaultSign
from .._torch_optimizer import unwrap_optimizer
from ..result import Finding, format_report
from .hooks import TorchLoopHooks
from .loop import LoopWatcher
from .rates import UNFINISHED_WARM_UP

if TYPE_CHECKING:
    from torch import nn  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

_NOT_CHECKED_TEXT = "whether other hyperparameters would do better (use `diagnose`), your metrics, and overfitting"
_MAX_RATE_ROWS = 4  # in the table: a loop may make an optimizer for each of many folds

# These failed properties cause a stall, and are reported before it. The others follow from a stall.
_CAUSES_OF_STALL = ("update goes uphill", "learning rate too high", "constant loss")


def print_finding(finding: Finding) -> None:
    """Write a finding to stderr."""
    print(f"watch: {finding}", file=sys.stderr, flush=True)


def _find_failed_properties(loop: LoopWatcher) -> Iterator[FaultSign]:
    """After the loop, report the faults that show in the weight updates, in the losses, and in replayed passes.

    These checks rely on the loss curve, which is meaningful only if a single optimizer has trained the model.
    """
    if not loop.loss_history.losses or not loop.record.has_one_optimizer or not loop.is_training:
        return
    first_loss, last_loss = loop.loss_history.compute_start_and_end_losses()
    has_varying_targets = loop.has_loss_curve and loop.pass_inspector.has_varying_targets()
    location = loop.record.backward_source_line

    # Uphill updates are certainly harmful if the loss of a supervised task has not fallen.
    has_loss_fallen = last_loss < first_loss
    is_ascent_harmful = has_varying_targets and not has_loss_fallen
    yield from loop.update_checks.find_uphill_updates(first_loss, last_loss, location, is_harmful=is_ascent_harmful)
    yield from loop.update_checks.find_oversized_updates(location)
    yield from loop.loss_history.find_constant_loss(location)
    if not loop.has_loss_curve:
        return

    yield from loop.pass_replayer.find_mode_gap(first_loss)
    yield from loop.fine_tuning_checks.find_unlearned_targets(location)

    if has_varying_targets:
        yield from loop.pass_replayer.find_ignored_inputs(has_loss_plateaued=loop.loss_history.has_plateaued())
        yield from loop.pass_replayer.find_unbounded_term(first_loss)
        yield from loop.pass_replayer.find_input_independent_terms()


class Watch(Outcome):
    """What `watch` has seen so far: `print` it.

    - `findings`: the faults, each once, in the order in which they appeared. `verdict` is the name of the first.
      Without one it is "nothing wrong" if the loss shows that the model learns, and each property of a sound training
      run that the loop allows to measure was measured and holds. Otherwise it is "inconclusive".
    - `notes`: signs that sound training runs have too. They become findings where the training ends without learning.
    - `steps`: the number of steps of the optimizers; `losses`: the loss of each backward pass.

    Where a `with` block does not fit, call `start` and `stop`.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizers: Sequence[Optimizer],
        log: Callable[[Finding], object] | None,
        *,
        tokenizer: Tokenizer | None = None,
        is_whole_run: bool = False,
    ):
        """A trainer's callback knows the `tokenizer`, and that it sees the run from its first step to its last."""
        self._models = models
        self._optimizers = optimizers
        self._log = log
        self._signs_by_name: dict[str, FaultSign] = {}
        self._hooks: TorchLoopHooks | None = None
        self._loop_watcher: LoopWatcher | None = None
        self._check_failure_text = ""
        self._tokenizer = tokenizer
        self._is_whole_run = is_whole_run

    def start(self) -> Watch:
        """Begin to watch, or continue after `stop`."""
        if self._hooks is None:
            if self._loop_watcher is None:
                self._loop_watcher = LoopWatcher(
                    self._models, self._optimizers, self._record_sign, self._warn_of_check_error, self._tokenizer
                )
            self._hooks = TorchLoopHooks(self._loop_watcher)
        return self

    def stop(self) -> None:
        """Leave PyTorch as it was, and make the checks that need the whole run."""
        if self._hooks is None or self._loop_watcher is None:
            return
        self._hooks.remove()
        self._hooks = None
        try:
            self._loop_watcher.finish()
            if not self.findings:
                self._judge_outcome(self._loop_watcher)
        except Exception as error:
            self._warn_of_check_error(error)

    def _judge_outcome(self, loop: LoopWatcher) -> None:
        """After the loop, record whether the loss has stalled, and the other faults that the whole run shows.

        The order matters, because the first certain fault is shown as the verdict. So the faults that can cause a stall
        are recorded first, then the stall itself, and then the faults that may follow from a stall.
        """
        stalls = list(loop.loss_history.find_stalled_trainings()) if loop.has_loss_curve else []

        # These faults, such as predictions that ignore the inputs, can be judged only at the end.
        whole_run_faults = list(_find_failed_properties(loop))
        possible_causes = [fault for fault in whole_run_faults if fault.finding.name in _CAUSES_OF_STALL]
        possible_effects = [fault for fault in whole_run_faults if fault.finding.name not in _CAUSES_OF_STALL]

        for fault in possible_causes:
            self._record_sign(fault)

        # If the loss has stalled, each fault that was only suspected so far and that could explain a stall becomes
        # certain. Recording a fault again replaces its earlier entry.
        if stalls:
            suspected_explanations = [fault for fault in self._signs_by_name.values() if fault.can_explain_stall]
            for fault in [*suspected_explanations, *stalls]:
                self._record_sign(fault._replace(is_certain=True))

        for fault in possible_effects:
            self._record_sign(fault)

    def __enter__(self) -> Watch:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _record_sign(self, sign: FaultSign) -> None:
        """Store a sign of a fault under its name, and log it if it is certain.

        A name is stored only once, except that a stronger sign replaces an uncertain one.
        """
        name = sign.finding.name

        # An unfinished warm-up is a certain fault only if the whole run was watched.
        if self._is_whole_run and name == UNFINISHED_WARM_UP:
            sign = sign._replace(is_certain=True)

        earlier = self._signs_by_name.get(name)
        is_first_warning = sign.forbids_all_clear and earlier is not None and not earlier.forbids_all_clear
        if earlier is not None and (earlier.is_certain or not (sign.is_certain or is_first_warning)):
            return
        if name.endswith("not finite") and any(other.endswith("not finite") for other in self._signs_by_name):
            return  # the first NaN or inf causes the others

        self._signs_by_name.pop(name, None)  # so that the sign comes last in the order
        self._signs_by_name[name] = sign
        if sign.is_certain and self._log is not None:
            self._log(sign.finding)

    def _warn_of_check_error(self, error: Exception) -> None:
        """Warn of the first check that raises an exception, without ever interrupting the training."""
        if not self._check_failure_text:
            self._check_failure_text = summarize_error(error)
            with contextlib.suppress(Warning):  # where warnings are errors
                warnings.warn(f"watch goes on without a check that fails with {self._check_failure_text}", stacklevel=2)

    @property
    def findings(self) -> tuple[Finding, ...]:
        return tuple(sign.finding for sign in self._signs_by_name.values() if sign.is_certain)

    @property
    def notes(self) -> tuple[Finding, ...]:
        return tuple(sign.finding for sign in self._signs_by_name.values() if sign.is_note and not sign.is_certain)

    @property
    def steps(self) -> int:
        return 0 if self._loop_watcher is None else self._loop_watcher.record.counts["step"]

    @property
    def losses(self) -> list[float]:
        return [] if self._loop_watcher is None else self._loop_watcher.loss_history.losses.tolist()

    @property
    def verdict(self) -> str:
        """The name of the first finding; without one, "nothing wrong" or "inconclusive"."""
        if self.findings:
            return self.findings[0].name
        try:
            is_learning = self._loop_watcher is not None and self._loop_watcher.is_learning()
        except Exception as error:
            self._warn_of_check_error(error)
            return "inconclusive"
        is_sound = is_learning and not self._check_failure_text and not self._explain_inconclusive()
        return "nothing wrong" if is_sound else "inconclusive"

    def _explain_inconclusive(self) -> str:
        """Return why a falling loss is not enough for the verdict "nothing wrong"; empty if it is."""
        if any(sign.forbids_all_clear for sign in self._signs_by_name.values()):
            return "a note may be one"
        if self._loop_watcher is not None and self._loop_watcher.loss_history.surrogate_reason:
            return self._loop_watcher.loss_history.surrogate_reason
        if self._loop_watcher is None or self._loop_watcher.pending_properties:
            return "the run was too short to measure every property of a sound training run"
        is_any_measured = bool(self._loop_watcher.measured_properties)
        return "" if is_any_measured else "no property of a sound training run can be measured in this loop"

    def table(self) -> list[tuple[str, str]]:
        """Return what was seen and what was checked, as rows of a name and a value in words."""
        loop = self._loop_watcher
        if loop is None or not loop.record.counts:
            return [("steps", "none: no model of PyTorch was trained in this thread")]

        rows = [("steps", f"{self.steps:,}")]
        if loop.record.events_of_typical_step:
            rows.append(("one step", " → ".join(loop.record.events_of_typical_step)))
        if loop.loss_history.losses:
            first_loss, last_loss = loop.loss_history.compute_start_and_end_losses()
            rows.append(("loss", f"from {first_loss:.3g} to {last_loss:.3g}"))

        distinct_rates = list(
            dict.fromkeys(tracker.learning_rates for tracker in loop.record.optimizer_trackers if tracker.num_steps)
        )
        for first, largest, last in distinct_rates[:_MAX_RATE_ROWS]:
            rows.append(("learning rate", f"{first:.3g} at first, {largest:.3g} at most, {last:.3g} at last"))

        if loop.fine_tuning_checks.example_text:
            rows.append(("example", loop.fine_tuning_checks.example_text))
        for note in self.notes:
            rows.append(("note", f"{note.sentence}, in {note.place}" if note.place else note.sentence))
        return rows + self._describe_coverage(loop)

    def _describe_coverage(self, loop: LoopWatcher) -> list[tuple[str, str]]:
        """Return the summary table's (label, text) rows on the checks that were made and the checks that were not."""
        checked = ["the order of the calls", "modes", "the rates", "numbers that are not finite"]

        trace = loop.pass_inspector.last_trace
        if trace is not None:
            checked.append(
                "the first passes and their loss function" if trace.loss_function_calls else "the first passes"
            )
        checked += [name for name in properties.LOOP_CHECKS if name in loop.measured_properties]
        rows = [("checked", "; ".join(checked))]

        # The limits of the checks matter only if no fault was found, since they then qualify the good result.
        unmeasured = [name for name in properties.LOOP_CHECKS if name not in loop.measured_properties]
        if unmeasured and not self.findings:
            rows.append(("not measured", "; ".join(unmeasured)))
        if self._check_failure_text:
            rows.append(("left out", f"a check that failed with {self._check_failure_text}"))
        if self.verdict == "inconclusive" and not self._check_failure_text:
            doubt = self._explain_inconclusive() or "the loss does not show that the model learns"
            rows.append(("no all-clear", f"no fault was found, but {doubt}"))
        if not self.findings:
            rows.append(("cannot be seen", _NOT_CHECKED_TEXT))
        return rows

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict, the findings, the notes, the steps and the losses as plain values, for JSON."""
        findings = [dataclasses.asdict(finding) for finding in self.findings]
        notes = [dataclasses.asdict(note) for note in self.notes]
        return {
            "verdict": self.verdict,
            "findings": findings,
            "notes": notes,
            "steps": self.steps,
            "losses": self.losses,
        }

    def __str__(self) -> str:
        return escape_control_characters(format_report(self.verdict, self.findings, (), self.table()))

    __repr__ = __str__


def _as_list(items: Any) -> list[Any]:
    """Return an argument that may be None, one item, or a plain list or tuple of items, as a list."""
    if items is None:
        return []
    return list(items) if type(items) in (list, tuple) else [items]


def watch(
    model: Any = None, optimizer: Any = None, *, log: Callable[[Finding], object] | None = print_finding
) -> Watch:
    """Watch a PyTorch training run from outside. It needs neither the loss function nor the loader.

    `watch` follows the order of forward pass, backward pass, clipping, scaler, step and scheduler. It inspects the
    first passes as `diagnose` does. The results of the training stay bitwise identical. If a check fails, for example
    for lack of memory, that check is left out with one warning. To write the returned `Watch` as a web page, pass it to
    `fallline.report.write_diagnosis("folder", result)`.

    **Arguments:**
    - `model`, `optimizer`: a `torch.nn.Module` and a `torch.optim.Optimizer`, or lists of them. By default, every model
      and every optimizer that runs is watched.
    - `log`: called once with each `Finding`, when it appears. The default writes to stderr. Pass None for silence.

    **Limits:**
    - `watch` runs a model up to nine extra times at the start. It runs the model at most four more times whenever the
      number of passes has doubled. Hooks on the model see these runs. Reading the loss waits for a GPU once in each
      backward pass. Other checks wait in the first 50 steps, now and then later, and for over 65,536 labels a batch.
    - An extra run may change the model's state, so `watch` restores that state afterward: tensors, generators,
      containers, attributes, variables, and NumPy arrays of up to 4,096 entries. It does not restore iterators, files,
      or the objects of other libraries. If the model refers to a list, items that another thread appends during an
      extra run are lost. `Monitor` restores the same state, and it too skips a failing check with one warning.
    - `watch` follows one thread of one process and does not communicate, so a distributed run may use it in any
      subset of its processes. It does not look inside compiled code, and does not rerun a sharded model. If several
      optimizers take turns, it does not check whether the labels are shuffled, or whether the loss falls.
    - `autograd.grad` counts as a backward pass only in a loop without `backward` or `create_graph`. Manual clipping is
      seen only if it has an effect in the first eight steps.

    **Returns:** a `Watch`, which begins at `with` or at its `start()`.

    **Raises:** `InputError` for a model or an optimizer of another library. For JAX use `diagnose` and `Monitor`.

    **Example:** A loop that never calls `zero_grad`.

    ```pycon
    >>> import torch
    >>> import fallline as fl
    >>> model, inputs = torch.nn.Linear(4, 1), torch.eye(4)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    >>> with fl.watch(model, optimizer, log=None) as seen:
    ...     for _ in range(10):
    ...         torch.nn.functional.mse_loss(model(inputs), inputs[:, :1]).backward()
    ...         optimizer.step()
    >>> "missing zero_grad" in str(seen)
    True
    ```
    """
    models = _as_list(model)
    for module in models:
        if not is_torch_module(module):
            raise InputError(
                "model", got=type(module).__name__, expected="a torch.nn.Module; for JAX, use `diagnose` and `Monitor`"
            )

    optimizers = [unwrap_optimizer(wrapper) for wrapper in _as_list(optimizer)]
    for candidate in optimizers:
        if not isinstance(candidate, import_torch().optim.Optimizer):
            raise InputError("optimizer", got=type(candidate).__name__, expected="a torch.optim.Optimizer")

    if log is not None and not callable(log):
        raise InputError("log", got=repr(log), expected="a function, or None")
    return Watch(models, optimizers, log)
