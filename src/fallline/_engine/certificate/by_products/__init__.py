"""Measurements from the problem's own value, gradient and Hessian products, on the host. `source.py` is the entry."""
