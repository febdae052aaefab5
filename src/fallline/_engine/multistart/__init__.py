"""The search for a lower minimum behind `minimize(..., starts=)`.

A mixture, a hidden Markov model or a network consists of exchangeable *components*. At a poor local minimum, two of
them typically share one job while another job is left undone. So the search

1. descends from the initial point, as a call without `starts` does (`first_run.py`);
2. finds the components from the symmetries of the loss (`components.py`);
3. descends from wide random draws if the problem is small (`starts.py`);
4. replaces one component at random (`moves.py`), or makes a move that needs none (`hops.py`), descends, and keeps the
   end if it is lower (`descents.py`). A sequence of such moves is a *chain*, and after many failures in a row an
   independent chain begins (`chains.py`), until the work is spent (`budget.py`);
5. finishes and certifies the lowest ends (`finish.py`).

Given starts are only descended from (`given_starts.py`). `search.py` runs either kind of search as one algorithm, with
the user's limits and checkpoints, and `rounds.py` spreads its descents over workers.

Source: the moves carry over to any loss the birth and death of neurons (Rotskoff, Jelassi, Bruna and Vanden-Eijnden
2019), split-and-merge EM (Ueda, Nakano, Ghahramani and Hinton 2000) and random swaps (Fränti 2018).
"""

from .rounds import Rounds
from .solve import MAX_MINIMA, list_minima, plan_search, solve_from_starts

__all__ = ["MAX_MINIMA", "Rounds", "list_minima", "plan_search", "solve_from_starts"]
