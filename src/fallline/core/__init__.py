"""The common core of all methods: problems, solvers, the loop, stopping rules, history and checkpoints."""

from .._deprecated import serve_old_names

serve_old_names(__name__)
