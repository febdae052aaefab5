"""Claims: statements of each method's paper as experiments, in one module per method.

Most thresholds are regression baselines, not the papers' figures; `Claim.tolerance` says which. The catalog gives each
claim a role, and `labels.py` derives the label of a method from its headline claims.
"""
