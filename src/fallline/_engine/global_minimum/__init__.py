"""The global minimum of a `HostProblem`: `run` alternates between the search and the proof of `_global`."""
