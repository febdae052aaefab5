"""A whole call of the default solver. Shortcuts may speed up its descent, but never decide its answer.

| Module      | Shortcut                | What decides instead                                 |
|-------------|-------------------------|------------------------------------------------------|
| `rows`      | shuffled blocks of rows | the rows in their own order                          |
| `precision` | float32                 | the same function in float64                         |
| `rounding`  | that widened function   | the user's own function, at the point that is returned |

`solve` puts them together, and opens the checkpoints.
"""

from .answer import Answer
from .solve import solve_call

__all__ = ["Answer", "solve_call"]
