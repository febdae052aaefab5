"""Read the user's data files, and data sets that come with installed packages."""
