"""One run over several processes.

Call `join()` at the beginning of a script. If `fallline launch N script.py` started the script (or a cluster's
launcher, after `jax.distributed.initialize()`), it returns the mesh of all devices of all processes. Otherwise it
returns None, so that the same script runs a simulation.
"""

from __future__ import annotations

import os
from pathlib import Path

import jax
from jax.experimental import multihost_utils
from jax.sharding import Mesh

from ...core.tracing._private_jax import stay_on_loopback
from .workers import mesh_of

__all__ = ["LaunchSettings", "join"]

_ENVIRONMENT_PREFIX = "FALLLINE_LAUNCH_"
_WEEK_SECONDS = 7 * 24 * 3600  # seconds. The launcher detects processes that fail, so JAX's own timeouts are not needed


class LaunchSettings:
    """What the launcher passes in environment variables: the run's folder, the number of processes, the rank."""

    def __init__(self, folder: str, processes: int, rank: int):
        self.folder = folder
        self.processes = processes
        self.rank = rank

    def to_environment(self) -> dict[str, str]:
        """Return the environment variables that pass this invitation to a process."""
        return {f"{_ENVIRONMENT_PREFIX}{name.upper()}": str(value) for name, value in vars(self).items()}

    @staticmethod
    def from_environment() -> LaunchSettings | None:
        """Read the invitation from this process's environment, or return None if there is none."""
        values = [os.environ.get(f"{_ENVIRONMENT_PREFIX}{name}") for name in ("FOLDER", "PROCESSES", "RANK")]
        if None in values:
            return None
        folder, processes, rank = map(str, values)
        return LaunchSettings(folder, int(processes), int(rank))


def join() -> Mesh | None:
    """Return the mesh of all devices of all processes, for `Sharded(…, mesh=join())`; None for a single process.

    Call it before any computation with JAX. If a cluster's launcher started the processes, call
    `jax.distributed.initialize()` first.
    """
    invitation = LaunchSettings.from_environment()
    if invitation is not None and not jax.distributed.is_initialized():
        _connect(invitation)
    if jax.process_count() == 1:
        return None

    # Connect now. Later, the first collective operation would time out if one process computed for 30 s before it.
    multihost_utils.sync_global_devices("fallline")
    return mesh_of()


def _connect(settings: LaunchSettings) -> None:
    """Initialize JAX's distributed runtime for processes that `fallline launch` has started on this machine.

    `settings` has the folder of the run, the number of processes and the rank of this process. The timeouts are a week
    long, since the launcher itself detects processes that fail.
    """
    # JAX's preemption service would intercept SIGTERM, by which the launcher ends a process.
    jax.config.update("jax_enable_preemption_service", False)

    # This file tells the launcher that the process has called `join`.
    Path(settings.folder, f"{settings.rank}.joined").touch()

    # A socket in a folder that only this user can access needs no free port, and nobody else can connect to it.
    address = f"unix:{settings.folder}/coordinator"
    jax.distributed.initialize(
        address,
        settings.processes,
        settings.rank,
        cluster_detection_method="deactivate",
        coordinator_bind_address=address,
        initialization_timeout=_WEEK_SECONDS,
        heartbeat_timeout_seconds=_WEEK_SECONDS,
        shutdown_timeout_seconds=_WEEK_SECONDS,
    )

    # The socket serves only to coordinate the processes. They exchange arrays over network connections, which this call
    # keeps on the loopback interface.
    stay_on_loopback()
