"""Seed the global random generators for a pass in PyTorch, and leave them as they were."""

from __future__ import annotations

import contextlib
import contextvars
import pickle
import random
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from .._threads import borrowing, has_other_user_thread, restoring
from ._torch_devices import list_accelerators
from ._torch_products import intercept_torch_calls
from .tensors import import_torch

if TYPE_CHECKING:
    from torch import Generator as TorchGenerator  # pyright: ignore[reportMissingImports]
    from torch import device as Device  # pyright: ignore[reportMissingImports]

__all__ = ["is_in_library_call", "preserving_random_state"]

_WATCHED_PASSES = 64  # after an unexplained draw; watching each operation slows a pass down, so it must end

_NUMPY_RANDOM: Any = np.random  # the global generator, which some models and many data sets draw from
_IN_LIBRARY_CALL = contextvars.ContextVar("is_measuring", default=False)

# Each open block has the functions that restore the global generators. They are in the order of the blocks' starts.
_pending_restores: dict[object, list[Callable[[], None]]] = {}
_GENERATOR_IDS = frozenset([id(_pending_restores)])


def is_in_library_call() -> bool:
    """Whether this call of PyTorch is one of ours, inside `preserving_random_state`, and no part of a training run."""
    return _IN_LIBRARY_CALL.get()


def read_random_state() -> bytes:
    """Return the states of the global generators of PyTorch, and those of `read_host_random_state`."""
    return _read_torch_random_state() + read_host_random_state()


def read_host_random_state() -> bytes:
    """Return the states of the generators of NumPy and Python, or nothing if the user runs another thread."""
    return b"" if has_other_user_thread() else pickle.dumps((_NUMPY_RANDOM.get_state(False), random.getstate()))


def _read_torch_random_state() -> bytes:
    torch = import_torch()
    states = [torch.get_device_module(device).get_rng_state(device) for device in list_accelerators()]
    return b"".join(state.numpy().tobytes() for state in (torch.default_generator.get_state(), *states))


@contextlib.contextmanager
def recording_draws() -> Generator[list[Callable[..., object]]]:
    """List the operations of this thread that move PyTorch's generators, whose states show other threads' draws too."""
    draws: list[Callable[..., object]] = []

    def call(operation: Callable[..., object], args: tuple, kwargs: dict) -> object:
        if import_torch().Tag.nondeterministic_seeded not in getattr(operation, "tags", ()):
            return operation(*args, **kwargs)
        state = _read_torch_random_state()
        result = operation(*args, **kwargs)
        if _read_torch_random_state() != state:
            draws.append(operation)
        return result

    with intercept_torch_calls(call, at_dispatch=True):
        yield draws


class PassSeeder:
    """Seeds the passes of one loss, and learns from them whether the loss draws from PyTorch's generators.

    Only a loss that draws waits for the passes of other threads. One that does not is no longer seeded once another
    thread has been seen to draw, since that thread would get the same numbers during all passes with one seed.
    """

    def __init__(self, devices: Iterable[Device]):
        self._devices = devices
        self._may_draw = True  # until a pass in training has left the generators alone
        self._passes_to_watch = 0

        # These hold values of `is_training`.
        self._drawing_modes = set[bool]()
        self.unseeded_modes = set[bool]()

    @contextlib.contextmanager
    def seeding(self, seed: int | None, *, is_training: bool) -> Generator[None]:
        """Run one pass. Unless it `is_training`, it may have no dropout, and then says nothing about the others."""
        if is_training in self._drawing_modes:
            with preserving_random_state(seed, self._devices):
                yield
            return

        is_seeded = is_training not in self.unseeded_modes or not has_other_user_thread()
        is_watched = self._passes_to_watch > 0
        with (
            preserving_random_state(seed if is_seeded else None, self._devices, waits=self._may_draw),
            recording_draws() if is_watched else contextlib.nullcontext([]) as draws,
        ):
            state = _read_torch_random_state()
            yield
            has_moved = _read_torch_random_state() != state

        self._passes_to_watch = _WATCHED_PASSES if has_moved else self._passes_to_watch - 1
        if draws or (has_moved and not has_other_user_thread()):
            self._drawing_modes.add(is_training)
        elif has_moved and is_watched:
            self.unseeded_modes.add(is_training)
        elif has_moved or is_training:
            self._may_draw = has_moved


def list_generators(loader: object) -> list[TorchGenerator]:
    """List the random generators of a data loader and of its samplers."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    owners = (loader, getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None))
    generator_type: type[TorchGenerator] = import_torch().Generator
    candidates = (getattr(owner, "generator", None) for owner in owners)
    return [candidate for candidate in candidates if isinstance(candidate, generator_type)]


@contextlib.contextmanager
def preserving_random_state(
    seed: int | None = None,
    devices: Iterable[Device] = (),
    extra_generators: Iterable[TorchGenerator] = (),
    *,
    waits: bool = True,
    only_torch: bool = False,
) -> Generator[None]:
    """Run a block, and afterward restore the global random generators of PyTorch, NumPy and Python.

    Rewinding a generator would make another thread repeat its draws. So if the user runs one, only PyTorch's generators
    are changed, and only for a `seed`, since dropout can draw from no others.

    The block is also marked as a call by this library, so that it is not mistaken for a part of the user's training.

    **Arguments:**
    - `seed`: if given, it seeds the global generators at the start of the block.
    - `devices`: devices whose generators are included, besides those of the accelerator that the program has started.
    - `extra_generators`: further `torch.Generator` objects to restore.
    - `waits`: whether to wait for the end of another thread's block. If not, the global generators are left to that.
    - `only_torch`: whether to leave NumPy and Python alone, which saves as much time as a small pass takes.
    """
    was_in_library_call = _IN_LIBRARY_CALL.get()
    extra_states = [(generator, generator.get_state()) for generator in extra_generators]

    def restore() -> None:
        _IN_LIBRARY_CALL.set(was_in_library_call)
        for generator, state in extra_states:
            generator.set_state(state)

    with restoring(restore):
        _IN_LIBRARY_CALL.set(True)
        is_alone = not has_other_user_thread()
        if seed is None and not is_alone:
            yield
            return
        with (
            borrowing(_GENERATOR_IDS, waits=waits, preempts=waits) as is_granted,
            _seeding(seed, devices, includes_host=is_alone and not only_torch)
            if is_granted
            else contextlib.nullcontext(),
        ):
            yield


@contextlib.contextmanager
def _seeding(seed: int | None, devices: Iterable[Device], *, includes_host: bool) -> Generator[None]:
    """Seed PyTorch's global generators for a block, and if it `includes_host` also those of NumPy and Python."""
    torch = import_torch()
    accelerators = [device for device in {*devices, *list_accelerators()} if device.type != "cpu"]
    block = object()

    def restore() -> None:
        blocks = list(_pending_restores)
        if block not in blocks:
            return
        # A later block that is still open has saved a seeded state. It must restore this earlier one instead.
        if block is blocks[-1]:
            for restore_generator in _pending_restores[block]:
                restore_generator()
        else:
            _pending_restores[blocks[blocks.index(block) + 1]] += _pending_restores[block]
        del _pending_restores[block]

    with restoring(restore):
        _pending_restores[block] = [
            _save_torch_generators(accelerators),
            *([_save_host_generators()] if includes_host else []),
        ]
        if seed is not None:
            torch.default_generator.manual_seed(seed)
            for device in accelerators:
                seeded = torch.Generator(device).manual_seed(seed)
                torch.get_device_module(device).set_rng_state(seeded.get_state(), device)
        if seed is not None and includes_host:
            seed_host_generators(seed)
        yield


def seed_host_generators(seed: int) -> None:
    """Seed the global generators of NumPy and Python, unless the user runs another thread."""
    if not has_other_user_thread():
        random.seed(seed)
        _NUMPY_RANDOM.seed(seed % 2**32)  # NumPy accepts only 32-bit seeds.


def _save_torch_generators(accelerators: list[Device]) -> Callable[[], None]:
    """Return a function that gives PyTorch's global generators their present states."""
    torch = import_torch()
    cpu_state = torch.default_generator.get_state()

    # Each accelerator's generator is reached through its own module, such as `torch.cuda`.
    accelerator_states = {device: torch.get_device_module(device).get_rng_state(device) for device in accelerators}

    def restore() -> None:
        torch.default_generator.set_state(cpu_state)
        for device, state in accelerator_states.items():
            torch.get_device_module(device).set_rng_state(state, device)

    return restore


def _save_host_generators() -> Callable[[], None]:
    """Return a function that gives the generators of NumPy and Python their present states, if no thread began."""
    python_state = random.getstate()
    numpy_state = _NUMPY_RANDOM.get_state(legacy=False)
    if numpy_state["bit_generator"] == "MT19937":  # NumPy reads a list twenty times as fast as an array.
        numpy_state["state"]["key"] = numpy_state["state"]["key"].tolist()

    def restore() -> None:
        if not has_other_user_thread():
            random.setstate(python_state)
            _NUMPY_RANDOM.set_state(numpy_state)

    return restore
