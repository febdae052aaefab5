"""Optax transformations, ours among them, as `torch.optim.Optimizer`s. Import them from `fallline.compat.torch`.

A step is one compiled JAX call for each parameter group, on the host. Tensors on the CPU cross without a copy.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.algorithms.extra_arguments import find_extra_arguments
from ...core.arrays import trees
from ...core.errors import InputError, check_nonnegative, summarize_error
from ...core.models.tensors import as_array, as_tensor, import_torch
from ...core.results._references import Citable
from .compiled import Factory, compute_updates, init_state, make_transformation, split_options
from .tensors import Options, ParamGroup, State, hessian_products, is_sharded, parameter_names

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.optim.optimizer import Optimizer, ParamsT, StateDict  # pyright: ignore[reportMissingImports]
else:
    Optimizer = import_torch().optim.Optimizer

__all__ = ["Factory", "OptaxOptimizer", "incompatible_state_error"]

torch = import_torch()

_TORCH_OPTIONS = (
    "alpha",
    "amsgrad",
    "betas",
    "centered",
    "dampening",
    "eps",
    "maximize",
    "momentum",
    "nesterov",
    "rho",
)


class OptaxOptimizer(Citable, Optimizer):  # pyright: ignore[reportUntypedBaseClass]
    """Any Optax transformation as a PyTorch optimizer, with parameter groups, schedulers and `state_dict`.

    ```python
    optimizer = OptaxOptimizer(module.parameters(), fl.descent.adaptive_saddle_escape, lr=1e-3, blocks="diag")
    ```

    **Arguments:**
    - `params`: parameters, named parameters, or groups of them, as for `torch.optim`.
    - `factory`: `factory(lr, **options)` returns the transformation.
    - `lr`, `options`: the defaults of each group. Changing a float, as a scheduler does, compiles nothing.
      `weight_decay` goes to the factory if it has that argument; otherwise it is decoupled, as in AdamW.

    Each group has a state of its own, in at least float32. A parameter without a gradient is not updated, and counts as
    having the gradient 0. A transformation that needs the loss gets it from `step(closure)`; one that needs
    Hessian–vector products needs gradients with their graph, as from `backward(create_graph=True)`.

    **Raises:** `InputError` for options that the factory rejects, and for complex or sharded parameters.
    """

    def __init__(self, params: ParamsT, factory: Factory, lr: float = 1e-3, **options: object):
        if not callable(factory):
            raise InputError(
                "factory", got=type(factory).__name__, expected="a function of the learning rate, such as optax.adam"
            )
        self.factory = factory
        super().__init__(params, {"lr": lr, "weight_decay": _default_weight_decay(factory), **options})  # pyright: ignore[reportCallIssue]
        self._names = tuple(self.defaults)  # of the factory's options; PyTorch later adds its own to `defaults`

    def _algorithm_ids(self) -> tuple[str, ...]:
        factory = self.factory.func if isinstance(self.factory, functools.partial) else self.factory
        return (getattr(factory, "__name__", type(factory).__name__),)

    def __getstate__(self) -> dict[str, object]:
        return {**super().__getstate__(), "factory": self.factory, "_names": self._names}  # pyright: ignore[reportGeneralTypeIssues]

    def add_param_group(self, param_group: dict[str, object]) -> None:
        """Add a group, and check its options."""
        super().add_param_group(param_group)
        group = self.param_groups.pop()  # a rejected group must not stay
        self._check_group(group)
        self.param_groups.append(group)

    def _check_group(self, group: ParamGroup) -> None:
        """Raise `InputError` if a group has invalid options, or parameters that this optimizer cannot update."""
        if any(parameter.is_complex() for parameter in group["params"]):
            raise InputError("params", got="complex parameters", expected="real ones")
        has_sharded_parameters = any(is_sharded(parameter) for parameter in group["params"])
        if has_sharded_parameters and not self._can_shard(group):
            expected = "whole ones. Sharded ones work with DiffGrad, MFAC, AdaGradNorm and the default form of PSGD"
            raise InputError(
                "params", got=f"sharded parameters (FSDP, DTensor) for this {type(self).__name__}", expected=expected
            )

        check_nonnegative("lr", float(group["lr"]))
        check_nonnegative("weight_decay", group["weight_decay"] or 0)

        # A group may hold any other key, such as its name, but these would silently have no effect.
        known_names = (*self.defaults, *_list_option_names(self.factory))
        for name in _TORCH_OPTIONS:
            if group.get(name) and name not in known_names:
                expected = f"only options of this optimizer: {', '.join(dict.fromkeys(known_names))}"
                raise InputError("params", got=f"a group with the option {name!r}", expected=expected)

        # The other options are checked by calling the factory of the Optax transformation with them.
        try:
            self._check_options(group)
        except TypeError as error:  # the factory has no argument of that name
            raise InputError("options", got=summarize_error(error), expected="those of the transformation") from error

    def _can_shard(self, group: ParamGroup) -> bool:
        """Whether the parameters of this group may be sharded."""
        return False

    def _check_options(self, group: ParamGroup) -> None:
        """Call the factory with the options of a group, for the errors that it raises."""
        make_transformation(self.factory, self._options(group))

    def _options(self, group: ParamGroup) -> Options:
        """Return the current options of a group that are arguments of the factory."""
        names = getattr(self, "_names", self.defaults)  # PyTorch's constructor adds the groups before `_names` exists
        options = {name: group[name] for name in (*names, *_list_option_names(self.factory)) if name in group}
        options["lr"] = float(group["lr"])

        weight_decay = options.pop("weight_decay")
        if _takes_weight_decay(self.factory):
            options["weight_decay"] = weight_decay or 0.0
        return options

    def _shape_in_jax(self, parameter: Tensor) -> tuple[int, ...]:
        """Return the shape in which the transformation sees a parameter."""
        return tuple(parameter.shape)

    def _arrays_by_name(self, group: ParamGroup, tensors: list[Tensor]) -> dict[str, np.ndarray]:
        """Convert a tensor for each parameter of a group, such as its gradient, to the pytree that Optax gets.

        The arrays are NumPy's views of the tensors. A compiled call reads them in place, and they are made much faster
        than by `jnp.from_dlpack`.
        """
        named_tensors = zip(parameter_names(group), tensors, strict=True)
        return {name: as_array(tensor).reshape(self._shape_in_jax(tensor)) for name, tensor in named_tensors}

    @torch.compiler.disable  # a step has no graph worth tracing, and its counters would compile it again and again
    def step(self, closure: Callable[[], Tensor | float] | None = None) -> Tensor | float | None:
        """Take one step. `closure` computes the loss and its gradients, and returns the loss, as this method does."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            if any(parameter.grad is not None for parameter in group["params"]):
                self._step(group, loss)
        return loss

    def _step(self, group: ParamGroup, loss: Tensor | float | None) -> None:
        """Update the parameters of a group."""
        with _precision_context(group):
            self._apply_updates(group, self._compute_updates(group, loss))

    def _compute_updates(self, group: ParamGroup, loss: Tensor | float | None) -> dict[str, Array]:
        """Take one step of a parameter group's Optax transformation, and return the updates by parameter name.

        The parameters themselves are not changed. The group's state is a dict that is kept under its first parameter:
        - "optax": the transformation's state.
        - "updates": the last updates, whose memory is reused for the new ones.
        - "needs": the names of the extra arguments that the transformation takes, such as the `loss`.
        """
        parameters = group["params"]
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
        parameter_arrays = self._arrays_by_name(group, parameters)

        # Traced options are arguments of the compiled step, so a scheduler can change them without recompiling.
        options = self._options(group)
        traced_options, static_options = split_options(self.factory, options, parameter_arrays)

        state = self.state[parameters[0]]
        if "optax" not in state:
            state.update(optax=init_state(self.factory, traced_options, static_options, parameter_arrays), step=0)
        if "needs" not in state:  # this is the first step of a new state, or of a loaded one
            # This adds the entries "needs" and "updates".
            self._prepare_state(state, parameter_arrays, options)

        extra_arguments = self._extra_arguments(state["needs"], group, gradients, loss, state["step"])
        gradient_arrays = self._arrays_by_name(group, gradients)

        # This is the compiled JAX step.
        state["optax"], state["updates"] = compute_updates(
            self.factory,
            traced_options,
            static_options,
            state["optax"],
            state["updates"],
            gradient_arrays,
            parameter_arrays,
            extra_arguments,
        )
        state["step"] += 1

        # JAX reads the tensors' own memory, which must not change before it has finished.
        jax.block_until_ready((state["updates"], state["optax"]))
        return state["updates"]

    def _prepare_state(self, state: State, x: Mapping[str, np.ndarray], options: Options) -> None:
        """Add to a state what is not saved: memory for the updates, and the extra arguments that the steps need."""
        updates = {name: np.zeros(array.shape, array.dtype) for name, array in x.items()}

        # They must be on the device of the gradients from the start, or the second step would compile again.
        cpu = jax.devices("cpu")[0]
        state["optax"], state["updates"] = jax.device_put((state["optax"], updates), cpu, may_alias=False)
        state["needs"] = find_extra_arguments(make_transformation(self.factory, options))

    def _apply_updates(self, group: ParamGroup, updates: Mapping[str, Array]) -> None:
        """Add the `updates`, which are given by name, in place to those parameters of the group that have a gradient.

        If the Optax factory has no argument `weight_decay`, the decay is applied here, decoupled as in AdamW.
        """
        decay_rate = 0.0
        if not _takes_weight_decay(self.factory):
            decay_rate = float(group["lr"]) * (group["weight_decay"] or 0)

        with torch.no_grad():
            for name, parameter in zip(parameter_names(group), group["params"], strict=True):
                if parameter.grad is None:
                    continue
                update = as_tensor(updates[name]).view(parameter.shape).to(parameter.device)
                if decay_rate:
                    update = update.sub(parameter, alpha=decay_rate)
                parameter.add_(update)

    def _extra_arguments(
        self, needs: frozenset[str], group: ParamGroup, gradients: list[Tensor], loss: Tensor | float | None, step: int
    ) -> dict[str, PyTree]:
        """Return the keyword arguments that the Optax transformation takes beside the gradients, as named in `needs`.

        "value" is the loss, "key" a random key, and "vector" and "hvp" are a random vector and its product with the
        Hessian. Random numbers are seeded by the number of the `step`, so that a resumed run repeats them.

        **Raises:** `InputError` if it needs per-example gradients, or the loss where there is no closure.
        """
        if "per_example_gradients" in needs:
            raise InputError(
                "factory", got="a transformation of per-example gradients", expected="one of the batch's gradient"
            )

        arguments: dict[str, PyTree] = {}
        if "value" in needs:
            if loss is None:
                raise InputError(
                    "closure", got=None, expected="a function that returns the loss, which this transformation needs"
                )
            arguments["value"] = as_array(torch.as_tensor(loss)).reshape(())
        if "key" in needs:
            arguments["key"] = jax.random.key(step)
        if "vector" in needs or "hvp" in needs:
            generator = torch.Generator().manual_seed(step)
            vectors = [torch.randn(gradient.shape, generator=generator).to(gradient) for gradient in gradients]
            products = hessian_products(group["params"], gradients, vectors)
            arguments["vector"] = self._arrays_by_name(group, vectors)
            arguments["hvp"] = self._arrays_by_name(group, products)
        return arguments

    def state_dict(self) -> StateDict:
        """Return the state as copies in tensors, so that `torch.load` reads it with `weights_only=True`."""
        state_dict = super().state_dict()
        states = state_dict["state"]
        state_dict["state"] = {index: _copy_for_saving(state) for index, state in states.items() if state}
        return state_dict

    def load_state_dict(self, state_dict: StateDict) -> None:
        """Load a state that `state_dict` returned. The tensors keep the dtypes in which they were saved.

        **Raises:** `InputError` for the state of another optimizer or model. The optimizer then stays as it was.
        """
        previous_groups = self.param_groups
        previous_state = self.state
        try:
            self._load_without_rounding(state_dict)
        except InputError:
            self.param_groups = previous_groups
            self.state = previous_state
            raise

    def _load_without_rounding(self, state_dict: StateDict) -> None:
        """Let PyTorch load the options of the parameter groups, but load the entry "state" without PyTorch.

        PyTorch would round the tensors in "state" to the dtypes of the parameters.
        """
        complete_state_dict: StateDict = {}

        def hide_state(_optimizer: object, incoming: StateDict) -> StateDict:
            """Remember the complete dictionary, and pass it on to PyTorch with an empty state."""
            complete_state_dict.update(incoming)
            return {**incoming, "state": {}}

        def load_hidden_state(_optimizer: object) -> None:
            self._load_state_of_groups(complete_state_dict)

        # The user's own hooks must see the state. So hide it in the last pre-hook, and load it in the first post-hook.
        with (
            self.register_load_state_dict_pre_hook(hide_state),
            self.register_load_state_dict_post_hook(load_hidden_state, prepend=True),
        ):
            super().load_state_dict(state_dict)

    def _load_state_of_groups(self, state_dict: StateDict) -> None:
        """Set the state of all groups, after PyTorch has loaded their options. A missing option gets its default."""
        for group, saved_group in zip(self.param_groups, state_dict["param_groups"], strict=True):
            for name, default in self.defaults.items():
                group.setdefault(name, default)
            stored = [state_dict["state"].get(index, {}) for index in saved_group["params"]]
            if any(stored):
                self._load(group, stored)

    def _load(self, group: ParamGroup, stored: list[State]) -> None:
        """Rebuild a parameter group's Optax state from a saved one, and store it under its first parameter.

        `stored` has the saved state of each parameter. The first has the leaves of the Optax state as "arrays".

        **Raises:** `InputError` if their number or their shapes are not those of this optimizer's state.
        """
        saved_tensors = stored[0].get("arrays")
        with _precision_context(group):
            # Tracing the initialization gives the state's structure, shapes and dtypes, without computing it.
            parameter_arrays = self._arrays_by_name(group, group["params"])
            traced_options, static_options = split_options(self.factory, self._options(group), parameter_arrays)
            expected_leaves, structure = jax.tree.flatten(
                init_state.eval_shape(self.factory, traced_options, static_options, parameter_arrays)
            )
            if saved_tensors is None or len(saved_tensors) != len(expected_leaves):
                raise incompatible_state_error()
            leaves = [
                _tensor_to_leaf(tensor, expected)
                for tensor, expected in zip(saved_tensors, expected_leaves, strict=True)
            ]

        if [leaf.shape for leaf in leaves] != [leaf.shape for leaf in expected_leaves]:
            raise incompatible_state_error()
        optax_state = jax.tree.unflatten(structure, leaves)
        self.state[group["params"][0]] = {"optax": optax_state, "step": int(stored[0]["step"])}


def incompatible_state_error() -> InputError:
    """Return the error for a `state_dict` that does not fit."""
    return InputError(
        "state_dict", got="the state of another optimizer or model", expected="one saved by this optimizer"
    )


@functools.cache
def _list_option_names(factory: Factory) -> tuple[str, ...]:
    """List the arguments of a factory after the learning rate, which a group may set although no default does."""
    _, *names = inspect.signature(factory).parameters
    return tuple(name for name in names if name != "params")


def _takes_weight_decay(factory: Factory) -> bool:
    return "weight_decay" in _list_option_names(factory)


def _default_weight_decay(factory: Factory) -> float | None:
    """Return the default of the factory's argument `weight_decay`, or 0 if it has none."""
    argument = inspect.signature(factory).parameters.get("weight_decay")
    if argument is None or argument.default is argument.empty:
        return 0.0
    return argument.default


def _precision_context(group: ParamGroup) -> AbstractContextManager[object]:
    """Return a context in which JAX computes in float64 exactly if a parameter of the group has that dtype."""
    return jax.enable_x64(any(parameter.dtype == torch.float64 for parameter in group["params"]))


def _copy_for_saving(state: State) -> State:
    """Copy the state of one parameter. An Optax state becomes the list of its leaves, as tensors."""
    if "optax" in state:
        tensors = [_leaf_to_tensor(leaf) for leaf in jax.tree.leaves(state["optax"])]
        return {"step": state["step"], "arrays": tensors}
    return {name: value.clone() if torch.is_tensor(value) else value for name, value in state.items()}


def _leaf_to_tensor(leaf: Array) -> Tensor:
    """Copy an array into a tensor. A random key becomes its integers."""
    if trees.is_random_key(leaf):
        leaf = jax.random.key_data(leaf)
    return torch.from_dlpack(leaf).clone()


def _tensor_to_leaf(tensor: Tensor, template: Array) -> Array:
    """Copy a tensor into an array with the dtype of `template`, which may be a random key."""
    view = jnp.from_dlpack(tensor.detach().cpu().contiguous())
    array = jnp.array(view, copy=True)
    return jax.random.wrap_key_data(array) if trees.is_random_key(template) else array.astype(template.dtype)
