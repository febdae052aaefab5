"""Which of the classes that need PyTorch, Transformers or Lightning can be loaded."""

import importlib.util
import sys
from collections.abc import Iterable

__all__ = ["list_loadable_classes"]


def list_loadable_classes(names: Iterable[str]) -> list[str]:
    """List the optimizers if PyTorch is installed, and the callbacks once their slowly loading framework is in use."""

    def is_loadable(name: str) -> bool:
        if name.startswith("Lightning"):
            return bool(sys.modules.get("lightning") or sys.modules.get("pytorch_lightning"))
        if name.endswith("Callback"):
            return bool(sys.modules.get("transformers"))
        return importlib.util.find_spec("torch") is not None

    return list(filter(is_loadable, names))
