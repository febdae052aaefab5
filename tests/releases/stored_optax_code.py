"""Print a table of `_stored/optax_code.toml`. Release 0.10.0 runs this, with each version of Python and Optax.

PYTHONPATH=<a checkout>/src python tests/releases/stored_optax_code.py >> src/fallline/_stored/optax_code.toml
"""

import inspect
import sys

import optax
from optax._src import alias
from optax.schedules import _join, _schedule

from fallline.core.tracing.fingerprint import _ContentHasher


def list_code():
    """The code of the optimizers, and of the functions that the schedules return."""
    for module in (alias, _schedule, _join):
        for name, function in vars(module).items():
            if inspect.isfunction(function) and function.__module__ == module.__name__ and hasattr(optax, name):
                code = function.__code__
                inner = [part for part in code.co_consts if inspect.iscode(part) and not part.co_name.startswith("<")]
                yield from [code] if module is alias else inner


if __name__ == "__main__":
    print(f'\n["Python 3.{sys.version_info.minor}, Optax {optax.__version__}"]')
    for code in list_code():
        print(f'"{code.co_qualname}" = "{_ContentHasher()._digest_object(code).hex()}"')
