"""The count of a model's Python calls, by which a fit recognizes an adaptive solver."""

import gc

import pytest

from fallline.fitting._limited_calls import CallLimit


@pytest.fixture
def collector_callback():
    def callback(phase, info):
        pass

    gc.callbacks.append(callback)
    yield
    gc.callbacks.remove(callback)


def allocate():
    """Make enough lists for several garbage collections, without a further Python call."""
    return list(map(list, [()] * 10 * gc.get_threshold()[0]))


def recurse_without_end():
    recurse_without_end()


def test_garbage_collections_are_not_counted(collector_callback):
    limit = CallLimit(1000)
    limit(allocate)
    assert limit.calls == 1


@pytest.mark.parametrize("is_enabled", [True, False])
def test_an_aborted_call_leaves_the_collector_as_it_was(is_enabled):
    if not is_enabled:
        gc.disable()
    try:
        with pytest.raises(TimeoutError):
            CallLimit(10)(recurse_without_end)
        assert gc.isenabled() is is_enabled
    finally:
        gc.enable()
