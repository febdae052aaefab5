"""The examples in docstrings, from which the pages of the methods are drawn, print what they show."""

import doctest
import inspect
import math
import re

import pytest

import fallline
from fallline.claims.registry import catalog
from fallline.compat import scipy

BLOCK = re.compile(r"^```pycon\n(.*?)^```", re.DOTALL | re.MULTILINE)
NUMBER = re.compile(r"-?\d+\.?\d*(?:e[-+]\d+)?")
SUBPACKAGES = sorted({row.room for row in catalog().values()})


class NumberChecker(doctest.OutputChecker):
    """Equal text apart from whitespace. Numbers are compared as float32 values: 0.3 is 0.29999998, and -0. is 0."""

    def check_output(self, want, got, optionflags):
        if "".join(NUMBER.sub("#", want.replace("<BLANKLINE>", "")).split()) != "".join(NUMBER.sub("#", got).split()):
            return False
        pairs = zip(NUMBER.findall(want), NUMBER.findall(got), strict=True)
        return all(math.isclose(float(shown), float(printed), rel_tol=1e-6) for shown, printed in pairs)


def example_of(thing):
    return "\n".join(BLOCK.findall(inspect.cleandoc(thing.__doc__ or "")))


EXAMPLES = {
    f"{package.__name__}.{name}": example
    for package in (fallline, fallline.diagnosis, scipy, *(getattr(fallline, name) for name in SUBPACKAGES))
    for name in getattr(package, "__all__", ())
    if (example := example_of(getattr(package, name)))
}


@pytest.mark.parametrize(
    ("got", "accepted"),
    [("x = [-0.  0.29999998]\n", True), ("x = [0. 0.31]\n", False), ("y = [0. 0.3]\n", False), ("x = [0.]\n", False)],
)
def test_the_checker_forgives_only_the_formatting_of_numbers(got, accepted):
    assert NumberChecker().check_output("x = [0. 0.3]\n", got, 0) is accepted


def test_every_method_has_an_example():
    assert [name for name, row in catalog().items() if not example_of(row.load())] == []


@pytest.mark.release
@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_prints_what_it_shows(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    test = doctest.DocTestParser().get_doctest(EXAMPLES[name], {"__name__": "__main__"}, name, None, 0)
    report = []
    outcome = doctest.DocTestRunner(NumberChecker(), verbose=False).run(test, out=report.append)
    assert outcome.attempted and not outcome.failed, "".join(report)


def undocumented(function):
    """The parameters that the docstring does not name before its example."""
    text = function.__doc__.partition("**Example")[0]
    return [name for name in inspect.signature(function).parameters if not re.search(rf"`\**{name}\b", text)]


def test_every_top_level_function_has_an_example_and_documents_its_parameters_and_result():
    functions = [thing for name in fallline.__all__ if inspect.isfunction(thing := getattr(fallline, name))]
    assert fallline.minimize in functions
    assert {f.__name__: undocumented(f) for f in functions if undocumented(f)} == {}
    assert [f.__name__ for f in functions if not example_of(f) or "**Returns:**" not in f.__doc__] == []


def test_every_method_documents_the_parameters_of_its_main_function():
    assert {name: missing for name, row in catalog().items() if (missing := undocumented(row.load()))} == {}
