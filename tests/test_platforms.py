"""Windows, threads and forked workers. Windows is imitated by what Python lacks there."""

import contextlib
import io
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import threadpoolctl

from fallline.cli import main
from fallline.cli.app import format_command_line
from fallline.cli.target import _may_be_foreign
from fallline.core.results._outcome import Outcome


@pytest.mark.parametrize(("encoding", "expected"), [("cp1252", "± ü \\u6e29"), ("ascii", "\\xb1 \\xfc \\u6e29")])
def test_print_escapes_the_symbols_that_an_encoding_lacks(encoding, expected):
    class Named(Outcome):
        def __str__(self):
            return "± ü 温"

    output = io.TextIOWrapper(io.BytesIO(), encoding, write_through=True)
    with contextlib.redirect_stdout(output):
        print(Named(), end="")
    assert output.buffer.getvalue().decode(encoding) == expected


def test_the_list_can_be_redirected_on_windows():
    output = io.TextIOWrapper(io.BytesIO(), "cp1252", write_through=True)
    with contextlib.redirect_stdout(output):
        assert main(["list"]) == 0
    assert b"diffgrad" in output.buffer.getvalue()


def test_launch_refuses_without_unix_sockets(tmp_path, monkeypatch, capsys):
    script = tmp_path / "script.py"
    script.write_text("print(1)")
    monkeypatch.delattr(socket, "AF_UNIX", raising=False)
    code = main(["launch", "2", str(script)])
    assert code == 2 and "WSL" in capsys.readouterr().err


def test_a_command_is_quoted_for_windows(monkeypatch):
    monkeypatch.setattr(sys, "platform", "win32")
    line = format_command_line("fit", "a*x^2", "C:\\my data\\", x='a"&b', y="y")
    assert line == r'fallline fit "a*x^2" "C:\my data\\" --x "a""&b" --y y'


def test_without_owners_of_files_only_runs_in_the_home_folder_are_trusted(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "geteuid", raising=False)
    monkeypatch.setattr(Path, "home", lambda: tmp_path / "home")
    assert _may_be_foreign(tmp_path / "f.py", tmp_path / "shared/run/solve.json", tmp_path)
    assert not _may_be_foreign(tmp_path / "f.py", tmp_path / "home/run/solve.json", tmp_path)


def test_two_threads_leave_blas_as_they_found_it(monkeypatch, request):
    from fallline.parts import _threads

    monkeypatch.setattr(_threads, "count_threads", lambda: 4)
    second_has_begun, first_has_ended = threading.Event(), threading.Event()

    def second_call():
        with _threads.one_blas_thread():
            second_has_begun.set()
            first_has_ended.wait(5)

    request.addfinalizer(threadpoolctl.threadpool_limits(4, "blas").restore_original_limits)
    before = [library["num_threads"] for library in threadpoolctl.threadpool_info()]
    second = threading.Thread(target=second_call)
    with _threads.one_blas_thread():
        second.start()
        second_has_begun.wait(5)
    first_has_ended.set()
    second.join()
    assert [library["num_threads"] for library in threadpoolctl.threadpool_info()] == before


FIT_THEN_FORK = """
import multiprocessing
import numpy as np
import fallline as fl

def fit(size):
    x = np.linspace(0, 5, size)
    try:
        return fl.fit("a*exp(-k*x)", x, 3 * np.exp(-x) + np.sin(40 * x) / 50, {"a": 1, "k": 1}).success
    except fl.FalllineError as error:
        return "spawn" in str(error)

def transport():
    try:
        fl.transport.sinkhorn(fl.transport.costs(np.eye(3)), eta=1.0)
    except fl.FalllineError as error:
        return str(error)

def fit_in_numpy():
    return fl.fit(lambda x, k: np.exp(-k * x), [0, 1, 2], [1, 0.4, 0.1], [1.0]).success

assert fit(30)
with multiprocessing.get_context("fork").Pool(1) as pool:
    for size in (30, 2000):  # with and without compiled code from the parent
        assert pool.apply_async(fit, (size,)).get(timeout=60)
    assert "spawn" in pool.apply_async(transport).get(timeout=60)
    assert pool.apply_async(fit_in_numpy).get(timeout=60)
"""


@pytest.mark.slow
def test_a_fit_in_a_forked_pool_ends_or_advises_spawn():
    child = subprocess.run([sys.executable, "-c", FIT_THEN_FORK], capture_output=True, text=True, timeout=300)
    assert child.returncode == 0, child.stderr.splitlines()[-1]
