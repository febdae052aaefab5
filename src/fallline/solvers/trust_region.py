"""The default solver: Newton's method within a trust region. It uses negative curvature, and so leaves saddles.

Solves min f(x), for f twice differentiable, within bounds if there are any. Around each point it minimizes a quadratic
model exactly, within a ball in which the model is trusted:

    s_t = argmin { gᵀs + ½ sᵀHs : ‖D s‖ ≤ Δ_t },        x_{t+1} = x_t + s_t  if f falls by at least η · model's decrease

| symbol | here                                                                                              |
|--------|---------------------------------------------------------------------------------------------------|
| H      | the Hessian; for a sum of squares JᵀJ, and the Hessian once JᵀJ promises no more (Levenberg, Marquardt) |
| D      | `scale`: the units of the coordinates, √|Hᵢᵢ| or the norms of the columns of J                     |
| Δ      | `radius`                                                                                          |

For a sum of squares the step is bent by its second-order correction where that is small (geodesic acceleration).

`minimize` drives this method from the host. `trust_region` is its compiled form, for `jit`, `vmap` and sweeps. Beyond
200 variables that minimizes the model by conjugate gradients, with a stochastic estimate of D. They do not notice
saddles where the gradient is small: there Lanczos' method looks for negative curvature.

Source: J. J. Moré and D. C. Sorensen, *Computing a Trust Region Step*, SIAM J. Sci. Stat. Comput. 4 (1983); J. J. Moré,
*The Levenberg–Marquardt Algorithm: Implementation and Theory*, 1978, for the scaling; M. K. Transtrum and J. P. Sethna,
*Improvements to the Levenberg–Marquardt Algorithm for Nonlinear Least-Squares Minimization*, 2012 (arXiv 1201.5885);
T. Steihaug, *The Conjugate Gradient Method and Trust Regions in Large Scale Optimization*, SIAM J. Numer. Anal. 20
(1983).

Guarantee: every limit point is second-order stationary if the Hessian is continuous and the level set of the start is
bounded.
"""

from __future__ import annotations

from .._engine.trust_region.compiled import TrustRegion

__all__ = ["TrustRegion", "trust_region"]


def trust_region() -> TrustRegion:
    """The solver that `minimize` uses by default: Newton's method within a trust region.

    It needs no settings, leaves strict saddles, and ends where Newton's step changes the value by rounding errors only.
    Where the radius collapses at a point that is not stationary, as on a kink, the run ends as *uncertified*.

    **Returns:** a solver for `minimize`, `sweep`, `race` and `sequence`. It runs compiled, and its result is not
    certified.

    **Example:**

    ```pycon
    >>> import fallline as fl
    >>> print(fl.minimize(lambda x: (x - 3) ** 2, 0.0, fl.trust_region()).x)
    3.0
    ```
    """
    return TrustRegion()
