"""Ferret's codec, and the tuples that stored results hold."""
