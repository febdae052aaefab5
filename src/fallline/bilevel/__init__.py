"""Bilevel optimization: hyperparameters, example weights and other problems with a nested minimization."""

from .bilevel_penalty import bilevel_penalty, bilevel_penalty_single_loop
from .blocks import BilevelBlocks
from .bo_rep import bo_rep
from .coupled import CoupledBilevel
from .example_weights import ExampleWeights, example_weights
from .hypergradient import reference_hypergradient
from .lv_hba import lv_hba
from .multi_block_bilevel import multi_block_bilevel
from .problem import Bilevel

__all__ = [
    "Bilevel",
    "BilevelBlocks",
    "CoupledBilevel",
    "ExampleWeights",
    "bilevel_penalty",
    "bilevel_penalty_single_loop",
    "bo_rep",
    "example_weights",
    "lv_hba",
    "multi_block_bilevel",
    "reference_hypergradient",
]
