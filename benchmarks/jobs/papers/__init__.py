"""Jobs of the kind that a method's paper is about, for tools whose everyday job lies outside it and is a limit."""
