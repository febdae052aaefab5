"""Train one model on data that stay with the clients: `train(loss, x0, clients, method)`."""

from .clients import Clients, dirichlet_split
from .fed_adversarial import fed_adversarial
from .fed_curricula import fed_curricula
from .fed_loge import fed_loge, sparse_classifier
from .fed_speed import fed_speed
from .fed_zo import fed_zo
from .ferret import ferret
from .fot import fot
from .fzoos import fzoos
from .local import FedAvg, fed_avg, fed_nova, fed_prox, scaffold
from .train import Trained, train

__all__ = [
    "Clients",
    "FedAvg",
    "Trained",
    "dirichlet_split",
    "fed_adversarial",
    "fed_avg",
    "fed_curricula",
    "fed_loge",
    "fed_nova",
    "fed_prox",
    "fed_speed",
    "fed_zo",
    "ferret",
    "fot",
    "fzoos",
    "scaffold",
    "sparse_classifier",
    "train",
]
