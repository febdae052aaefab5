"""Find the problem (built-in or `file.py:function`) and the solver that a command line names."""

from __future__ import annotations

import ast
import dataclasses
import importlib.util
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import optax
from jaxtyping import Array, PyTree
from optax import contrib

from ..claims.registry import Entry, catalog
from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.errors import InputError, check_choice
from ..core.objectives.problem import Problem
from ..core.results.solution import Solution
from ..core.running.stopping import StoppingRule
from ..core.running.sweep import is_start_sampler
from ..data.options import TableOptions
from ..data.reading import ReadSummary
from ..problems import PROBLEMS, Instance
from ..problems import instance as build_instance
from ..problems import options as default_problem_options
from ..problems.instance import OutputFile
from ..report.points import load_point

__all__ = [
    "CommandProblem",
    "add_reader_options",
    "choose_solver",
    "confirm_foreign_code",
    "find_problem",
    "is_built_in",
    "optax_factories",
    "parse_settings",
    "translate_optax_errors",
]

_OPTAX_FOLDER = str(Path(optax.__file__).parent)
# The kinds of methods in the catalog that `--with` accepts.
_SOLVER_KINDS = ("transformation", "solver", "round")
# Optimizers of Optax that are not offered.
# The first three need arguments that a command line cannot have: gradients of single examples, another optimizer, a
# function. The last one is deprecated.
_UNUSABLE_OPTIMIZERS = {"dpsgd", "schedule_free", "sophia", "optimistic_adam"}


@dataclasses.dataclass(frozen=True)
class CommandProblem:
    """A problem from the command line, with its start and what reports need.

    `chosen_options` has the problem's options, and `initial_point_source` its start. The other fields are those of
    `Instance`.
    """

    name: str
    chosen_options: Mapping[str, Any]
    problem: Problem | Callable[..., Any]
    initial_point_source: Any  # a point, a function of a key, or None
    description: str
    answer: str
    compute_metrics: Callable[[PyTree], Mapping[str, float | str]]
    draw_point: Callable[[PyTree], Mapping[str, Any]]
    view: Callable[[PyTree, PyTree], Mapping[str, Any]] | None = None
    solver: Solver | None = None
    stop: StoppingRule | None = None
    review_solution: Callable[[Solution], Solution] = lambda solution: solution
    read_summaries: Sequence[ReadSummary] = ()
    outputs: Callable[[PyTree], Mapping[str, OutputFile]] = lambda x: {}
    driver: Callable[..., Solution] | None = None

    def without_views_of_data(self) -> CommandProblem:
        """The problem for a private run, without the metrics, tests, pictures and summaries that read its data."""
        return CommandProblem(
            name=self.name,
            chosen_options=self.chosen_options,
            problem=self.problem,
            initial_point_source=self.initial_point_source,
            description=self.description,
            answer=self.answer,
            compute_metrics=lambda x: {},
            draw_point=lambda x: {},
        )

    def describe_readings(self) -> dict[str, Any]:
        """What was read from the user's files, as an entry for JSON."""
        return {"read": [reading.as_json_dict() for reading in self.read_summaries]} if self.read_summaries else {}

    def initial_point(self, key: Array) -> PyTree | None:
        """The problem's own starting point, if it has one."""
        if not is_start_sampler(self.initial_point_source):
            return self.initial_point_source
        try:
            return self.initial_point_source(key)
        except InputError:
            raise
        except Exception as error:
            raise InputError(
                "x0", got=f"a function that fails with {_describe_error(error)}", expected="key -> point"
            ) from error

    def initial_point_function(self, init: str | None) -> Callable[[Array], PyTree]:
        """A function from a key to the starting point, which is in the file `init` or belongs to the problem.

        **Raises:** `InputError` where there is neither.
        """
        if init is not None:
            point = self.read_point(Path(init), "--init")
            return lambda key: point
        if self.initial_point_source is None:
            expected = f"a file with the starting point, or `x0` in {self.name.split(':')[0]}"
            raise InputError("--init", got="nothing", expected=expected)
        return self.initial_point

    def read_point(self, file: Path, argument: str) -> PyTree:
        """Read a point from a file, in the form of the problem's own start."""
        return load_point(file, self.initial_point(jax.random.key(0)), argument_name=argument)

    def describe_problem(self) -> dict[str, Any]:
        """Facts about the problem for reports."""
        bound = self.problem.lower_bound if isinstance(self.problem, Problem) else None
        return {
            "name": self.name,
            "options": dict(self.chosen_options),
            "description": self.description,
            "answer": self.answer,
            "lower_bound": None if bound is None else float(bound),
        }


def parse_settings(flag: str, settings: Sequence[str]) -> dict[str, Any]:
    """Turn `NAME=VALUE` items into a dictionary. Values are Python literals if possible, else text.

    **Raises:** `InputError` for an item without `=`, or a name given twice.
    """
    values: dict[str, Any] = {}
    for item in settings:
        name, equals, text = item.partition("=")
        name = name.strip().replace("-", "_")
        if not equals or not name:
            raise InputError(flag, got=repr(item), expected="NAME=VALUE")
        if name in values:
            raise InputError(flag, got=f"{name} twice", expected="each name once")
        values[name] = _parse_value(text.strip())
    return values


def _parse_value(text: str) -> object:
    """Read a Python literal, or true, false or none in any case. Anything else stays text."""
    literal = {"true": "True", "false": "False", "none": "None"}.get(text.lower(), text)
    try:
        return ast.literal_eval(literal)
    except ValueError, SyntaxError, TypeError:
        return text


def add_reader_options(option: tuple[str, ...], reader: TableOptions | None, problem: str) -> tuple[str, ...]:
    """Append the flags that say how to parse a data file to the NAME=VALUE items of `--option`.

    `option` holds these items, and `reader` holds the flags. All given flags become one new item, `read={...}`, since a
    built-in problem takes them as its option `read`.

    **Raises:** `InputError` if such flags are given for a problem that reads no table.
    """
    given_flags = {} if reader is None else reader.explicit_options()
    if not given_flags:
        return option

    reads_table = is_built_in(problem) and "read" in default_problem_options(problem.replace("_", "-"))
    if not reads_table:
        first_flag = "--" + next(iter(given_flags)).replace("_", "-")
        tabular_problems = ", ".join(name for name in PROBLEMS if "read" in default_problem_options(name))
        raise InputError(
            first_flag, got=f"the problem {problem}", expected=f"one that reads a table: {tabular_problems}"
        )
    return (*option, f"read={given_flags!r}")


def is_built_in(name: str) -> bool:
    """Whether a built-in problem has this name, with hyphens or underscores."""
    return name.replace("_", "-") in PROBLEMS


def find_problem(name: str, chosen_options: Mapping[str, Any]) -> CommandProblem:
    """Load the problem that the command line names: a built-in problem, or the user's `file.py:function`.

    **Raises:** `InputError` where there is no such problem, file or function, or the file fails.
    """
    if ".py" in name:
        if chosen_options:
            raise InputError(
                "--option", got=", ".join(chosen_options), expected="none: only built-in problems have options"
            )
        return _problem_from_file(name)

    if not is_built_in(name):
        # This raises an `InputError` that lists the valid names.
        check_choice("PROBLEM", name, [*PROBLEMS, "file.py:function"])
    problem_instance = build_instance(name, **chosen_options)

    # The user may write underscores or hyphens. The table of problems and the reports use hyphens.
    canonical_name = name.replace("_", "-")
    all_options = {**default_problem_options(canonical_name), **chosen_options}
    return _problem_from_instance(canonical_name, all_options, problem_instance)


def _problem_from_instance(name: str, chosen_options: Mapping[str, Any], instance: Instance) -> CommandProblem:
    """Combine a built-in problem `instance` with the name and the options that the command line has given.

    The other fields are copied from the instance, some under more explicit names.
    """
    return CommandProblem(
        name=name,
        chosen_options=chosen_options,
        problem=instance.problem,
        initial_point_source=instance.start,  # a function from a random key to x0
        description=instance.description,
        answer=instance.answer,  # what is known about the solution, in words
        compute_metrics=instance.measure,  # such as the accuracy at a point
        draw_point=instance.draw,  # makes pictures of a vector, such as a direction
        view=instance.view,  # makes pictures of the initial and the final point
        solver=instance.solver,  # the default method
        stop=instance.stop,  # the default stopping rule
        review_solution=instance.judge,  # changes the status if the solution does not explain the data
        read_summaries=instance.readings,  # summaries of the user's input files
        outputs=instance.outputs,  # turns the solution into output files
        driver=instance.driver,  # the problem's own solution routine, or None
    )


def confirm_foreign_code(name: str, record_file: Path, working_directory: Path, *, trust: bool) -> None:
    """Ask the user before running a problem's Python file, if the file may come from somebody else.

    **Arguments:**
    - `name`: the problem, either `file.py:function` or a built-in problem, which needs no check.
    - `record_file`: the JSON file in a run's folder that names the problem.
    - `working_directory`: the directory in which the run started.
    - `trust`: whether to skip the question.

    **Raises:** `InputError` if the answer is no, or if there is no terminal to ask.
    """
    if trust or ".py" not in name:
        return
    file_name, _, _ = name.rpartition(":")
    code_file = working_directory / file_name
    if not _may_be_foreign(code_file, record_file, working_directory):
        return

    run_folder = record_file.parent
    if sys.stdin and sys.stdin.isatty() and sys.stderr.isatty():
        question = f"{run_folder} uses the code in {code_file}, which can do anything that you can do. Run it? [y/N] "
        print(question, end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    raise InputError(
        "--trust", got="nothing", expected=f"--trust to run {code_file}: it came with {run_folder}, so read it first"
    )


def _may_be_foreign(code_file: Path, record_file: Path, working_directory: Path) -> bool:
    """Return whether the code that a run's `record_file` names may have been supplied by somebody else.

    That is so if the code lies in the run's folder, if another user owns the record, or if the recorded working
    directory is not a full path without links, as `solve` writes it.
    """
    run_folder = record_file.parent
    is_inside_by_name = Path(os.path.abspath(code_file)).is_relative_to(os.path.abspath(run_folder))
    is_inside_by_links = code_file.resolve().is_relative_to(run_folder.resolve())
    if hasattr(os, "geteuid"):
        has_other_owner = record_file.stat().st_uid != os.geteuid()
    else:  # On Windows Python knows no owners, but other users cannot write into one's home folder.
        has_other_owner = not record_file.resolve().is_relative_to(Path.home().resolve())
    has_altered_directory = working_directory != working_directory.resolve()
    return is_inside_by_name or is_inside_by_links or has_other_owner or has_altered_directory


def _problem_from_file(name: str) -> CommandProblem:
    """Load the problem that `name`, of the form `file.py:attribute`, refers to.

    The attribute is an objective function, a `Problem`, or an `Instance`, which brings its own start, metrics and
    pictures. For the first two, the file's variable `x0` is the initial point, and there are no metrics or pictures.
    """
    file, _, attribute = name.rpartition(":")
    if not file.endswith(".py") or not attribute:
        raise InputError("PROBLEM", got=repr(name), expected="file.py:function")
    path = Path(file)
    if not path.is_file():
        raise InputError("PROBLEM", got=repr(name), expected=f"a file; there is no {path}")

    module = _import_file(path)
    problem = getattr(module, attribute, None)
    if isinstance(problem, Instance):
        return _problem_from_instance(name, {}, problem)
    if not (callable(problem) or isinstance(problem, Problem)):
        functions = [key for key, value in vars(module).items() if inspect.isfunction(value) and key[:1] != "_"]
        expected = f"a function or a problem in {path}, such as {', '.join(functions) or '…'}"
        raise InputError("PROBLEM", got=repr(name), expected=expected)

    docstring = inspect.getdoc(problem) if inspect.isfunction(problem) else None
    return CommandProblem(
        name=name,
        chosen_options={},
        problem=problem,
        initial_point_source=getattr(module, "x0", None),
        description=f"{name}: {docstring.splitlines()[0]}" if docstring else name,
        answer="",
        compute_metrics=lambda x: {},
        draw_point=lambda x: {},
    )


def _import_file(path: Path) -> ModuleType:
    """Run the user's Python file as a module. If it fails, raise an `InputError` that names the line."""
    spec = importlib.util.spec_from_file_location("user_file", path)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module

    # Let the file import its neighbors, as `python file.py` does.
    sys.path.insert(0, str(path.parent.resolve()))
    try:
        # Compile the source, since cached bytecode would miss an edit within one second that keeps the file's size.
        exec(compile(path.read_bytes(), str(spec.origin), "exec", dont_inherit=True), module.__dict__)
    except (Exception, SystemExit) as error:
        failure_description = _locate_import_error(error, path, str(spec.origin))
        raise InputError("PROBLEM", got=failure_description, expected="a file that can be imported") from error
    finally:
        sys.path.remove(str(path.parent.resolve()))
    return module


def _locate_import_error(error: BaseException, path: Path, full_path: str) -> str:
    """Describe an error of the user's file, with its line. `full_path` is that file's name in tracebacks."""
    if isinstance(error, SyntaxError) and error.filename:  # in this file, or in one that it imports
        return f"{error.filename}, line {error.lineno}: {type(error).__name__}: {error.msg}"

    line_numbers = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == full_path]
    location = f"{path}, line {line_numbers[-1]}" if line_numbers else str(path)
    return f"{location}: {_describe_error(error)}"


def choose_solver(name: str, chosen_options: Mapping[str, Any], seed: int) -> Solver:
    """Make an optimizer of Optax, or a solver or transformation of the catalog, with its options.

    An optimizer with the option `key` gets `seed`, unless `chosen_options` has the option.

    **Raises:** `InputError` for an unknown name, or an option that cannot be used.
    """
    factory, is_transformation = _find_factory(name)
    parameters = inspect.signature(factory).parameters
    _check_solver_options(name.replace("_", "-"), chosen_options, parameters)

    if not is_transformation:
        return factory(**chosen_options)
    if "key" in parameters:
        chosen_options = {"key": seed, **chosen_options}
    return optimizer(factory, **chosen_options)


def _find_factory(name: str) -> tuple[Callable[..., Any], bool]:
    """Look up a solver's factory by name, first among Optax's optimizers and then in this library's catalog of methods.

    Return (factory, is_transformation). The flag says that the factory makes an Optax transformation and not a
    `Solver`.
    """
    function_name = name.replace("-", "_")
    optax_optimizers = optax_factories()
    if function_name in optax_optimizers:
        return optax_optimizers[function_name], True

    methods_by_function = _find_solver_functions()
    if function_name not in methods_by_function:
        # This raises an `InputError` that lists the valid names.
        check_choice("--with", name, [known.replace("_", "-") for known in (*methods_by_function, *optax_optimizers)])
    method = methods_by_function[function_name]
    is_transformation = method.kinds[function_name] == "transformation"
    return method.load(function_name), is_transformation


def _find_solver_functions() -> dict[str, Entry]:
    """Map the name of each function that can build a solver to the catalog entry of its method."""
    methods_by_function = {}
    for method in catalog().values():
        # A method may export several functions, each of a kind such as "transformation".
        for function_name, kind in method.kinds.items():
            if kind in _SOLVER_KINDS:
                methods_by_function[function_name] = method
    return methods_by_function


def _check_solver_options(
    solver_name: str, chosen_options: Mapping[str, Any], parameters: Mapping[str, inspect.Parameter]
) -> None:
    """Raise an `InputError` if `--set` names an unknown parameter of a solver, or omits a required parameter."""
    for option in chosen_options:
        check_choice(f"option of {solver_name}", option, parameters)

    def is_required(parameter: inspect.Parameter) -> bool:
        return parameter.default is parameter.empty and parameter.kind is not parameter.VAR_KEYWORD

    missing = [name for name, parameter in parameters.items() if is_required(parameter) and name not in chosen_options]
    if missing:
        given = ", ".join(chosen_options) or "nothing"
        raise InputError("--set", got=given, expected=f"also {', '.join(missing)}, for {solver_name}")


@contextmanager
def translate_optax_errors(name: str, settings: Sequence[str]) -> Generator[None]:
    """Turn an error that is raised inside Optax into an `InputError` about `--set`.

    Optax checks few options itself, so an unusable one fails only during the run. `name` is the optimizer's name, and
    `settings` are the NAME=VALUE items of `--set`. All other errors pass through unchanged.
    """
    try:
        yield
    except (TypeError, ValueError, AttributeError) as error:  # this includes `InputError`, which is a `ValueError`
        # The optimization loop may have wrapped Optax's error in an `InputError`. Unwrap it if `--set` was used.
        should_unwrap = isinstance(error, InputError) and len(settings) > 0
        cause = error.__cause__ if should_unwrap else error
        if cause is None:  # the `InputError` wraps nothing
            raise
        if isinstance(cause, InputError):  # this library's own errors are clear already
            raise

        # Blame the options only if the traceback passes through Optax's source files.
        frames = traceback.extract_tb(cause.__traceback__)
        if not any(frame.filename.startswith(_OPTAX_FOLDER) for frame in frames):
            raise
        expected = f"options that {name} can use; it fails with {_describe_error(cause)}"
        raise InputError("--set", got=" ".join(settings), expected=expected) from error


def _describe_error(error: BaseException) -> str:
    """Return the type and the message of an exception in one line."""
    reason = " ".join(str(error).split())
    return f"{type(error).__name__}: {reason}" if reason else type(error).__name__


def optax_factories() -> dict[str, Callable[..., Any]]:
    """Optax's optimizers by name: all functions there with a learning rate."""
    factories: dict[str, Callable[..., Any]] = {}
    for module in (contrib, optax):
        for name in dir(module):
            factory = getattr(module, name)
            is_building_block = name.startswith(("_", "scale_by", "inject"))
            if is_building_block or name in _UNUSABLE_OPTIMIZERS or not inspect.isfunction(factory):
                continue
            parameters = inspect.signature(factory).parameters
            if "learning_rate" in parameters or "max_learning_rate" in parameters:
                factories[name] = factory
    return factories
