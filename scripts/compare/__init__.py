"""Compare the results of two versions of the library to the bit; `python -m scripts.compare --help` says how.

An *item* is one thing to run: a call of the conformance suite, or the claims of a method at the scale `smoke`. Its
*record* has a digest of each number or array in its result.
"""

# The verdicts of these claims rest on times, which no comparison can vouch for.
CLAIMS_ON_SPEED = (
    "conv-singular-values/fast",
    "freenet/speed",
    "matrix-completion/implicit-regularization",
    "neural-pde/deep-ritz",
)
