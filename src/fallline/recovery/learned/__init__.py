"""Linear inverse problems with a learned or plugged-in prior."""
