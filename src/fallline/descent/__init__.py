"""Unconstrained optimization: gradient methods, preconditioners, and escape from saddle points."""

from ._inverse_fisher import InverseFisher, inverse_fisher
from .adadagrad import adadagrad, adagrad, adagrad_norm, scale_by_adagrad, scale_by_adagrad_norm
from .adaptive_saddle_escape import (
    Isotropy,
    adaptive_saddle_escape,
    big_small_steps,
    inverse_square_root,
    noise_isotropy,
    scale_by_full_matrix_rms,
    scale_by_preconditioner,
)
from .batch_size import CoordinateTest, InnerProductTest, NormTest, adapt_batch_size, by_samples, next_batch_size
from .batch_size_learning_rates import (
    BatchSizeLearningRates,
    CurvatureNoise,
    Spike,
    batch_size_learning_rates,
    effective_batch_size,
    noise_variance,
    scale_damping,
    scale_learning_rate,
    spike,
)
from .curvature_learner import CurvatureLearnerState, PolyakPair, curvature_learner, edge_and_bulk, polyak_pair, refresh
from .diffgrad import diffgrad, scale_by_diffgrad
from .last_iterate import last_iterate, last_iterate_schedule, prox_mirror
from .m_fac import m_fac, scale_by_m_fac
from .m_fac_static import Pruned, m_fac_prune, pruning_densities
from .nonfinite import on_nonfinite
from .perturbed_gradient_descent import perturbed_gradient_descent, theory_parameters
from .psgd_kron import psgd_kron
from .psgd_lie_groups import psgd_lie_groups, scale_by_psgd
from .rapdual import Blocks, MultiBlock
from .rapgrad import theory_inner_steps
from .rapgrad_rapdual import rapgrad_rapdual
from .target_surrogate import TargetLoss, armijo, target_surrogate

__all__ = [
    "BatchSizeLearningRates",
    "Blocks",
    "CoordinateTest",
    "CurvatureLearnerState",
    "CurvatureNoise",
    "InnerProductTest",
    "InverseFisher",
    "Isotropy",
    "MultiBlock",
    "NormTest",
    "PolyakPair",
    "Pruned",
    "Spike",
    "TargetLoss",
    "adadagrad",
    "adagrad",
    "adagrad_norm",
    "adapt_batch_size",
    "adaptive_saddle_escape",
    "armijo",
    "batch_size_learning_rates",
    "big_small_steps",
    "by_samples",
    "curvature_learner",
    "diffgrad",
    "edge_and_bulk",
    "effective_batch_size",
    "inverse_fisher",
    "inverse_square_root",
    "last_iterate",
    "last_iterate_schedule",
    "m_fac",
    "m_fac_prune",
    "next_batch_size",
    "noise_isotropy",
    "noise_variance",
    "on_nonfinite",
    "perturbed_gradient_descent",
    "polyak_pair",
    "prox_mirror",
    "pruning_densities",
    "psgd_kron",
    "psgd_lie_groups",
    "rapgrad_rapdual",
    "refresh",
    "scale_by_adagrad",
    "scale_by_adagrad_norm",
    "scale_by_diffgrad",
    "scale_by_full_matrix_rms",
    "scale_by_m_fac",
    "scale_by_preconditioner",
    "scale_by_psgd",
    "scale_damping",
    "scale_learning_rate",
    "spike",
    "target_surrogate",
    "theory_inner_steps",
    "theory_parameters",
]
