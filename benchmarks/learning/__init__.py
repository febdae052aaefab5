"""The problems, the peers and the runs of `benchmarks.suites.learning`."""
