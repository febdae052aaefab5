"""A job for each tool of the catalog, beside its everyday alternative.

`benchmarks.core.everyday_tools` runs them, and `benchmarks.core.tenfold` runs them at ten times their size.

fallline has its default options, apart from what the job has to say, such as a rank. Defaults may be tuned on a job's
development data only. Peers are imported where they are used, so that a missing one stops no other job.
"""
