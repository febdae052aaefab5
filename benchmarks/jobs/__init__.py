"""A job for each tool of the catalog that has no public suite, beside its everyday alternative.

`benchmarks.core.everyday_tools` runs them, and `benchmarks.core.tenfold` runs them at ten times their size.

fallline has its default options, apart from what a job sets, such as a rank or a step size. A peer has the settings
that its documentation advises, or the best of a few. Either side may be tuned on a job's development data only. Peers
are imported where they are used, so that a missing one stops no other job.
"""
