"""Read the user's data files, and data sets that come with installed packages."""

from .._deprecated import serve_old_names

serve_old_names(__name__)
