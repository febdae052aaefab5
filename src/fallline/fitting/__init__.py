"""Curve fitting from a formula: the parser, the search for initial points, and the fit."""
