"""SciPy's own `minimize`, for the library's inner searches. Importing this module loads the large `scipy.optimize`."""

# A user may bind the public name to `compat.scipy.minimize`, which would then call itself from its own certificate.
from scipy.optimize._minimize import minimize as scipy_minimize

__all__ = ["scipy_minimize"]
