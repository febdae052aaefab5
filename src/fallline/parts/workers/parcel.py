"""`Parcel`: a function on its way to the workers; and `Reply`: what comes back."""

from __future__ import annotations

import contextlib
import io
import os
import pickle
import threading
import uuid
from collections.abc import Callable
from typing import cast

from ...core.errors import summarize_error
from ...core.models.tensors import import_torch
from .settings import Settings

__all__ = ["Parcel", "Reply", "TaskDropped", "UnfitWorkers"]


_INTERPRETER_ID = uuid.uuid4().hex  # Processes on different machines may have the same pid.
_unpacked = threading.local()  # The function of the latest parcel, with its `token`.


class TaskDropped(BaseException):
    """Ends a task whose result is no longer wanted. It is no `Exception`, which the user's function might catch."""


class UnfitWorkers(Exception):
    """The workers cannot compute the caller's function. The message says why."""


def _identify_process() -> tuple[str, int]:
    return _INTERPRETER_ID, os.getpid()


class Parcel[Item, Result]:
    """A `function(item, check_wanted)` with the caller's settings. It is pickled at most once, and only if it must be.

    The function may call `check_wanted()`, which raises `TaskDropped` once its result is no longer wanted. Threads of
    the caller's process share the function if it `is_thread_safe`, and otherwise get a copy each.
    """

    def __init__(self, function: Callable[[Item, Callable[[], None]], Result], *, is_thread_safe: bool):
        self.token = uuid.uuid4().hex
        self._function: Callable[[Item, Callable[[], None]], Result] | None = function
        self.is_thread_safe = is_thread_safe
        self._origin = _identify_process()
        self._settings = Settings.read()
        self._pickled: bytes | None = None

    def pack(self) -> bytes:
        """Return the pickled function, or raise `UnfitWorkers`."""
        if self._pickled is None:
            from .pickling import pickle_with_variables  # It loads cloudpickle.

            try:
                self._pickled = pickle_with_variables(self._function)
            except Exception as error:  # Objects refuse pickling by errors of any kind.
                reason = f"the function cannot be sent to other processes ({summarize_error(error)})"
                raise UnfitWorkers(reason) from error
        return self._pickled

    def __getstate__(self) -> dict[str, object]:
        return {**vars(self), "_pickled": self.pack(), "_function": None}

    def run(self, item: Item, check_wanted: Callable[[], None]) -> Reply[Result]:
        """Call the function in a worker. No error is raised, since a pool may hang on one that it cannot unpickle."""
        try:
            check_wanted()
            function = self.unpack()
            with self._settings.applied():
                return Reply(function(item, check_wanted))
        except (Exception, SystemExit, TaskDropped) as error:
            return Reply(error=error)

    def unpack(self) -> Callable[[Item, Callable[[], None]], Result]:
        """Return the function for this thread. In another process, also give the user's modules the caller's state."""
        if self._function is not None and self.is_thread_safe:
            return self._function
        if getattr(_unpacked, "token", None) == self.token:
            return _unpacked.function

        pickled = self.pack()
        try:
            if self._settings.torch_settings is not None and b"torch" in pickled:
                import_torch()  # Its settings must apply before the user's modules make tensors.
            with self._settings.applied():
                function, variables = pickle.loads(pickled)
        except Exception as error:  # Unpickling runs the user's code.
            raise UnfitWorkers(f"a worker could not load the function ({summarize_error(error)})") from error

        if self._origin != _identify_process():
            for variable in variables:
                variable.assign()
        _unpacked.token = self.token
        _unpacked.function = function
        return function


class Reply[Result]:
    """The `value` of a task, or its `error`. Pickling and unpickling it never fail."""

    def __init__(self, value: Result | None = None, error: BaseException | None = None):
        self.value = cast(Result, value)  # It is read only if there is no error.
        self.error = error
        self._origin = _identify_process()

    @property
    def is_from_other_process(self) -> bool:
        """Whether the task ran outside this process."""
        return self._origin != _identify_process()

    def __reduce__(self) -> tuple[object, ...]:
        try:
            pickled = _pickle_with_errors((self.value, self.error))
        except Exception as error:  # Objects refuse pickling by errors of any kind.
            pickled = _pickle_with_errors((None, error))
        return _load_reply, (pickled,), {"_origin": self._origin}


def _load_reply(pickled: bytes) -> Reply[object]:
    try:
        return Reply(*pickle.loads(pickled))
    except Exception as error:  # Unpickling runs the user's code.
        return Reply(error=error)


def _pickle_with_errors(value: object) -> bytes:
    """Pickle a value. Each error in it that would not survive is replaced by one with the same name and message."""
    import cloudpickle

    class ErrorPickler(cloudpickle.Pickler):
        def reducer_override(self, obj: object) -> object:  # pyright: ignore[reportIncompatibleMethodOverride]
            if not isinstance(obj, BaseException):
                return super().reducer_override(obj)
            with contextlib.suppress(Exception):
                if str(pickle.loads(cloudpickle.dumps(obj))) == str(obj):
                    return NotImplemented
            return _imitate_error, (type(obj).__name__, str(obj))

    with io.BytesIO() as file:
        ErrorPickler(file).dump(value)
        return file.getvalue()


def _imitate_error(class_name: str, message: str) -> Exception:
    return type(class_name, (RuntimeError,), {})(message)
