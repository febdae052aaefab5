"""What a type checker says about users' programs."""

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import fallline
from fallline.fitting.fit import _Options

README = Path(__file__).resolve().parent.parent / "README.md"
ACCEPTED = """
fl.fit("a*x", [1, 2], [2, 4], sigma=0.1).predict([3])
fl.fit("a*x", [1, 2], [2, 4], by=[0, 1]).to_frame()
fl.fit("a*x + c", [1, 2], [2, 4], by=[0, 1], shared=["a"]).predict([3])
fl.inference.sgld(0.1, 1.0, key=0)
fl.recovery.LowRankImputer()
import torch
psgd = fl.compat.torch.PSGD([], weight_decay=0.1, momentum=0.8)
torch.optim.lr_scheduler.StepLR(fl.compat.ddp.CO2(psgd), 10)
fl.compat.ddp.CO2(psgd).finish()
"""
REJECTED = [
    "fl.minimise",
    "fl.compat.torch.PSGD([], weight_decy=0.1)",
    "fl.compat.torch.MFAC([], lamb=0.1)",
    "psgd.zero_grads()",
    "fl.compat.ddp.CO2(psgd).finnish()",
    "fl.diffgrad",
    "fl.recovery.LowRankImputor",
    "fl.inference.sgld(0.1, 1.0, seed=0)",
    'fl.fit("a*x", [1, 2], [2, 4], sigmas=0.1)',
]


@pytest.mark.slow
def test_the_readme_is_accepted_and_misspelled_or_old_names_are_not(tmp_path):
    examples = re.findall(r"^```python\n(.*?)^```", README.read_text("utf-8"), re.DOTALL | re.MULTILINE)
    lines = "".join([*examples, ACCEPTED]).splitlines() + REJECTED
    (tmp_path / "program.py").write_text("\n".join(lines), "utf-8")
    settings = {"typeCheckingMode": "standard", "extraPaths": [str(Path(fallline.__file__).parents[1])]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), "utf-8")
    command = [sys.executable, "-m", "basedpyright", "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    found = json.loads(done.stdout)["generalDiagnostics"]
    errors = {lines[one["range"]["start"]["line"]]: one["message"] for one in found if one["severity"] == "error"}
    assert set(errors) == set(REJECTED), errors


def test_the_overloads_of_fit_have_all_its_keywords():
    keywords = {name for name, p in inspect.signature(fallline.fit).parameters.items() if p.kind is p.KEYWORD_ONLY}
    assert {*_Options.__annotations__, "by", "shared"} == keywords


@pytest.mark.slow
def test_editors_complete_the_optimizers_and_all_their_options():
    from fallline.compat._optimizers import psgd

    assert "PSGD" in dir(fallline.compat.torch) and "CO2" in dir(fallline.compat.ddp)
    typed = {*psgd._PSGDOptions.__annotations__, "curvature"}
    assert typed == {*psgd._KRON_DEFAULTS, *psgd._LIE_GROUP_DEFAULTS, "weight_decay"}
