"""Remove a fixed cost of tracing, which the tests would pay for tens of thousands of small programs."""

_FRAME_SLOTS = 2**17


def with_large_frame(function):
    """Give a function so large a frame that all calls below it fit into the same block of CPython's stack.

    CPython maps a new block of 16 kB whenever a call crosses the end of one, and unmaps it on return. JAX's deep
    recursions do so all the time. The block of a large frame is rounded up to a power of two, which leaves half free.
    """
    function.__code__ = function.__code__.replace(co_stacksize=_FRAME_SLOTS)
    return function
