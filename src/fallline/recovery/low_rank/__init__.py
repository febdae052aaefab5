"""Low-rank matrices from measurements, missing entries or outliers."""
