"""Arrays by name, in which a run's state goes to a checkpoint. A name such as `"objective/steps"` has sections."""

from collections.abc import Mapping

import numpy as np

__all__ = ["NamedArrays", "extract_section", "join_sections"]

type NamedArrays = Mapping[str, np.ndarray]


def join_sections(sections: Mapping[str, Mapping[str, np.ndarray | np.generic | float]]) -> dict[str, np.ndarray]:
    """Merge named dictionaries into one, whose keys are `"name/key"`."""
    return {f"{name}/{key}": np.asarray(array) for name, arrays in sections.items() for key, array in arrays.items()}


def extract_section(arrays: NamedArrays, name: str) -> dict[str, np.ndarray]:
    """Return the dictionary of this name from the result of `join_sections`."""
    prefix = f"{name}/"
    return {key.removeprefix(prefix): array for key, array in arrays.items() if key.startswith(prefix)}
