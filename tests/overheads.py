"""Remove two fixed costs of tracing and lowering, which the tests would pay for tens of thousands of small programs.

Neither changes a program or a result.
"""

import threading

_FRAME_SLOTS = 2**17
_PROGRAMS_PER_CONTEXT = 200  # a context keeps the constants of all its programs


def with_large_frame(function):
    """Give a function so large a frame that all calls below it fit into the same block of CPython's stack.

    CPython maps a new block of 16 kB whenever a call crosses the end of one, and unmaps it on return. JAX's deep
    recursions do so all the time. The block of a large frame is rounded up to a power of two, which leaves half free.
    """
    function.__code__ = function.__code__.replace(co_stacksize=_FRAME_SLOTS)
    return function


class _ThreadState(threading.local):
    is_in_call = False
    context = None
    programs = 0


def share_mlir_contexts():
    """Let calls of jitted functions share an MLIR context: to make one takes longer than to lower a small program.

    No context may be used by two threads at once. So an explicit `lower`, whose result may be compiled on another
    thread, still gets its own. This replaces private functions of JAX 0.10; JAX 0.12 shares contexts by itself.
    """
    from jax._src import pjit
    from jax._src.interpreters import mlir

    make_context = mlir.make_ir_context
    compile_and_call = pjit._pjit_call_impl_python
    state = _ThreadState()

    def get_context():
        if not state.is_in_call:
            return make_context()
        if state.programs % _PROGRAMS_PER_CONTEXT == 0:
            state.context = make_context()
        state.programs += 1
        return state.context

    def call_with_shared_context(*arguments, **options):
        state.is_in_call = True
        try:
            return compile_and_call(*arguments, **options)
        finally:
            state.is_in_call = False

    mlir.make_ir_context = get_context
    pjit._pjit_call_impl_python = call_with_shared_context
