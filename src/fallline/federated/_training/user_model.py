"""The user's model and loss in the form in which the federated methods take them, and back."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.arrays._exact_integers import remember_unrounded
from ...core.arrays.inputs import needs_64_bits, round_to_run_precision
from ...core.errors import InputError, warn_user
from ...core.models.tensors import is_torch_module
from ...core.objectives import model_state
from ...core.objectives._wide_integers import recall_words
from ...core.objectives.host_calls import call_on_host
from ...distributed.protocol.method import Method
from .._modules.jax_callback import TorchLoss
from ..clients import take_rows
from .client_data import ClientData

__all__ = ["UserModel"]

_PROBED_ROWS = 64  # without a batch size; a client's rows may not fit in one pass


def _check_method_suits_pytorch(method: Solver) -> None:
    """Raise `InputError` if a method needs more than the values and gradients that PyTorch's callbacks give."""
    needs_model_internals = isinstance(method, Method) and (method.needs_layers or method.needs_input_gradients)
    unavailable_oracles = method.needs - {"workers", "gradient"}
    if needs_model_internals or unavailable_oracles:
        expected = "one that needs only the gradients of the parameters, for a PyTorch module: such as fed_avg"
        raise InputError("method", got=method.name, expected=expected)


@dataclasses.dataclass(frozen=True)
class _JaxOrNumpyLoss:
    """A loss whose values alone are needed. If JAX cannot trace it, it is called on the host with NumPy arrays."""

    loss: Callable[..., PyTree]

    @property
    def __name__(self) -> str:
        return getattr(self.loss, "__name__", type(self.loss).__name__)

    def __call__(self, x: PyTree, batch: PyTree) -> Array:
        """Compute the loss of each row by tracing the loss. If JAX cannot trace it, call it on the host in float64."""
        try:
            return self.loss(x, batch)
        except TypeError, jax.errors.JAXIndexError:  # a true error in the function is raised again on the host
            pass

        # All arrays travel to the host as vectors of floats, and get their shapes and dtypes back there.
        leaves, structure = jax.tree.flatten((x, batch))
        rows = len(jax.tree.leaves(batch)[0])
        forms = [(a.shape, np.float64 if trees.is_floating(a) else a.dtype) for a in leaves]

        def on_host(*vectors: np.ndarray) -> np.ndarray:
            arrays = [v.reshape(shape).astype(dtype) for v, (shape, dtype) in zip(vectors, forms, strict=True)]
            losses = np.atleast_1d(np.asarray(self.loss(*jax.tree.unflatten(structure, arrays)), np.float64))
            if losses.shape != (rows,):
                raise InputError(
                    "loss", got=f"shape {losses.shape} from {rows} rows", expected="one real loss for each row"
                )
            return losses

        vectors = [jnp.ravel(a).astype(trees.real_dtype(x)) for a in leaves]
        return call_on_host(on_host, rows, *vectors, user_functions=(self.loss,))


class UserModel:
    """A pytree, or a model of Equinox, Flax NNX or PyTorch, with its loss.

    `loss` is a JAX function of `rebuild(x)`, where `x` has the initial parameters as arrays.

    **Raises:** `InputError` for a PyTorch module with a method that needs more than values and gradients.
    """

    def __init__(self, loss: Callable[..., PyTree], x0: PyTree, method: Solver):
        """Split the model into its parameter arrays `x` and a function `rebuild` that restores it, and adapt the loss.

        A PyTorch module is evaluated by callbacks from JAX. `statistics` gets the model's running statistics, or None.
        """
        self.is_torch = is_torch_module(x0)
        if self.is_torch:
            _check_method_suits_pytorch(method)
            model_loss = TorchLoss(x0, loss)
            model = model_loss.initial_weights
        else:
            model_loss, model = loss, x0
        self.x, self.rebuild = model_state.split_model_state(model)

        # A derivative-free method needs only values, so the user may have written the loss in NumPy. The wrapper below
        # accepts both kinds of loss, but not a model with a state or dropout.
        is_derivative_free = isinstance(method, Method) and not method.differentiates
        is_flax_or_equinox = isinstance(self.rebuild, model_state.Rebuild)  # Other models get a plain function.
        may_have_state_or_dropout = is_flax_or_equinox or model_state.uses_randomness(model_loss, self.rebuild)
        may_be_numpy_loss = is_derivative_free and not may_have_state_or_dropout and callable(model_loss)
        self.loss: Any = _JaxOrNumpyLoss(model_loss) if may_be_numpy_loss else model_loss

        has_statistics = model_state.has_running_statistics(self.rebuild)
        self.statistics = model_state.get_running_statistics(model) if has_statistics else None

    def choose_precision(self, data: ClientData) -> bool:
        """Let a loss in PyTorch choose the precision of its floats. Return whether its numbers need JAX's 64 bits."""
        if not self.is_torch:
            return False
        rows = take_rows(data.training[int(np.argmax(data.is_finite))], slice(data.batch_size or _PROBED_ROWS))
        widest = jax.tree.map(lambda own, *held_out: own.astype(np.result_type(own, *held_out)), rows, *data.testing)
        keeps_floats = self.loss.choose_precision(widest)
        arrays = jax.tree.leaves((data.training, data.testing))
        return any(needs_64_bits(array) for array in arrays if keeps_floats or array.dtype.kind in "iu")

    def split_wide_numbers(self, rows: PyTree, batch_size: int | None) -> PyTree:
        """Return rows that JAX can hold, from which a loss in PyTorch gets numbers beyond 32 bits as they were."""
        if not self.is_torch:
            return rows
        keeps_floats = self.loss.choose_precision(take_rows(rows, slice(batch_size or _PROBED_ROWS)))
        rounded = round_to_run_precision(rows)
        remember_unrounded(rounded, rows)
        return recall_words(rounded, jax.device_get, includes_floats=keeps_floats)

    def check_buffers(self, rows: PyTree, *, is_private: bool) -> tuple[str, ...]:
        """Return a warning if training on these rows changes buffers of a PyTorch module, which JAX does not carry.

        **Raises:** `InputError` in its place for a private method, since such buffers would reveal examples. So would
        frozen parameters that a forward pass changes.
        """
        if self.is_torch and is_private:
            self.loss.refuse_changing_frozen_parameters(rows)

        names = ", ".join(self.loss.find_changing_buffers(rows)) if self.is_torch else ""
        if names and is_private:
            expected = "one without such buffers: they would reveal examples"
            raise InputError("x0", got=f"a module whose training changes the buffers {names}", expected=expected)
        if not names:
            return ()
        warning = f"this method does not carry the buffers {names}, which keep their initial values; fed_avg does"
        warn_user(warning)
        return (warning,)

    def export(self, x: PyTree, statistics: model_state.Statistics | None = None) -> PyTree:
        """Build a new model in the user's form, with these parameters and running statistics."""
        model = model_state.with_statistics(self.rebuild(x), statistics)
        return self.loss.export_module(model) if self.is_torch else model
