"""The entry points `minimize`, `global_minimize` and `race`, and the standard errors of their results."""
