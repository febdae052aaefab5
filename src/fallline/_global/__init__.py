"""Global minimization in a box, in NumPy: `search` looks for the lowest point, and `proof` bounds it from below."""
