"""Defaults that are measured from the problem before a run of `minimize`: a change of variables, or a step size."""
