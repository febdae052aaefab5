"""Phase retrieval: signals from the magnitudes of their measurements."""
