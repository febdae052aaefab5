"""The modules, names and call forms of earlier releases, mapped to today's with a `DeprecationWarning`.

The tables are in `moved_modules.py`, `renamed.py`, `call_forms.py` and `subclasses.py`. An import hook applies the rows
of a module when that module is loaded, so nothing is imported for their sake. The hook is installed when this package
is imported, which `fallline/__init__.py` does before anything else.
"""

from .importing import install, serve_old_names

__all__ = ["serve_old_names"]

install()
