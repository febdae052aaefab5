"""Why the training of a network stalls: `diagnose` and `Monitor`."""
