"""`save` and `load`, and the format of their files. A file holds numbers and text, and never code."""
