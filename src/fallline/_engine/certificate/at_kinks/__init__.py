"""The tests that the examination by products adds where the objective has no derivative."""
