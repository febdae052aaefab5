"""What `fallline launch` runs in each process: the script as Python would run it, then a message to the launcher.

The message is sent before Python exits, since JAX waits there for the other processes. This file imports only the
standard library, so that the script can still set the environment variables that JAX reads when it is imported.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import json
import os
import signal
import socket
import sys
import types

_MAX_MESSAGE_LENGTH = 400  # characters; the message must fit into one datagram


class _LauncherConnection:
    """The connection of this process to the launcher, through a socket in their common `folder`."""

    def __init__(self) -> None:
        self.folder = os.environ["FALLLINE_LAUNCH_FOLDER"]
        self.rank = int(os.environ["FALLLINE_LAUNCH_RANK"])
        self._pid = os.getpid()

    def send(self, **message: object) -> None:
        """Send a message, unless this is a process that the script has forked."""
        if os.getpid() != self._pid:
            return
        if message.get("code"):  # after a failure, keep JAX from waiting at exit for others that wait for this process
            with contextlib.suppress(KeyError, AttributeError):
                atexit.unregister(sys.modules["jax._src.api"].clean_up)
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(json.dumps({"rank": self.rank, **message}).encode(), f"{self.folder}/launcher")

    def answer_queries(self) -> None:
        """React to SIGURG, a signal without another use, by which the launcher asks where this process is.

        `faulthandler` writes the current line to a file. The process also sends a message, unless it waits in JAX.
        """
        signal.signal(signal.SIGURG, lambda *_: self.send(answers=True))
        stack_file = os.open(f"{self.folder}/{self.rank}.stack", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        faulthandler.register(signal.SIGURG, stack_file, all_threads=False, chain=True)


def main() -> None:
    """Run the script that `sys.argv` names as the module `__main__`, and tell the launcher how it has ended.

    The message to the launcher has the exit `code`, negative for a signal, and any error message as `words`.
    """
    launcher = _LauncherConnection()
    launcher.answer_queries()

    # Set up sys.argv, sys.path and the main module as `python script.py` would.
    del sys.argv[0]
    script = sys.argv[0]
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(os.path.realpath(script))
    module = types.ModuleType("__main__")
    module.__file__ = script
    sys.modules["__main__"] = module

    try:
        with open(script, "rb") as file:
            program = compile(file.read(), script, "exec")
        exec(program, module.__dict__)
    except SystemExit as request:
        has_message = not (request.code is None or isinstance(request.code, int))
        launcher.send(code=_exit_code(request), words=_shorten_message(request.code) if has_message else "")
        raise
    except KeyboardInterrupt:
        launcher.send(code=-signal.SIGINT, words="")
        raise
    except BaseException as error:
        # Print the traceback as Python would, without the frame of this function.
        error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook(type(error), error, error.__traceback__)
        launcher.send(code=1, words=_shorten_message(f"{type(error).__name__}: {error}"))
        sys.exit(1)
    launcher.send(code=0, words="")


def _exit_code(exit_request: SystemExit) -> int:
    """The exit code with which Python would end."""
    if exit_request.code is None:
        return 0
    return exit_request.code & 0xFF if isinstance(exit_request.code, int) else 1


def _shorten_message(message: object) -> str:
    """Put a message into one line of limited length, which keeps its beginning and its end."""
    line = " ".join(str(message).split())
    half = _MAX_MESSAGE_LENGTH // 2
    return line if len(line) <= _MAX_MESSAGE_LENGTH else f"{line[:half]} … {line[-half:]}"


if __name__ == "__main__":
    main()
