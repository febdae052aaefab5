"""Optimal transport as losses and layers of PyTorch."""
