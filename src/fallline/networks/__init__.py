"""Neural networks: pruning, Lipschitz bounds, adversarial training, convex training, approximation."""

from .approximation.approximants import hat_network, product_network
from .approximation.deep_cnn_approximation import ConvolutionalTwin, ExpandingConvNet, ridge_network, shallow_to_cnn
from .approximation.expressibility_sparse_coding import (
    Criticality,
    dictionary_criticality,
    least_units,
    max_network,
    piecewise_linear_network,
    zigzag_network,
    zonotope_network,
)
from .approximation.linear_pieces import LinearPieces, linear_pieces
from .approximation.sparse_relu_regression import (
    Architecture,
    SparseRegression,
    architecture,
    composition_rate,
    sparse_relu,
)
from .compact import compact
from .convex.convex_relu_training import ConvexNetwork, convex_relu
from .convex.exact_training import ExactFit, exact_train
from .convex.global_gap import GlobalGap, global_gap
from .equations.cosine_network import CosineNetwork
from .equations.deep_conjugate_direction import (
    LinearSystem,
    conjugate_directions,
    deep_conjugate_direction,
    learn_directions,
)
from .equations.neural_pde import NeuralSolution, neural_pde
from .equations.periodic_pde import periodic_neural_pde
from .global_magnitude_pruning import PrunedLayer, PrunedModel, gradual_pruning, masked, prune
from .mean_field.mean_field_dynamics import UnitPotential, mean_field_sgd, unit_potential
from .mean_field.mean_field_flow import ParticlePath, mean_field_flow, radial_risk
from .mean_field.neuron_birth_death import BirthDeathState, birth_death
from .robustness.conv_singular_values import clip_conv_norm, conv_singular_values, project_conv_norm
from .robustness.lipschitz import lipschitz_bound
from .robustness.robust_accuracy import RobustAccuracy, robust_accuracy
from .robustness.robust_training import adversarial
from .segmentation.freenet import LandCover, freenet
from .segmentation.scene_labels import masked_loss, stratified_masks
from .units import Outgoing, unit_axes

__all__ = [
    "Architecture",
    "BirthDeathState",
    "ConvexNetwork",
    "ConvolutionalTwin",
    "CosineNetwork",
    "Criticality",
    "ExactFit",
    "ExpandingConvNet",
    "GlobalGap",
    "LandCover",
    "LinearPieces",
    "LinearSystem",
    "NeuralSolution",
    "Outgoing",
    "ParticlePath",
    "PrunedLayer",
    "PrunedModel",
    "RobustAccuracy",
    "SparseRegression",
    "UnitPotential",
    "adversarial",
    "architecture",
    "birth_death",
    "clip_conv_norm",
    "compact",
    "composition_rate",
    "conjugate_directions",
    "conv_singular_values",
    "convex_relu",
    "deep_conjugate_direction",
    "dictionary_criticality",
    "exact_train",
    "freenet",
    "global_gap",
    "gradual_pruning",
    "hat_network",
    "learn_directions",
    "least_units",
    "linear_pieces",
    "lipschitz_bound",
    "masked",
    "masked_loss",
    "max_network",
    "mean_field_flow",
    "mean_field_sgd",
    "neural_pde",
    "periodic_neural_pde",
    "piecewise_linear_network",
    "product_network",
    "project_conv_norm",
    "prune",
    "radial_risk",
    "ridge_network",
    "robust_accuracy",
    "shallow_to_cnn",
    "sparse_relu",
    "stratified_masks",
    "unit_axes",
    "unit_potential",
    "zigzag_network",
    "zonotope_network",
]
