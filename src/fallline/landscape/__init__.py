"""Loss landscapes: local optimality, stability, implicit bias, and demonstrations of theorems."""

from .attention_path import AttentionPath, attention_loss, attention_path
from .computational_robustness import Advantage, RobustTask, computational_robustness, moment_gap, sq_advantage
from .convergent_learning import CommonUnits, UnitMatch, convergent_learning, match_units
from .deep_linear_width import DeepLinear, WidthSweep, deep_linear_width
from .diverse_networks import Diversity, discrepancy, diversify, diversity, kernel_limit
from .dynamical_stability import Stability, dynamical_stability
from .exponential_linear_nets import DepthSweep, DepthTimes, LinearNet, exponential_linear_nets, initial_factors
from .harmonics import HarmonicSpectrum, activation_spectrum, harmonic_spectrum, predict_learning_curve
from .implicit_bias import Interpolation, Margin, implicit_bias, largest_margin, steepest_descent
from .local_minima_search import FoundMinimum, LinearFloor, MinimaSearch, linear_floor, local_minima_search
from .matching import Matching
from .polish import polish
from .quadratic_network import QuadraticFit, QuadraticNetwork, quadratic_network
from .ramp_network_sampling import SparseNetwork, path_variation, risk_bound, sample_sparse
from .relu_local_optimality import KinkConditions, relu_local_optimality
from .robustness import RobustChoice, RobustnessReport, robustness_report, select_robust
from .shortest_path import TrainingPath, linear_constants, shortest_path
from .training_complexity import (
    GradientSignal,
    HardFamily,
    LearningCurves,
    gradient_signal,
    hard_family,
    training_complexity,
)
from .transformers_as_svm import AttentionMargin, TokenSVM, attention_margin, transformers_as_svm

__all__ = [
    "Advantage",
    "AttentionMargin",
    "AttentionPath",
    "CommonUnits",
    "DeepLinear",
    "DepthSweep",
    "DepthTimes",
    "Diversity",
    "FoundMinimum",
    "GradientSignal",
    "HardFamily",
    "HarmonicSpectrum",
    "Interpolation",
    "KinkConditions",
    "LearningCurves",
    "LinearFloor",
    "LinearNet",
    "Margin",
    "Matching",
    "MinimaSearch",
    "QuadraticFit",
    "QuadraticNetwork",
    "RobustChoice",
    "RobustTask",
    "RobustnessReport",
    "SparseNetwork",
    "Stability",
    "TokenSVM",
    "TrainingPath",
    "UnitMatch",
    "WidthSweep",
    "activation_spectrum",
    "attention_loss",
    "attention_margin",
    "attention_path",
    "computational_robustness",
    "convergent_learning",
    "deep_linear_width",
    "discrepancy",
    "diversify",
    "diversity",
    "dynamical_stability",
    "exponential_linear_nets",
    "gradient_signal",
    "hard_family",
    "harmonic_spectrum",
    "implicit_bias",
    "initial_factors",
    "kernel_limit",
    "largest_margin",
    "linear_constants",
    "linear_floor",
    "local_minima_search",
    "match_units",
    "moment_gap",
    "path_variation",
    "polish",
    "predict_learning_curve",
    "quadratic_network",
    "relu_local_optimality",
    "risk_bound",
    "robustness_report",
    "sample_sparse",
    "select_robust",
    "shortest_path",
    "sq_advantage",
    "steepest_descent",
    "training_complexity",
    "transformers_as_svm",
]
