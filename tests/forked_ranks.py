"""Run scripts as the ranks of PyTorch. They are forked from one new process, so that it is imported only once."""

import gc
import importlib
import json
import multiprocessing
import runpy
import subprocess
import sys

TIMEOUT = 400  # seconds, after which the ranks must be waiting for each other


def run_ranks(commands, environment, imports, exit_codes=(0, 0)):
    """Run all `commands`, each a script and its arguments, side by side after the `imports`, and check how they end."""
    loopback = {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    request = json.dumps([commands, imports, exit_codes], default=str)
    subprocess.run([sys.executable, __file__, request], env=environment | loopback, check=True)


def _run_script(*command):
    sys.argv[:] = command
    runpy.run_path(command[0], run_name="__main__")


def _fork_ranks(commands, imports, exit_codes):
    for name in imports:
        importlib.import_module(name)
    gc.freeze()  # or each rank would copy the memory of all imports as it collects garbage

    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=_run_script, args=words, daemon=True) for words in commands]  # they end with this one
    for rank in ranks:
        rank.start()
    for rank, exit_code in zip(ranks, exit_codes, strict=True):
        rank.join(TIMEOUT)
        assert rank.exitcode == exit_code, rank


if __name__ == "__main__":
    _fork_ranks(*json.loads(sys.argv[1]))
