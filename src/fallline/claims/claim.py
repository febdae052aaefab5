"""What a claim is, and how it is judged.

A claim is a statement made executable: an instance that meets the theorem's hypotheses, a measurement, thresholds,
and a negative control, which differs from the method by one named line or hypothesis and must miss a threshold.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax

from ..core.errors import check_choice
from .effects import Effects

__all__ = [
    "KINDS", "Built", "Check", "Checks", "Claim", "Finding", "Measured", "Scale", "Track", "Verdict", "all_of",
    "on_average", "run",
]  # fmt: skip

KINDS = ("rate", "exact recovery", "bound", "invariance", "comparison")

Track = Callable[[Iterable[Any], str], Iterable[Any]]
"""Goes through an iterable and shows how far it is: `for seed in track(range(10), "seeds")`."""


class Scale(enum.StrEnum):
    """How large the experiment is: about 10 s for CI; at most 5 minutes on two cores; the paper's size or near it."""

    SMOKE = "smoke"
    SMALL = "small"
    FULL = "full"


class Verdict(enum.StrEnum):
    """Whether all thresholds of a claim are met. What that says about the paper is a `Label` (`labels.py`)."""

    REPRODUCED = "reproduced"
    NOT_REPRODUCED = "not reproduced"
    INCONCLUSIVE = "inconclusive"


@dataclasses.dataclass(frozen=True)
class Check:
    """One number against its threshold: `relation` is `"<="` or `">="`.

    With an `interval` (of confidence) the check is met where all of it is on the right side, missed where all of
    it is on the wrong one, and open in between. A value that is not finite on the wrong side is missed;
    a NaN always is.
    """

    name: str
    value: float
    relation: str
    threshold: float
    interval: tuple[float, float] | None = None

    def __post_init__(self) -> None:
        check_choice("relation", self.relation, ("<=", ">="))

    def _holds(self, value: float) -> bool:
        return value <= self.threshold if self.relation == "<=" else value >= self.threshold

    @property
    def met(self) -> bool | None:
        """True, False, or None where the interval leaves it open."""
        if math.isnan(self.value):
            return False
        outcomes = {self._holds(float(end)) for end in self.interval or (self.value,)}
        return outcomes.pop() if len(outcomes) == 1 else None

    def __str__(self) -> str:
        word = {True: "met", False: "missed", None: "open"}[self.met]
        interval_text = "" if self.interval is None else f" [{self.interval[0]:.4g}, {self.interval[1]:.4g}]"
        return f"{self.name}: {self.value:.6g}{interval_text} {self.relation} {self.threshold:.6g}, {word}"


Checks = Iterable[Check]

Built = tuple[Mapping[str, Any], Sequence[Check]]
"""An instance, as the arguments of the measurement by name; and each hypothesis of the theorem as a check of it."""

Measured = Mapping[str, Any]
"""What was measured, by name: numbers, lists, dictionaries of them."""


@dataclasses.dataclass(frozen=True)
class Claim:
    """One statement of a paper, and the experiment that could refute it.

    **Fields:**
    - `name`: of this claim among those of its method, in kebab case.
    - `statement`, `refuted_by`: what the paper says, and which result would refute it.
    - `kind`: one of `KINDS`; `source`: the theorem, table or figure.
    - `tolerance`: the thresholds and where they come from.
    - `seeds`: how many at each scale; they are 0, 1, 2, … and never chosen; one where nothing is random.
    - `build`: `(scale, seeds) -> (instance, hypotheses)`; where a hypothesis is not met, nothing is measured.
    - `measure`: `(track, **instance, **method) -> numbers`.
    - `method`: the arguments of `measure` that say what the paper proposes.
    - `control`: those that take their place, or that of a part of the instance, in the negative control; `differs`:
      the same in words.
    - `judge`: `numbers -> checks`, the thresholds.
    - `draw`: `(numbers, *axes) -> None`, a picture on `panels` Matplotlib axes, from the evidence alone.
    - `precision`: bits of a real number.
    - `finding`: where the claim did not reproduce, what we found instead. Its figures are placeholders for numbers in
      the evidence, such as `{measured/error:.2f}` (`_figures.py`).
    - `effects`: `(numbers, seeds) -> effects`, for a comparison. Their confidence intervals decide the claim's outcome,
      and its thresholds are then only regression baselines.
    """

    name: str
    statement: str
    refuted_by: str
    kind: str
    source: str
    tolerance: str
    build: Callable[[Scale, int], Built]
    measure: Callable[..., Measured]
    control: Mapping[str, Any]
    differs: str
    judge: Callable[[Measured], Checks]
    method: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    seeds: Mapping[Scale, int] = dataclasses.field(default_factory=lambda: dict.fromkeys(Scale, 1))
    draw: Callable[..., None] | None = None
    panels: int = 1
    precision: int = 64
    finding: str = ""
    effects: Callable[[Measured, int], Effects] | None = None

    def __post_init__(self) -> None:
        check_choice("kind", self.kind, KINDS)


@dataclasses.dataclass(frozen=True)
class Finding:
    """The outcome of one claim, with all that it rests on. `seconds` is CPU time, which other jobs hardly change."""

    claim: Claim
    scale: Scale
    verdict: Verdict
    reason: str
    hypotheses: Sequence[Check]
    checks: Sequence[Check]
    control_checks: Sequence[Check]
    measured: Measured
    control_measured: Measured
    seconds: float

    def __str__(self) -> str:
        return self.describe(self.verdict)

    def describe(self, conclusion: str) -> str:
        """Write the finding with its checks, and with `conclusion` in the place of the verdict."""
        lines = [f"{self.claim.name}: {conclusion} ({self.seconds:.1f} s): {self.reason}"]
        lines += [f"  {check}" for check in self.checks]
        lines += [f"  control, {self.claim.differs}:"] if self.control_checks else []
        lines += [f"    {check}" for check in self.control_checks]
        return "\n".join(lines)


def run(claim: Claim, scale: Scale | str = Scale.SMALL, track: Track = lambda items, what: items) -> Finding:
    """Measure a claim and its control at one scale, and judge them."""
    check_choice("scale", scale, list(Scale))
    scale = Scale(scale)
    start_time = time.process_time()
    with jax.enable_x64(claim.precision == 64):
        instance, hypotheses = claim.build(scale, claim.seeds[scale])
        unmet = [check for check in hypotheses if not check.met]
        measured: Measured = {}
        control: Measured = {}
        if not unmet:
            measured = claim.measure(track, **{**instance, **claim.method})
            control = claim.measure(track, **{**instance, **claim.method, **claim.control})
    checks = [] if unmet else list(claim.judge(measured))
    control_checks = [] if unmet else list(claim.judge(control))
    verdict, reason = _decide_verdict(unmet, checks, control_checks)
    seconds = time.process_time() - start_time
    return Finding(
        claim, scale, verdict, reason, list(hypotheses), checks, control_checks, measured, control, seconds
    )  # fmt: skip


def _decide_verdict(unmet: Sequence[Check], checks: Sequence[Check], control: Sequence[Check]) -> tuple[Verdict, str]:
    if unmet:
        return Verdict.INCONCLUSIVE, f"the instance does not meet a hypothesis ({unmet[0]})"
    missed = [check.name for check in checks if check.met is False]
    if missed:
        return Verdict.NOT_REPRODUCED, f"missed: {', '.join(missed)}"
    undecided = [check.name for check in checks if check.met is None]
    if undecided or not checks:
        return Verdict.INCONCLUSIVE, f"the sample does not decide: {', '.join(undecided) or 'nothing was checked'}"
    if not any(check.met is False for check in control):
        return Verdict.INCONCLUSIVE, "the control passes too, so the test shows nothing"
    return Verdict.REPRODUCED, "every threshold is met, and the control fails"


def on_average(effects: Callable[[Measured, int], Effects]) -> Callable[[Measured], Checks]:
    """Make the `judge` of a comparison without thresholds of its own: each estimate must be on the paper's side.

    The effects must not use their second argument, the number of seeds.
    """

    def judge(measured: Measured) -> Checks:
        for effect in effects(measured, 0):
            threshold = effect.null + (1e-9 if effect.relation == ">" else -1e-9)  # so that a tie misses it
            yield Check(effect.name, effect.value, f"{effect.relation}=", threshold)

    return judge


def all_of(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the worst of several verdicts."""
    distinct = set(verdicts)
    order = (Verdict.NOT_REPRODUCED, Verdict.INCONCLUSIVE, Verdict.REPRODUCED)
    return next((verdict for verdict in order if verdict in distinct), Verdict.INCONCLUSIVE)
