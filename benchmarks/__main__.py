"""Run all benchmarks, or those of the folders that are named, each in a process of its own."""

import subprocess
import sys
from pathlib import Path


def main(folders: list[str]) -> int:
    failed = []
    for file in sorted(Path(__file__).parent.glob("*/*.py")):
        if not folders or file.parent.name in folders:
            name = f"benchmarks.{file.parent.name}.{file.stem}"
            print(f"==> {name}", flush=True)
            failed += [name] * bool(subprocess.run([sys.executable, "-m", name]).returncode)
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
