"""The argument `workers`: processes of our own, or a user's `map`, that compute the caller's function.

`WorkerPool` is the interface. A `Parcel` carries the function with the caller's settings and module variables, and
`values_agree` confirms that nothing else has made it another function.
"""

from .agreement import values_agree
from .parcel import Parcel, Reply, TaskDropped, UnfitWorkers
from .pool import WorkerPool, Workers, check_workers, count_workers, submit_ahead, wait_for
from .settings import Settings

__all__ = [
    "Parcel",
    "Reply",
    "Settings",
    "TaskDropped",
    "UnfitWorkers",
    "WorkerPool",
    "Workers",
    "check_workers",
    "count_workers",
    "submit_ahead",
    "values_agree",
    "wait_for",
]
