"""Recover signals and low-rank matrices from measurements."""

from typing import TYPE_CHECKING

from .convotron import OneFilter, convotron, filter_from_moments, patch_indices
from .deconvolution.bilinear import Convolutions, Pair, pair_distance
from .deconvolution.blind_deconvolution import blind_deconvolution
from .deconvolution.nonconvex_demixing import Deconvolved, nonconvex_demixing
from .learned.learned_proximal_networks import LearnedProximal, learned_proximal_networks
from .learned.neumann_networks import Restorer, neumann_networks
from .learned.plug_and_play import plug_and_play
from .losses import (
    LOSSES,
    Absolute,
    Amplitude,
    Intensity,
    Loss,
    ReweightedAmplitude,
    Squared,
    TruncatedAmplitude,
    TruncatedPoisson,
)
from .low_rank.alternating_least_squares import alternating_least_squares
from .low_rank.completion_least_squares import completion_least_squares
from .low_rank.matrix_completion import matrix_completion, observed
from .low_rank.matrix_sensing import matrix_sensing
from .low_rank.overparam_matrix_sensing import overparam_matrix_sensing
from .low_rank.robust_pca import ObservedMatrix, RobustPCA, Trimmed, robust_pca, robust_pca_start, trimmed_gradient
from .low_rank.scaled_gradient import scale_by_factor_grams, scaled_gradient
from .low_rank.singular_value_projection import singular_value_projection
from .low_rank.subgm_robust_recovery import check_schedule, sign_rip, small_signs, subgm_robust_recovery, subgradient
from .operators import (
    CodedDiffraction,
    Dense,
    FromFunctions,
    Lineax,
    Operator,
    OversampledFourier,
    StructuredSensing,
    coded_diffraction,
    gaussian_measurements,
    structured_sensing,
)
from .operators.entries import Entries
from .phase.phase_retrieval import phase_retrieval, wirtinger
from .phase.random_init_phase_retrieval import leave_one_out, random_init_phase_retrieval, random_signs, state_evolution
from .phase_diagram import PhaseDiagram, phase_diagram
from .problem import Recovery
from .recover import recover
from .result import Recovered
from .starts import STARTS, random, signs, spectral, start
from .structures import PSD, Factors, Structure, TwoFactors, Vector
from .synchronization.groups import GROUPS, nearest_orthogonal, nearest_permutation, nearest_rotation, unit_entries
from .synchronization.joint_alignment import Aligned, joint_alignment
from .synchronization.phase_synchronization import Synchronized, phase_synchronization
from .synchronization.projected_power import PowerRun, projected_power

if TYPE_CHECKING:
    from .low_rank.estimators import LowRankImputer, RatingPredictor, RobustLowRank

__all__ = [
    "GROUPS",
    "LOSSES",
    "PSD",
    "STARTS",
    "Absolute",
    "Aligned",
    "Amplitude",
    "CodedDiffraction",
    "Convolutions",
    "Deconvolved",
    "Dense",
    "Entries",
    "Factors",
    "FromFunctions",
    "Intensity",
    "LearnedProximal",
    "Lineax",
    "Loss",
    "LowRankImputer",
    "ObservedMatrix",
    "OneFilter",
    "Operator",
    "OversampledFourier",
    "Pair",
    "PhaseDiagram",
    "PowerRun",
    "RatingPredictor",
    "Recovered",
    "Recovery",
    "Restorer",
    "ReweightedAmplitude",
    "RobustLowRank",
    "RobustPCA",
    "Squared",
    "Structure",
    "StructuredSensing",
    "Synchronized",
    "Trimmed",
    "TruncatedAmplitude",
    "TruncatedPoisson",
    "TwoFactors",
    "Vector",
    "alternating_least_squares",
    "blind_deconvolution",
    "check_schedule",
    "coded_diffraction",
    "completion_least_squares",
    "convotron",
    "filter_from_moments",
    "gaussian_measurements",
    "joint_alignment",
    "learned_proximal_networks",
    "leave_one_out",
    "matrix_completion",
    "matrix_sensing",
    "nearest_orthogonal",
    "nearest_permutation",
    "nearest_rotation",
    "neumann_networks",
    "nonconvex_demixing",
    "observed",
    "overparam_matrix_sensing",
    "pair_distance",
    "patch_indices",
    "phase_diagram",
    "phase_retrieval",
    "phase_synchronization",
    "plug_and_play",
    "projected_power",
    "random",
    "random_init_phase_retrieval",
    "random_signs",
    "recover",
    "robust_pca",
    "robust_pca_start",
    "scale_by_factor_grams",
    "scaled_gradient",
    "sign_rip",
    "signs",
    "singular_value_projection",
    "small_signs",
    "spectral",
    "start",
    "state_evolution",
    "structured_sensing",
    "subgm_robust_recovery",
    "subgradient",
    "trimmed_gradient",
    "unit_entries",
    "wirtinger",
]


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> type:
        """Estimators load at their first use, since scikit-learn takes a second."""
        if name in ("LowRankImputer", "RatingPredictor", "RobustLowRank"):
            from .low_rank import estimators

            return getattr(estimators, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
