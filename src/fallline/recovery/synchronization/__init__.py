"""Synchronization: labels, phases or rotations of items from their pairwise differences."""
