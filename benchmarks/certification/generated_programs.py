"""Verdicts on linear and quadratic programs, against HiGHS and an enumeration of faces: none may be false.

python -m benchmarks.certification.generated_programs [PROGRAMS [FIRST_SEED]]
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict

from benchmarks.by_version import load_generator
from benchmarks.timing import report


def main(programs: int = 3000, first_seed: int = 100_000) -> None:
    generator = load_generator("certification/generated_programs.py")
    counts = defaultdict(Counter)
    for seed in range(first_seed, first_seed + programs):
        library = "NumPy" if seed < first_seed + programs / 2 else "JAX"
        of_program, false_statements = generator["judge_program"](seed, library)
        row = f"{library}, units within 1e±{generator['decades_of'](seed)}"
        counts[row] += of_program + Counter(false=len(false_statements))
        for statement in false_statements:
            print(statement, flush=True)

    rows = {name: summarize(counts[name]) for name in sorted(counts)}
    rows["all"] = summarize(sum(counts.values(), Counter()))
    report("verdicts on programs", rows, "none false, and 95% of the strict minima certified")


def summarize(counts: Counter[str]) -> dict[str, int]:
    """Return the row of the table for counts by the true kind of point and the outcome."""
    return {
        "programs": counts["programs"],
        "strict minima": counts["strict minimum"],
        "of these certified": counts["strict minimum, certified"],
        "no minima": counts["slope"] + counts["saddle"],
        "of these with a lower point": counts["slope, left"] + counts["saddle, left"],
        "false": counts["false"],
    }


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
