"""Numerical building blocks that the methods share, and that can be used alone."""

from .._deprecated import serve_old_names

serve_old_names(__name__)
