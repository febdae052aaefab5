"""A rigorous lower bound of a function in a box, by branch and bound.

`schedule` orders an expression graph for NumPy. `enclose` evaluates it on many boxes, in `intervals` and in `taylor`
models, with the functions of `elementary`. `bounds` turns the enclosures into lower bounds, with multipliers from
`multipliers`, and `branch_and_bound` splits the boxes that remain.
"""
