"""Conditions 1 and 2 of the theorem: those of Karush, Kuhn and Tucker, and the curvature on the critical cone."""
