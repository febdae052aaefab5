"""Everything that depends on the inside of a jaxpr. No other subpackage reads equations or their parameters."""
