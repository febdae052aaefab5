"""One data set of a fit with its model: values, terms, sums of squares, and the judgment of its residuals."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Hashable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..core.objectives.residuals import Residuals
from ._residual_checks import Judgment, judge_fit_residuals
from ._symbolic import format_tree, input_names, split_sum, trace_formula
from .data_sets import DataSet, fill_masked
from .formula_functions import Tree, evaluate_tree
from .model import Model

__all__ = ["Curve", "evaluate_model"]

_NEGLIGIBLE_COUNT = 1e-6  # a mean count below this shows that the solver has run against 0


@dataclasses.dataclass(frozen=True)
class Curve:
    """One data set of a fit with its model."""

    model: Model
    data: DataSet
    problem: Residuals
    parameter_indices: np.ndarray  # of the model's parameters, among all of the fit
    label: Hashable = None
    _judgments: dict[bytes, Judgment] = dataclasses.field(default_factory=dict, init=False, repr=False, compare=False)

    def evaluate_at(self, p: np.ndarray, x: PyTree) -> np.ndarray:
        """Evaluate the model at x for all parameters `p`."""
        return evaluate_model(self.model, p[self.parameter_indices], x)

    def fitted_values(self, p: np.ndarray) -> np.ndarray:
        """Evaluate the model at the inputs of `problem`, which lack the points without an input."""
        return self.evaluate_at(p, self.used_inputs)

    @property
    def used_inputs(self) -> PyTree:
        """The inputs of `problem`, in the form that the model takes."""
        may_need_integers = any(self.problem.is_integer_input) and not self.problem.num_omitted
        x = self.data.x if may_need_integers else self.problem.inputs
        if isinstance(self.data.x, dict) and not isinstance(x, dict):  # with errors in x, the one column was unpacked
            x = dict.fromkeys(self.data.x, x)
        return x

    def terms(self, p: np.ndarray) -> dict[str, Curve]:
        """Split the model at its outermost sum, and return {text of a term: this data set with that term as its model}.

        For example, `a*exp(-x) + c` has the terms `a*exp(-x)` and `c`. `p` has all parameters of the fit. A Python
        function is first traced to a formula. If tracing fails, the whole model is the only term.
        """
        model = self.model
        formula = model.formula or trace_formula(model.function, model.names, self.data.x, p[self.parameter_indices])
        if formula is None:
            return {model.text: self}

        argument_names = (*input_names(self.data.x, model.names), *model.names)

        # A formula that was parsed from text stores its terms as (text, tree). For a traced formula, they are derived.
        texts_and_trees = formula.terms or [(format_tree(tree), tree) for tree in split_sum(formula.tree)]

        curve_by_label = dict[str, Curve]()
        for text, tree in texts_and_trees:
            # A repeated term gets its position in the sum as a suffix, as in "a*x (2)", so that the keys differ.
            position = len(curve_by_label) + 1
            label = f"{text} ({position})" if text in curve_by_label else text
            term_model = dataclasses.replace(model, function=functools.partial(_evaluate_term, tree, argument_names))
            curve_by_label[label] = dataclasses.replace(self, model=term_model)
        return curve_by_label

    def judge_residuals(self, p: np.ndarray, num_parameters: int, residuals: np.ndarray) -> Judgment:
        """Judge the fit at `p` by the solver's `residuals`, given this data set's number of free parameters."""
        key = p[self.parameter_indices].tobytes()
        problem = self.problem
        if key not in self._judgments:
            needs_values = problem.loss == "poisson" or problem.sigma_x is not None
            predicted = self.fitted_values(p) if needs_values else None
            self._judgments[key] = judge_fit_residuals(problem, num_parameters, predicted, residuals)
        return self._judgments[key]

    def predicts_zero_counts(self, p: np.ndarray) -> bool:
        """Return whether the data are counts, and the model's mean for one of them is about 0 or less."""
        return self.problem.loss == "poisson" and bool(np.nanmin(self.evaluate_at(p, self.data.x)) < _NEGLIGIBLE_COUNT)

    def sum_of_squares(self, p: np.ndarray | None, predicted: ArrayLike | None = None) -> float:
        """Compute the weighted sum of squared residuals in y, for the model at the parameters `p`.

        If `p` is None, the model is replaced by the constant that fits best, which gives the denominator of R². Robust
        losses and errors in x are ignored. `predicted` are the `fitted_values`, if they are known.
        """
        least_squares_problem = self.problem.replaced(loss="linear", sigma_x=None)
        if predicted is None:
            predicted = _fit_constant(least_squares_problem) if p is None else self.fitted_values(p)
        residuals = _compute_weighted_residuals(least_squares_problem, predicted)
        return float(np.sum(np.abs(residuals) ** 2))


def evaluate_model(model: Model, p: np.ndarray, x: PyTree) -> np.ndarray:
    """Evaluate a model at x for its own parameters `p`. Integer inputs become floats unless it needs integers."""
    with jax.enable_x64(True), np.errstate(all="ignore"):
        try:
            return np.asarray(model(p, jax.tree.map(fill_masked, x)))
        except IndexError, TypeError:
            return np.asarray(model(p, x))


def _evaluate_term(tree: Tree, names: Sequence[str], x: PyTree, *p: float) -> np.ndarray:
    """Evaluate one term at each point, also if it is constant. `names` are those of the inputs x and then of p."""
    inputs = jax.tree.leaves(x)
    values = dict(zip(names, (*inputs, *p), strict=True))
    return evaluate_tree(tree, values, np) + np.zeros(np.broadcast_shapes(*map(np.shape, inputs)))


def _compute_weighted_residuals(problem: Residuals, predicted: ArrayLike) -> np.ndarray:
    """Return the differences between these predictions and the data as a vector, weighted as in the fit."""
    # The problem gets a model that ignores its arguments, so no parameters need to be passed.
    fixed_problem = problem.replaced(model=lambda *_: predicted)
    return np.ravel(fixed_problem.misfit(x=None, xp=np))


def _fit_constant(problem: Residuals) -> ArrayLike:
    """Return the constant c that fits the data of a least-squares problem best.

    The weighted residuals are linear in c, r(c) = r(0) + c · slope. So ‖r‖² is smallest at

        c = −⟨slope, r(0)⟩ / ⟨slope, slope⟩.
    """
    # The slope is a finite difference. A step as large as the data avoids cancellation.
    step = np.max(np.abs(problem.targets)) or 1.0
    at_zero = _compute_weighted_residuals(problem, 0.0)
    slope = (_compute_weighted_residuals(problem, step) - at_zero) / step
    return -np.vdot(slope, at_zero) / np.vdot(slope, slope)
