"""The search for the starts of a fit. `../starts.py` puts its parts together."""
