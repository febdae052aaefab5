"""Real processes: the same bits as simulated, and the account of bytes against the operating system's counters."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPTS = Path(__file__).resolve().parent / "scripts"
MAIN = "import sys; from fallline.cli import main; sys.exit(main(sys.argv[1:]))"
# A network of its own, where nobody else sends anything or listens: its loopback interface has to be switched on. The
# machine's name leads elsewhere, as it does on many.
ALONE = """
import fcntl, socket, struct
with socket.socket() as s:
    fcntl.ioctl(s, 0x8914, struct.pack("16sh", b"lo", 0x1 | 0x40))
socket.sethostname("127.0.0.5")
"""


def run(environment, processes, *scripts, alone=False):
    """What the processes print when they run the scripts in turn, one list of lines for each."""
    line = [sys.executable, "-c", (ALONE if alone else "") + MAIN, "launch", str(processes), SCRIPTS / "in_turn.py"]
    command = ["unshare", "-rnu"] * alone + [*line, *scripts]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    lines = [re.fullmatch(r"\[(\d)\] (.*)", text) for text in done.stdout.splitlines()]
    return [[m[2] for m in lines if m and int(m[1]) == rank] for rank in range(processes)]


@pytest.mark.extended
@pytest.mark.slow
def test_two_and_four_processes(child_environment, subtests, capsys):
    """All checks are in one test, so that each launch happens once."""
    alone = subprocess.run(["unshare", "-rnu", "true"], capture_output=True, check=False).returncode == 0
    two = run(child_environment, 2, "transport.py", "graph_methods.py", "five_methods.py", alone=alone)
    listening, connected, *counted = two[0][:-6]
    with subtests.test("the transport stays on the loopback interface"):
        if alone:  # else others on this machine listen too
            assert listening == "listening 127.0.0.1 127.0.0.1"
            # By join(), before the first collective: that would fail where a process comes half a minute later.
            assert connected == "connected 127.0.0.1 127.0.0.1"
    with subtests.test("its account is what the operating system counts"):
        assert len(counted) == 4 and all(1.0 <= float(line.split()[1]) <= 1.02 for line in counted), counted
    with subtests.test("DADAO and the network lasso end where their simulations do"):
        assert [lines[-6] for lines in two] == ["True [0, 0, 1, 1]"] * 2
    with subtests.test("five methods give the bits of their simulation"):
        runpy.run_path(str(SCRIPTS / "five_methods.py"))
        assert len(expected := capsys.readouterr().out.splitlines()) == 5
        assert [lines[-5:] for lines in two] == [expected] * 2
        assert run(child_environment, 4, "five_methods.py") == [expected] * 4
