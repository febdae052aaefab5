"""Loading the pickles of every release."""

import os
import pickle
import threading
import types
from typing import Literal

from jaxtyping import PyTree

from .._stored.pickles import Unpickler, derive_unpickler
from ..core.errors import InputError
from ..core.models.tensors import import_torch

__all__ = ["load_pickle"]

_JOBLIB_LOCK = threading.Lock()


def load_pickle(path: str | os.PathLike[str], library: Literal["pickle", "joblib", "torch"] = "pickle") -> PyTree:
    """Load a pickle with objects of any release. Those of 0.6.0 and later also load without this function.

    Like `pickle.load`, it runs code that the file names, so load only files that you trust.

    **Arguments:**
    - `path`: the file.
    - `library`: what wrote the file: "pickle" for `pickle.dump` or `cloudpickle.dump`, "joblib" for `joblib.dump`, and
      "torch" for `torch.save`. Tensors are loaded onto the CPU.

    **Returns:** the stored object, with today's classes and attributes. Pickle it again to store it in today's form.
    """
    if library == "pickle":
        with open(path, "rb") as file:
            return Unpickler(file).load()
    if library == "joblib":
        return _load_with_joblib(path)
    if library == "torch":
        return _load_with_torch(path)
    raise InputError("library", got=repr(library), expected='"pickle", "joblib" or "torch"')


def _load_with_joblib(path: str | os.PathLike[str]) -> PyTree:
    from unittest import mock

    from joblib import numpy_pickle

    # `joblib.load` takes no unpickler, but it alone knows how its files are compressed.
    with _JOBLIB_LOCK:
        unpickler = derive_unpickler(numpy_pickle.NumpyUnpickler)
        with mock.patch.object(numpy_pickle, "NumpyUnpickler", unpickler):
            return numpy_pickle.load(path)


def _load_with_torch(path: str | os.PathLike[str]) -> PyTree:
    torch = import_torch()
    pickle_module = types.SimpleNamespace(__name__="pickle", Unpickler=Unpickler, load=pickle.load)
    return torch.load(path, map_location="cpu", pickle_module=pickle_module, weights_only=False)
