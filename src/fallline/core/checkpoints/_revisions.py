"""The revisions of algorithms, by which a stored run continues as it began.

A checkpoint has the whole table from the start of its run, since one call may run several algorithms.
"""

from __future__ import annotations

from .array_file import CheckpointError, reporting_damaged_file, require_content
from .saved_run import SavedRun

__all__ = [
    "FIRST_REVISION_WITH_BLOCKS",
    "FIRST_REVISION_WITH_FLOAT64",
    "REVISIONS",
    "REVISIONS_FIELD",
    "revision_of_run",
]

REVISIONS_FIELD = "revisions"

# An algorithm without a row has revision 1, as all had in release 0.6.0.
REVISIONS = {
    "default solver": 4,  # also fixes the entries of a module on which the loss depends in steps
    "graph of networks": 2,  # grows the networks by stepwise regression
    "learned denoiser": 2,  # starts from the Wiener filter, and ends on the held-out samples
    "Monge map": 2,  # starts from the affine map, and ends on the held-out points
    "plug and play": 2,  # estimates its strength from short runs
    "variational fit": 2,  # fits automatic normal guides on fixed draws
}

# The revisions of the default solver from which stored runs differ.
FIRST_REVISION_WITH_BLOCKS = 3  # Before it, a loss in PyTorch got all rows at once, and its idle entries could move.
FIRST_REVISION_WITH_FLOAT64 = 4  # Earlier restart points hold values in float32, and fewer entries were fixed.


def revision_of_run(algorithm: str, saved: SavedRun | None) -> int:
    """Return the revision of an algorithm with which a stored run began, or the current one if there is no such run.

    **Raises:** `CheckpointError` for a revision of a later release.
    """
    current = REVISIONS[algorithm]
    if saved is None:
        return current
    with reporting_damaged_file(saved.path):
        stored = saved.about.get(REVISIONS_FIELD, {}).get(algorithm, 1)
        require_content(type(stored) is int and stored >= 1, "the number of a revision")
    if stored > current:
        raise CheckpointError(f"{saved.path}: revision {stored} of the {algorithm} needs a later fallline")
    return stored
