"""The figures of a benchmark as `results/FOLDER/NAME.json`, with the command, the hardware and the versions."""

from __future__ import annotations

import datetime
import json
import os
import platform
import re
import sys
from pathlib import Path
from typing import Any

RESULTS = Path(__file__).parent / "results"

_tables: dict[str, dict[str, Any]] = {}


def hardware() -> dict[str, Any]:
    """The processor, the cores that this process may use, and the memory."""
    cpuinfo = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpuinfo.read_text()) if cpuinfo.exists() else None
    return {
        "processor": model[1] if model else platform.processor(),
        "cores": len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count(),
        "memory in GiB": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30),
    }


def _results_file() -> Path:
    script = Path(sys.argv[0]).resolve()
    return RESULTS / script.parent.name / f"{script.stem}.json"


def read_recorded() -> dict[str, dict[str, Any]]:
    """Return the tables that the running benchmark has recorded before."""
    file = _results_file()
    return json.loads(file.read_text("utf-8"))["tables"] if file.exists() else {}


def record(title: str, rows: dict[str, Any]) -> None:
    """Add a table to the results of the running benchmark. Its first table replaces those of earlier runs."""
    from fallline.core.results.records import environment, to_json_values  # a peer's environment has no fallline

    script = Path(sys.argv[0]).resolve()
    _tables[title] = to_json_values(rows)
    content = {
        "command": f"python -m benchmarks.{script.parent.name}.{script.stem}",
        "date": datetime.date.today().isoformat(),
        "hardware": hardware(),
        **environment(),
        "tables": _tables,
    }
    file = _results_file()
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", "utf-8")


def _with_version(tables: dict[str, dict[str, Any]], version: str) -> dict[str, dict[str, Any]]:
    """Name the version in each row that has none, since the parts may be recorded with different ones."""
    return {
        title: {name: row | {"version": row.get("version", version)} for name, row in table.items()}
        for title, table in tables.items()
    }


def record_part(tables: dict[str, dict[str, Any]]) -> None:
    """Record these tables, and keep the others. The file is read only now, so parts may run side by side."""
    import fallline

    file = _results_file()
    earlier_tables = {}
    if file.exists():
        recorded = json.loads(file.read_text("utf-8"))
        earlier_tables = _with_version(recorded["tables"], recorded["versions"]["fallline"])
    for title, table in (earlier_tables | _with_version(tables, fallline.__version__)).items():
        record(title, table)
