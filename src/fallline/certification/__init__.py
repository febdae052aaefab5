"""Certificates: what kind of point a solver stopped at, and the evidence for it."""

from .._deprecated import serve_old_names

serve_old_names(__name__)
