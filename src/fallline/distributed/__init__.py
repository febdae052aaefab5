"""Training with many workers, simulated or real: compression, lossy links, Byzantine workers, gossip, privacy."""

from ..parts.averaging import Averaged
from ._lasso.node_problems import linear_loss
from .aggregators import ClippedMean, IterativeFiltering, Majority, Mean, Median, Total, TrimmedMean
from .attacks import (
    InnerProduct,
    LargeNoise,
    LittleIsEnough,
    NotANumber,
    RandomSigns,
    SaddlePoint,
    SignFlip,
    flip_labels,
)
from .byzantine_pgd import ball_marginal, byzantine_pgd, theory_parameters
from .channels import Corrupts, Delays, Drops, StaleReads
from .cluster.processes import join
from .cluster.sharded import Sharded, shard
from .cluster.stream import ShardedStream
from .cluster.workers import mesh_of
from .co2 import co2
from .co2_overlapped import co2_overlapped
from .codecs import QSGD, Plain, RandomK, Signs, Split, TopK
from .dadao import dadao
from .decentralized_noise import decentralized_noise
from .diff2 import diff2
from .double_squeeze import double_squeeze
from .extra import extra
from .feedback import ErrorFeedback
from .mem_sgd import ShiftedDecay, mem_sgd
from .network_lasso import network_lasso
from .network_lasso_path import network_lasso_path
from .round import Account, Round
from .rules import Adopt, Gradient, LocalSteps, Momentum, Step
from .serverless.graphs import Graph, gossip_rates, named_graph
from .sign_sgd_majority_vote import density, sign_failure_bound, sign_sgd_majority_vote, signal_to_noise
from .topk_sparsified import dense_shadow, topk_sparsified
from .unreliable_network import mixing_constants, unreliable_network

__all__ = [
    "QSGD",
    "Account",
    "Adopt",
    "Averaged",
    "ClippedMean",
    "Corrupts",
    "Delays",
    "Drops",
    "ErrorFeedback",
    "Gradient",
    "Graph",
    "InnerProduct",
    "IterativeFiltering",
    "LargeNoise",
    "LittleIsEnough",
    "LocalSteps",
    "Majority",
    "Mean",
    "Median",
    "Momentum",
    "NotANumber",
    "Plain",
    "RandomK",
    "RandomSigns",
    "Round",
    "SaddlePoint",
    "Sharded",
    "ShardedStream",
    "ShiftedDecay",
    "SignFlip",
    "Signs",
    "Split",
    "StaleReads",
    "Step",
    "TopK",
    "Total",
    "TrimmedMean",
    "ball_marginal",
    "byzantine_pgd",
    "co2",
    "co2_overlapped",
    "dadao",
    "decentralized_noise",
    "dense_shadow",
    "density",
    "diff2",
    "double_squeeze",
    "extra",
    "flip_labels",
    "gossip_rates",
    "join",
    "linear_loss",
    "mem_sgd",
    "mesh_of",
    "mixing_constants",
    "named_graph",
    "network_lasso",
    "network_lasso_path",
    "shard",
    "sign_failure_bound",
    "sign_sgd_majority_vote",
    "signal_to_noise",
    "theory_parameters",
    "topk_sparsified",
    "unreliable_network",
]
