"""Numerical building blocks that the methods share, and that can be used alone."""
