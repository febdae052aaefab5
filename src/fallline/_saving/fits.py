"""Convert the results of `fit` to the content of their files, and back."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree

from .._engine.problem.problem import HostProblem
from .._stored.field_names import with_current_names, with_stored_names
from ..core.checkpoints.array_file import reporting_damaged_file, require_content
from ..core.errors import InputError, warn_user
from ..fitting._data_set_groups import Grouped, Stack
from ..fitting._fits import Fits
from ..fitting._fitted_curve import Curve
from ..fitting._model_probe import ModelProbe
from ..fitting._residual_checks import Judgment
from ..fitting._saving import _evaluated, _missing, _without_constraints
from ..fitting._symbolic import trace_formula
from ..fitting.data_sets import DataSet, Reader, fill_masked
from ..fitting.formula import Formula
from ..fitting.formula_functions import FUNCTIONS, names_in, operators_in
from ..fitting.model import Model, model_from_function
from ..fitting.result import Fit, Search
from ..fitting.shared import joined
from ..fitting.single import Task, problem_in_units

__all__ = ["export_fit", "rebuild_fit"]

_OPERATORS = {*"+-*/^", "voigt", *FUNCTIONS.values()}
# The attributes of a `Fit` that are arrays, numbers, text, or records that `Encoder` knows.
_PLAIN_ATTRIBUTES = (
    *("names", "values", "value", "warnings", "chi2", "points", "omitted", "freedom", "r2", "loss_scale"),
    *("weighted_residuals", "_x", "_units", "_uncertainty_in_solver_units", "_multipliers", "_is_absolute"),
)


def export_fit(fit: Fit | Fits) -> tuple[str, dict[str, object]]:
    """Return the kind of a fit's file, and its content."""
    if isinstance(fit, Fits):
        return "fits", _encode_fits(fit)
    return "fit", _encode_fit(fit)


def rebuild_fit(kind: str, fields: dict[str, PyTree], function: Callable[..., object] | None, path: Path) -> Fit | Fits:
    """Undo `export_fit`. The `function` that was fitted, if it is given, replaces the stored model."""
    decode = _decode_fit if kind == "fit" else _decode_fits
    with reporting_damaged_file(path):
        stored_model = _decode_model(fields["model"])
        result = decode(fields, stored_model)
        str(result)  # reads most fields, so that one of a wrong type fails here and not in the user's code
    if function is None:
        return result
    return decode(fields, _check_function(function, stored_model, vars(result)["_probe"]))


def _encode_fits(fits: Fits) -> dict[str, object]:
    """Convert many fits to what their file holds: the public arrays, and the data and the task for `fits[label]`."""
    attributes = dict(vars(fits))
    task = attributes.pop("_task")
    sets = attributes.pop("_sets")
    probe = attributes.pop("_probe", ModelProbe())
    return {
        "plain": attributes,
        "data": vars(sets.all_data),
        "rows": sets.rows if isinstance(sets, Grouped) else None,
        "model": _encode_model(task.model, probe) | {"warnings": task.model.warnings},
        "probe": vars(probe) | {"values": jax.tree.map(np.asarray, probe.values)},
        **_encode_task(task),
    }


def _decode_fits(fields: dict[str, Any], model: Model) -> Fits:
    data = DataSet(**fields["data"])
    sets = Stack(data) if fields["rows"] is None else Grouped(data, fields["plain"]["labels"], fields["rows"])
    model = dataclasses.replace(model, warnings=fields["model"]["warnings"])
    task = Task(model, fields["plain"]["values"], reader=_decode_reader(fields["reader"]), **fields["task"])
    if fields["task"]["constraints"] is None:
        task = dataclasses.replace(task, constraints=[_without_constraints])
    fits = Fits(task, sets)
    vars(fits).update(fields["plain"], _probe=ModelProbe(**fields["probe"]))
    return fits


def _encode_task(task: Task) -> dict[str, object]:
    """Convert the options of a fit, and the reader of its inputs. Constraints that are functions cannot be stored."""
    has_only_text_constraints = all(isinstance(constraint, str) for constraint in task.constraints or ())
    constraints = task.constraints if has_only_text_constraints else None
    origins_as_text = {name: str(date) for name, date in task.reader.origins.items()}
    return {
        "reader": with_stored_names(Reader, dataclasses.asdict(task.reader)) | {"origins": origins_as_text},
        "task": {"lower": task.lower, "upper": task.upper, "constraints": constraints, "steps": task.steps},
    }


def _decode_reader(fields: dict[str, Any]) -> Reader:
    origins = {name: np.datetime64(date) for name, date in fields["origins"].items()}
    return dataclasses.replace(Reader(**with_current_names(Reader, fields)), origins=origins)


def _encode_fit(fit: Fit) -> dict[str, object]:
    """Convert a fit to the nested dictionaries, tuples and arrays that its file holds.

    The keys are part of the file format. The entry "plain" has the attributes that need no conversion.
    """
    attributes = {name: getattr(fit, name) for name in (*_PLAIN_ATTRIBUTES, "_task", "_fitted")}
    probe = _probe_first_curve(fit.curves[0], fit.values, attributes["_fitted"][0])
    search_summary = tuple(fit.search)
    residual_test_results = [tuple(judgment) for judgment in fit.judgments]
    return {
        "plain": with_stored_names(Fit, {name: attributes[name] for name in _PLAIN_ATTRIBUTES}),
        "solution": dataclasses.replace(fit.solution, state=None, aux=None),
        "search": search_summary,
        "judgments": residual_test_results,
        **_encode_task(attributes["_task"]),
        "model": _encode_model(fit.curves[0].model, probe),
        "curves": list(map(_encode_curve, fit.curves, attributes["_fitted"])),
    }


def _probe_first_curve(curve: Curve, values: np.ndarray, fitted: np.ndarray) -> ModelProbe:
    return ModelProbe(values[curve.parameter_indices], curve.data.x, fitted)


def _encode_model(model: Model, probe: ModelProbe) -> dict[str, object]:
    """Convert a model to plain values: its formula, which a NumPy function may be traced to, or else only its names."""
    formula = model.formula
    if formula is None and probe.values is not None:
        formula = trace_formula(model.function, model.names, probe.inputs, probe.parameters)
        if formula is not None and probe.has_changed(model):
            warn_user("The model has changed since the fit. The fitted values are saved, but not the function.")
            formula = None
    tree = None
    terms = None
    if formula is not None:  # JSON has no complex numbers, so these are stored as arrays
        tree = _convert_leaves(formula.tree, complex, np.asarray)
        terms = [(text, _convert_leaves(term, complex, np.asarray)) for text, term in formula.terms]
    return {"names": model.names, "text": model.text, "axis": model.axis, "tree": tree, "terms": terms}


def _encode_curve(curve: Curve, fitted: np.ndarray) -> dict[str, object]:
    """Convert one `Curve`, a data set together with its model, to plain values that a file can hold.

    The `fitted` values also let `load` check a function that the user passes to it.
    """

    def unmask(array: np.ndarray) -> np.ndarray:
        return fill_masked(array) if np.ma.isMaskedArray(array) else array

    def to_plain_label(label: object) -> object:
        """Convert a group's label to a Python scalar, or else to its text."""
        if isinstance(label, np.number | np.str_ | np.bool_):
            label = label.item()
        return label if type(label) in (bool, int, float, str) else str(label)

    # Masked entries become NaN, so the loaded data set must omit NaN.
    data_set = curve.data
    x, y, sigma, sigma_x = jax.tree.map(unmask, (data_set.x, data_set.y, data_set.sigma, data_set.sigma_x))
    options = {**data_set.options, "nan_policy": "omit", "loss_scale": float(curve.problem.loss_scale)}
    return {
        "data": (x, y, sigma, sigma_x, options),
        "places": curve.parameter_indices,
        "label": jax.tree.map(to_plain_label, curve.label),
        "fitted": np.asarray(fitted),
    }


def _convert_leaves(tree: Any, leaf_type: type, convert: Callable[..., object]) -> Any:
    """Apply `convert` to the leaves of one type in nested tuples."""
    if isinstance(tree, tuple):
        return tuple(_convert_leaves(part, leaf_type, convert) for part in tree)
    return convert(tree) if isinstance(tree, leaf_type) else tree


def _decode_model(fields: dict[str, Any]) -> Model:
    """Rebuild a model from its stored `fields`.

    "tree" is the formula's expression tree, and "terms" has a pair (text, tree) for each summand. "axis" is the axis
    along which the data points lie in a matrix of inputs.
    """
    parameter_names = fields["names"]
    text = fields["text"]

    # A model without a formula was saved without a tree. Its placeholder raises an error when it is called.
    if fields["tree"] is None:
        placeholder = functools.partial(_missing, text)
        return Model(placeholder, parameter_names, text, axis=fields["axis"])

    # A complex number in a tree was stored as an array.
    tree = _convert_leaves(fields["tree"], np.ndarray, complex)
    terms = _convert_leaves(tuple(fields["terms"]), np.ndarray, complex)

    # Functions are looked up by name during evaluation. So refuse a file that names an unknown function.
    used_operators = operators_in(tree).union(*(operators_in(term) for _, term in terms))
    require_content(used_operators <= _OPERATORS, "the functions of a formula")

    formula = Formula(text, tree, names_in(tree), terms)

    function = functools.partial(_evaluated, formula, parameter_names)
    return Model(function, parameter_names, text, formula, axis=fields["axis"])


def _decode_fit(fields: dict[str, Any], model: Model) -> Fit:
    """Rebuild a fit from its model and from the `fields` that `_encode_fit` has written, without running the solver."""
    input_converter = _decode_reader(fields["reader"])
    solution = fields["solution"]
    unconverted_attributes = with_current_names(Fit, fields["plain"])

    curves = _decode_curves(fields, model)

    # The task holds the options of the fit. Its initial values become the fitted values, with one row for each data
    # set.
    fitted_values = unconverted_attributes["values"]
    parameter_indices_by_data_set = np.array([curve.parameter_indices for curve in curves])
    task = Task(model, fitted_values[parameter_indices_by_data_set], reader=input_converter, **fields["task"])

    # The constructor needs a solver's run, so the attributes are set directly. The solver's problem is rebuilt only
    # when bands or intervals ask for it.
    fit = object.__new__(Fit)
    vars(fit).update(
        {name: unconverted_attributes[name] for name in _PLAIN_ATTRIBUTES},
        solution=solution,
        curves=curves,
        origins=input_converter.origins,
        status=solution.status,
        certificate=solution.certificate,
        uncertainty=solution.uncertainty,
        search=Search(*fields["search"]),  # the summary of the search for initial values
        judgments=[Judgment(*judgment) for judgment in fields["judgments"]],  # the results of the residual tests
        _fitted=[stored["fitted"] for stored in fields["curves"]],
        _probe=_probe_first_curve(curves[0], fitted_values, fields["curves"][0]["fitted"]),
        _task=task,
        _reader=input_converter,
        _build_problem=_make_problem_builder(fields, task, curves),
    )
    return fit


def _decode_curves(fields: dict[str, Any], model: Model) -> list[Curve]:
    """Rebuild each data set of a saved fit as a `Curve`, which joins the data with the model."""
    # One of several data sets that were fitted together may have fewer points than parameters. `is_part` allows that.
    has_several_data_sets = len(fields["curves"]) > 1
    curves = []
    for stored in fields["curves"]:
        data = DataSet(*stored["data"])
        problem = data.build_residual_problem(model).replaced(is_part=has_several_data_sets)
        curves.append(Curve(model, data, problem, parameter_indices=stored["places"], label=stored["label"]))
    return curves


def _make_problem_builder(fields: dict[str, Any], task: Task, curves: list[Curve]) -> Callable[[], HostProblem]:
    """Return the function that rebuilds the solver's problem when a loaded fit is asked for bands or intervals."""
    if fields["task"]["constraints"] is None:
        return _without_constraints
    is_single_fit = curves[0].label is None
    if is_single_fit:
        return functools.partial(problem_in_units, task, curves[0].problem, task.start[0], fields["plain"]["_units"])

    # In a global fit, a shared parameter has one copy, and any other has one for each data set.
    indices_by_parameter = zip(*(curve.parameter_indices for curve in curves), strict=True)
    copy_counts = np.array([len(set(indices)) for indices in indices_by_parameter])
    return functools.partial(joined, task, curves, task.start, copy_counts, fields["plain"]["names"])


def _check_function(function: Callable[..., PyTree], stored_model: Model, probe: ModelProbe) -> Model:
    """Make a model of the user's function, or raise an `InputError` unless it reproduces the saved values."""
    try:
        model = _match_stored_model(function, stored_model)
        if probe.is_reproduced_by(model):
            return model
    except TypeError, ValueError:  # The function takes other arguments, or returns another shape.
        pass
    expected = f"{stored_model.text} of the parameters {', '.join(stored_model.names)}, with the values that it had"
    raise InputError("model", got="another function than the one that was fitted", expected=expected)


def _match_stored_model(function: Callable[..., ArrayLike], stored_model: Model) -> Model:
    """Make a model of `function` that has the parameters of the stored model, matched by name or else by position."""
    names = stored_model.names
    by_name = model_from_function(function, p0=dict.fromkeys(names))
    if by_name.names == names:
        return dataclasses.replace(by_name, axis=stored_model.axis)

    # A list of dummy initial values tells how many arguments are parameters.
    by_position = model_from_function(function, p0=[1.0] * len(names))
    return dataclasses.replace(by_position, names=names)
