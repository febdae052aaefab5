"""The common core of all methods: problems, solvers, the loop, stopping rules, history and checkpoints."""
