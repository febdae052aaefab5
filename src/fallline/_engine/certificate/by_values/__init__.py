"""The last tests: values of the user's function around the point, which can refute a minimum but prove none."""
