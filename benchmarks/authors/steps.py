"""Run methods beside their authors' code, and store the authors' numbers for `tests/test_authors_code.py`."""

import contextlib
import io
import json

import jax
import numpy as np
import torch

from ..recording import RESULTS, record
from . import bilevel, convex_programs, descent, distributed, federated, graphs, networks, psgd
from .comparison import Comparison

_MODULES = (bilevel, convex_programs, descent, distributed, federated, graphs, networks, psgd)
COMPARISONS = sorted((one for module in _MODULES for one in module.COMPARISONS), key=lambda one: one.method)
NUMBERS = RESULTS / "authors" / "numbers.jsonl"


def measure(comparison: Comparison) -> dict[str, object]:
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(0)
    with jax.enable_x64(True), contextlib.redirect_stdout(io.StringIO()):
        steps = comparison.run_theirs(comparison.repository, **comparison.options)
        numbers = [np.asarray(step).tolist() for step in steps]
    difference = comparison.measure_difference(numbers)

    outcome = "agrees"
    if not difference <= comparison.tolerance:
        outcome = "declared departure" if comparison.departure else "unexplained"
    print(f"{comparison.name}: {difference:.0e}, {outcome}", flush=True)
    return {
        "method": comparison.method,
        "subject": comparison.subject,
        "repository": comparison.repository.name,
        "commit": comparison.repository.commit,
        "difference": difference,
        "outcome": outcome,
        "numbers": numbers,
    }


def main() -> None:
    rows = {comparison.name: measure(comparison) for comparison in COMPARISONS}
    table = {name: {"difference": f"{row['difference']:.0e}", "outcome": row["outcome"]} for name, row in rows.items()}
    record("what was compared", table)
    NUMBERS.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows.values()), "utf-8")


if __name__ == "__main__":
    main()
