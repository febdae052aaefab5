"""Certificates: what kind of point a solver stopped at, and the evidence for it."""
