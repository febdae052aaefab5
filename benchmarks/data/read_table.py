"""The table reader against `pandas.read_csv`: CPU time and peak memory, for long and for wide tables.

Each reading runs in a process of its own. pandas is told the dialect, which fallline finds itself. The memory is the
growth of the peak resident size during the reading, after the imports and the reading of a small file.
"""

import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.timing import report

ROUNDS = 2
MILLION = 1_000_000
# Rows, columns, arguments of `to_csv`, arguments of `read_csv`.
CASES = {
    "1,000,000 × 3, all digits": (MILLION, 3, {}, {}),
    "1,000,000 × 3, six digits": (MILLION, 3, {"float_format": "%.6g"}, {}),
    "1,000,000 × 3, decimal commas": (MILLION, 3, *[{"sep": ";", "decimal": ","}] * 2),
    "1,000,000 × 3, spaces": (MILLION, 3, {"sep": " ", "float_format": "%.8e"}, {"sep": r"\s+"}),
    "1,000,000 × 3, dates and gaps": (MILLION, 3, {"na_rep": "NA"}, {"parse_dates": ["c0"]}),
    "100 × 1,000": (100, 1_000, {}, {}),
    "100 × 10,000": (100, 10_000, {}, {}),
}


def write(path: Path, case: str, rows: int) -> None:
    _, columns, options, _ = CASES[case]
    draw = np.random.default_rng(0)
    frame = pd.DataFrame(draw.normal(size=(rows, columns))).add_prefix("c")
    if "dates" in case:
        frame["c0"] = pd.date_range("2020-01-01", periods=rows, freq="min")
        frame["c1"] = frame["c1"].mask(draw.random(rows) < 0.01)
    frame.to_csv(path, index=False, **options)


def peak() -> float:
    """In MB. On Linux `ru_maxrss` would include the peak of the parent process."""
    status = Path("/proc/self/status")
    if status.exists():
        return int(status.read_text().partition("VmHWM:")[2].split()[0]) / 1e3
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6


def measure(reader: str, case: str, small: str, large: str) -> None:
    from fallline.data.table import read_table

    def read(path: str) -> object:
        if reader == "pandas":
            return pd.read_csv(path, **CASES[case][3])
        table = read_table(path)
        dates = int("dates" in case)
        return table.select(table.names[dates:], table.names[:dates], keeps_missing=True)

    read(small)
    before = peak()
    memory = 0.0
    seconds = []
    for _ in range(ROUNDS):
        began = time.process_time()
        read(large)
        seconds.append(time.process_time() - began)
        memory = peak() - before if len(seconds) == 1 else memory
    print(json.dumps([min(seconds), memory]))


def main() -> None:
    rows = {}
    with tempfile.TemporaryDirectory() as folder:
        small = Path(folder, "small.csv")
        large = Path(folder, "large.csv")
        for case, (count, columns, *_) in CASES.items():
            write(large, case, count)
            np.savetxt(small, np.eye(3)) if columns > 3 else write(small, case, 100)
            command = [sys.executable, "-m", "benchmarks.data.read_table"]
            ours, theirs = (
                json.loads(subprocess.check_output([*command, reader, case, small, large]))
                for reader in ("fallline", "pandas")
            )
            rows[case] = {
                "CPU s": ours[0],
                "pandas, CPU s": theirs[0],
                "MB": round(ours[1]),
                "pandas, MB": round(theirs[1]),
            }
    report("Rows × columns", rows)


if __name__ == "__main__":
    measure(*sys.argv[1:]) if len(sys.argv) > 1 else main()
