"""Files with a valid checksum and a malformed content raise the documented errors only."""

import copy
import hashlib
import json
import random
import shutil
import struct
from pathlib import Path

import pytest
from releases.stored_runs import RUNS

import fallline as fl
from fallline.cli import main, solving

FILES = Path(__file__).parents[1] / "releases" / "files"
VALUES = [None, True, -1, 0, 1, 2**31, 10**30, 1.5, "", "x", "\0", "object", "int32", "V4", [], [-1], [2**62, 4], {}]
VALUES += [[[]], ["x"], {"x": 1}, {"array": 99}, {"dict": []}, {"Status": {}}]


def split(file):
    line, rest = file.read_bytes().split(b"\n", 1)
    (length,) = struct.unpack("<Q", rest[:8])
    return line + b"\n", json.loads(rest[8 : 8 + length]), rest[8 + length : -32]


def join(file, line, header, arrays, length=None):
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    body = line + struct.pack("<Q", len(text) if length is None else length) + text + arrays
    file.write_bytes(body + hashlib.sha256(body).digest())


def places(value):
    for name in value if isinstance(value, dict) else range(len(value)) if isinstance(value, list) else ():
        yield value, name
        yield from places(value[name])


def mutations(value, count):
    """Copies of a value of JSON, each with one part removed or replaced."""
    draw = random.Random(0)
    for _ in range(count):
        changed = copy.deepcopy(value)
        parent, name = draw.choice(list(places(changed)))
        if draw.random() < 0.2:
            del parent[name]
        else:
            parent[name] = draw.choice(VALUES)
        yield changed


def entry(**fields):
    return lambda header: {**header, "arrays": [{**header["arrays"][0], **fields}, *header["arrays"][1:]]}


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        *(entry(dtype=dtype) for dtype in ("float33", "object", "U4", 3)),
        *(entry(shape=shape) for shape in ([2**62, 2**62], [0, 2**70], [-1], [2.0], 4, [1] * 100)),
        entry(key="no such generator"),
        lambda header: b"not JSON",
        lambda header: b"\xff\xfe\xfd",
        lambda header: b"[" * 100_000,
        lambda header: [],
        lambda header: {"about": header["about"]},
        lambda header: {**header, "about": {}},
        lambda header: {**header, "arrays": []},
    ],
)
@pytest.mark.parametrize("release", ["1e5e96e", "7e26f2f"])
def test_a_malformed_header_is_a_checkpoint_error(release, change, tmp_path):
    line, header, arrays = split(next((FILES / release / "adam").iterdir()))
    join(tmp_path / "000000000001.checkpoint", line, change(header), arrays)
    with pytest.raises(fl.CheckpointError, match="1.checkpoint: damaged"):
        fl.minimize(**RUNS["adam"](), checkpoint=tmp_path)


def test_a_wrong_length_and_a_later_format_are_named(tmp_path):
    line, header, arrays = split(next((FILES / "7e26f2f" / "adam").iterdir()))
    join(tmp_path / "file", line, header, arrays, length=2**64 - 1)
    with pytest.raises(fl.CheckpointError, match="damaged"):
        fl.read_checkpoint(tmp_path / "file")
    join(tmp_path / "file", b"fallline checkpoint 99\n", header, arrays)
    with pytest.raises(fl.CheckpointError, match="format 99 needs a later fallline"):
        fl.read_checkpoint(tmp_path / "file")


def refusals(cases, attempt):
    refused = 0
    for case in cases:
        try:
            attempt(case)
        except fl.CheckpointError, fl.InputError:
            refused += 1
    return refused


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:checkpoint. continuing")
@pytest.mark.parametrize("release", ["1e5e96e", "7e26f2f", None])
def test_random_changes_of_a_checkpoint(release, tmp_path):
    call = RUNS["adam"]()
    folder = tmp_path / "run"
    fl.minimize(**call, steps=6, checkpoint=folder)
    line, header, arrays = split(max((folder if release is None else FILES / release / "adam").iterdir()))

    def resume(header):
        shutil.rmtree(folder)
        folder.mkdir()
        join(folder / "000000000006.checkpoint", line, header, arrays)
        fl.read_checkpoint(folder)
        assert fl.minimize(**call, steps=7, checkpoint=folder).steps == 7

    assert refusals(mutations(header, 150), resume) > 75


def test_random_changes_of_a_saved_solution(tmp_path):
    line, header, arrays = split(FILES / "7e26f2f" / "fit.solution")

    def load(header):
        join(tmp_path / "file", line, header, arrays)
        assert str(fl.load(tmp_path / "file"))

    assert refusals(mutations(header, 500), load) > 250


@pytest.mark.slow
def test_random_changes_of_solve_json(tmp_path, capsys):
    kept = json.loads((FILES / "7e26f2f" / "command" / "kept" / "solve.json").read_text())

    def read(changed):
        (tmp_path / "solve.json").write_text(json.dumps(changed))
        try:
            solving._read_saved_call(tmp_path)
        except fl.CheckpointError:
            assert main(["resume", str(tmp_path)]) == 2 and capsys.readouterr().err.count("\n") == 1
            raise

    assert refusals(mutations(kept, 60), read) > 30
