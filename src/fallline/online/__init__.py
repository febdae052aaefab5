"""Online learning: low regret on a stream of losses."""

from .learner import Learner, Rounds
from .optimistic_omd import OptimisticOMD, optimistic_omd
from .stream import Played, play_stream

__all__ = ["Learner", "OptimisticOMD", "Played", "Rounds", "optimistic_omd", "play_stream"]
