"""Certificates. A point is called a local minimum only where this sufficient condition has been shown.

**Theorem** (Nocedal and Wright, *Numerical Optimization*, 2nd ed., Theorem 12.6). A point is a strict local minimum if

1. it is feasible, and the Lagrangian is stationary for multipliers of the right signs (`kkt/first_order.py`);
2. the Lagrangian's curvature is positive on the *critical cone*: the feasible directions that stay on the equations and
   on the *binding* limits, which are the bounds and inequalities with a positive multiplier (`kkt/second_order.py`);
3. the functions have these derivatives (`by_values/`).

"Positive" means above a bound on the error, which includes the change along Newton's step to the exact point. Known
convexity replaces 2, and a value at a lower bound needs only feasibility.

`examine.py` first takes `Measurements` on a *face*: a guess of the active limits, which are *held* fixed. Their source
is `by_factorization` or `by_products` (with `at_kinks`), and `rule.py` reads the face's `Shape` from them. `kkt/` then
tests 1 and 2 without that guess, and `by_values/` tests 3. Each returns a `Finding`, from which `verdict.py` names the
verdict. A refutation on limits needs a feasible lower point (`by_values/witness.py`).
"""
