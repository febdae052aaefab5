"""Optax as an optimizer of PyTorch, for `race` and `compat.torch`. Each module of this package imports PyTorch."""
