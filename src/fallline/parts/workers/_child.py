"""The program of a worker process. It ties its life to the caller's before it imports anything slow.

The first messages on its connection are the caller's context and a `Parcel`. Each later one is an item, which gets a
`Reply`, or is empty and drops the current task.
"""

import os
import pickle
import signal
import sys
import threading
import time
from multiprocessing.connection import Connection

_WATCH_SECONDS = 0.2


def _end_with_caller(caller_pid: int) -> None:
    """End this process group once the caller is gone, and with it any program that the user's function has started."""
    import fcntl

    # The caller holds the other end of stdin. When that closes, Linux ends the group by SIGIO, even if a long call
    # holds the interpreter's lock.
    lifeline = os.dup(0)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)

    # Other systems ignore that signal, and a fork of the caller would keep the pipe open.
    def watch_caller() -> None:
        while os.getppid() == caller_pid:
            time.sleep(_WATCH_SECONDS)
        os.killpg(os.getpid(), signal.SIGKILL)

    # Without this name, a thread in `__main__` would count as the user's, and NumPy's generator would not be seeded.
    threading.Thread(target=watch_caller, name="fallline", daemon=True).start()


def _serve(connection: Connection) -> None:
    sys.path[:], sys.argv[:], thread_limits = connection.recv()
    pickled_parcel = connection.recv_bytes()

    import threadpoolctl

    from fallline.parts.workers import Reply, TaskDropped, UnfitWorkers

    def check_wanted() -> None:
        if connection.poll():
            raise TaskDropped

    parcel = pickle.loads(pickled_parcel)
    del pickled_parcel
    try:
        parcel.unpack()
    except UnfitWorkers as error:
        connection.send(Reply(error=error))
        return
    threadpoolctl.threadpool_limits(thread_limits)  # BLAS rounds differently with another number of threads.
    connection.send(Reply())

    while True:
        if message := connection.recv_bytes():
            connection.send(parcel.run(pickle.loads(message), check_wanted))


if __name__ == "__main__":
    _handle, _caller_pid = map(int, sys.argv[1:])
    if os.name == "posix":
        os.set_inheritable(_handle, False)
        _end_with_caller(_caller_pid)
    else:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # A console sends Ctrl-C to the workers too.
    try:
        _serve(Connection(_handle))
    except EOFError, ConnectionError:  # The caller is gone.
        os._exit(1)
