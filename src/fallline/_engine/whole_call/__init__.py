"""A whole call of the default solver. Shortcuts may speed up its descent, but never decide its answer.

- `rows`: the rows in their own order decide, and not their shuffled blocks.
- `precision`: a function in float32 is finished and judged in float64.
- `rounding`: the user's own function must confirm that answer, at the point that is returned.

`solve` puts them together, and opens the checkpoints.
"""

from ..answer import RoundedPoint, withdraw_success
from .rounding import FLOAT32_ERROR
from .solve import solve_call

__all__ = ["FLOAT32_ERROR", "RoundedPoint", "solve_call", "withdraw_success"]
