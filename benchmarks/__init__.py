"""Benchmarks, in a folder for each subpackage. Run one as `python -m benchmarks.solvers.nist`, all by `make bench`."""

import os
from pathlib import Path

# Benchmarks start their own files again, for peers in other environments and for several processes.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(Path(__file__).parents[1]), os.environ.get("PYTHONPATH")]))
