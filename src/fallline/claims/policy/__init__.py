"""Claims of the methods in `policy`."""
