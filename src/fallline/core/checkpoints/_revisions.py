"""The revisions of the algorithms. Each checkpoint has the whole table, since one call may run several of them."""

from __future__ import annotations

__all__ = ["REVISIONS"]

# An algorithm without a row has revision 1, as all had in release 0.6.0.
REVISIONS = {
    "black-box search in many variables": 2,  # keeps no full covariance matrix
    "completion of patterned gaps": 2,  # holds out blocks, and grows its rank
    "oversized batches": 2,  # draws no more rows than there are
    "pruning of grouped convolutions": 2,  # narrows them too
    "default solver": 4,  # also fixes the entries of a module on which the loss depends in steps
    "graph of networks": 2,  # grows the networks by stepwise regression
    "learned denoiser": 2,  # starts from the Wiener filter, and ends on the held-out samples
    "Monge map": 2,  # starts from the affine map, and ends on the held-out points
    "plug and play": 2,  # estimates its strength from short runs
    "variational fit": 2,  # fits automatic normal guides on fixed draws
}
