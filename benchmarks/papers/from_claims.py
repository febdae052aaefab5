"""The published figures whose settings are those of a claim at the scale `full`."""

import functools
import math

from benchmarks.papers.rules import Bound, Claimed, Figure, Mean, Single
from fallline.claims.evidence import committed

_SECOND_SETTING = "chosen after the claim had failed in a smaller setting"


def read_evidence(claimed: Claimed) -> dict | None:
    """Return our runs and the version that made them, or None if the evidence is not of the paper's scale."""
    evidence = committed(claimed.method) or {"claims": []}
    for claim in evidence["claims"]:
        if claim["name"] == claimed.claim and claim.get("scale") == "full" and claim["measured"]:
            return {"values": claimed.read(claim["measured"]), "version": evidence["versions"]["fallline"]}
    return None


def read_best_errors(optimizer: str, measured: dict) -> list[float]:
    return [100 * run["best error"] for run in measured[optimizer]["runs"]]


def read_steps(cost: str, count: str, measured: dict) -> list[float]:
    """JSON has None for the infinite count of a run that did not reach the tolerance."""
    return [math.inf if run[count] is None else run[count] for run in measured[cost]["runs"]]


def transport_figures(
    cost: str, claim: str, setting: str, newton: int, sinkhorn: int, change: str = _SECOND_SETTING
) -> dict[str, Figure]:
    """Make the rows of the method and of its baseline for one cost."""
    source = "Tang et al., Table 1†"
    ours, baseline = (
        Claimed("sinkhorn-newton-sparse", claim, functools.partial(read_steps, cost, count))
        for count in ("steps", "sinkhorn_steps")
    )
    return {
        f"sparse-newton-{cost}": Figure(
            f"Sinkhorn–Newton–Sparse, {setting}: steps", Single(newton), source, ours, change=change
        ),
        f"sinkhorn-{cost}": Figure(f"Sinkhorn, {setting}: steps", Single(sinkhorn), source, baseline, is_counted=False),
    }


PSGD = Claimed("psgd-lie-groups", "digits", functools.partial(read_best_errors, "PSGD"))
ADAM = Claimed("psgd-lie-groups", "digits", functools.partial(read_best_errors, "Adam"))

FIGURES = {
    "psgd": Figure(
        "PSGD, LeNet-5, ten passes over MNIST: best test error, %",
        Bound(0.7, is_upper=True),
        "Li, later README",
        PSGD,
        change=_SECOND_SETTING,
    ),
    "psgd-earlier": Figure("The same runs of PSGD", Mean(0.74, 0.06, 10), "Li, earlier README", PSGD, is_counted=False),
    "adam": Figure("Adam in that setting", Mean(0.88, 0.07, 10), "Li, earlier README", ADAM, is_counted=False),
    **transport_figures("random", "random-assignment", "500 × 500 random costs", newton=29, sinkhorn=56_199),
    **transport_figures(
        "squared",
        "images",
        "two digits of MNIST, squared cost",
        newton=53,
        sinkhorn=2041,
        change=f"{_SECOND_SETTING}, and a trial in this one had succeeded",
    ),
    **transport_figures("l1", "images", "two digits of MNIST, ℓ1 cost", newton=777, sinkhorn=5748),
    "niw-meta": Figure(
        "NIW-Meta, Sine-Line, five examples: squared error",
        Single(0.7822),
        "Kim and Hospedales, Table 6",
        Claimed("niw-meta", "sine-line", lambda measured: measured["adapted"]),
        change=_SECOND_SETTING,
    ),
    "maml": Figure(
        "MAML with one inner step in that setting",
        Single(0.8206),
        "Kim and Hospedales, Table 6",
        Claimed("niw-meta", "sine-line", lambda measured: measured["MAML"]),
        is_counted=False,
    ),
}
