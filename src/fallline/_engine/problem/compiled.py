"""`Compiled`: a JAX function with dense or sparse derivatives, in whichever mode of differentiation it has."""

import copy
import functools
import math
from collections.abc import Callable

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.arrays.memory import check_fits_in_memory
from ...core.compilation._bounded_jit import BoundedCacheJit
from ...core.compilation.compiling import MatmulHeavyJit, QuickCompileJit
from ...core.objectives._plain_calls import real_vector
from ...core.objectives.trial_errors import evaluate_trial
from ...core.running._job import check_interruption
from ...core.running.hosts import is_multiprocess_array
from ...core.tracing._derivative_work import DerivativeWork, estimate_derivative_work
from ...core.tracing.fingerprint import fingerprint
from ...core.tracing.program import Program, StaticPart
from ..named_arrays import NamedArrays, extract_section, join_sections
from .differences import Numerical
from .fill import prefers_products
from .functions import MAX_DENSE_VARIABLES, Function
from .linearized import MIN_WORK_TO_LINEARIZE, linearize_gradient
from .matrices import Matrix, as_csr, entries, submatrix
from .programs import (
    CompiledDerivative,
    DifferentiationMode,
    OutputFunction,
    ProgramSignature,
    SharedSlots,
    forward_mode,
    forward_over_forward,
    forward_over_reverse,
    reverse_mode,
    shared_derivative,
    value_mode,
)
from .route import HOST_WORK_PER_STEP
from .sparsity import DETECTION_SLOWDOWN, MAX_DETECTION_WORK, MAX_SPARSE_DENSITY, Coloring, VerifiedColoring, detected

__all__ = ["Compiled", "OutputFunction"]

_MAX_QUICK_WORK = 20_000  # numbers in data and derivatives up to which compiling takes longer than computing
_MAX_QUICK_WORK_PER_OPERATION = 5000  # of a Hessian; optimizing an operation pays only after hundreds of them
_MAX_WORK_FOR_MEDIUM_EFFORT = 5e6  # of one Hessian; a hundred of them take no longer than compiling with full effort
_MAX_FUSED_VARIABLES = 16  # variables up to which a Jacobian costs less than compiling the values separately
_MAX_WORK_WITHOUT_VALUE_PROGRAM = 3e6  # array entries; some dozens of such gradients take as long as compiling
_MAX_PRODUCTS_PER_BLOCK = 256  # products at once; more gain no speed
_MIN_PRODUCTS_PER_BLOCK = 16  # so that the pass for the values, which each block repeats, hardly counts
_FAST_BLOCK_ENTRIES = 20_000_000  # in all intermediate arrays of a block; a larger block waits for the memory
_MAX_BLOCK_ENTRIES = 200_000_000  # also of the smallest block: 1.6 GB, if no array were ever freed
_MAX_BATCHED_ROWS = 40  # of a cheap Hessian, as of a small regression, which a batch computes twice as fast
_MAX_CHEAP_TANGENT = 50_000  # entries that take no longer than a call of compiled code
_MAX_FACTORIZED_VARIABLES = 3000  # variables of a dense Hessian, whose factorization then takes a quarter of a second
_MAX_JACOBIAN_ENTRIES = 200_000_000  # of a dense Jacobian: 1.6 GB
_MAX_PATTERN_ENTRIES = 50_000_000  # detection holds a set of indices for each, at about 100 bytes
_MAX_REVERSE_PASSES = 10  # for each variable; a difference takes two values, and a reverse pass costs three or more
_MAX_ROW_ENTRIES = 20_000_000  # of single rows of a Jacobian, and of their seeds: 160 MB
_MAX_ASYMMETRY = 1e-3  # of a Hessian, relative to its largest entry; far above rounding errors, also in float32
_BYTES_PER_JACOBIAN_ENTRY = 16.0  # for two copies in float64
_BYTES_PER_HESSIAN_ENTRY = 32.0  # for four copies in float64
_PROBE_STEP = 1e-2  # relative; it changes each gradient entry that depends on the variable, also in float32
_MAX_SHORT_COLUMN = 40  # entries; the widest common stencil has 27
_NUM_PROBED_COLUMNS = 5  # their median is that of a typical column, also if one is dense

# Colorings are detected once for all functions with the same code and data, and the work once for each program.
_shared_colorings = SharedSlots[tuple[Coloring | None, Coloring | None]](max_keys=16)
_shared_work = SharedSlots[DerivativeWork](max_keys=32)


class Compiled(Function):
    """The JAX function `output(problem, x)` as a function of flat points.

    Finite differences replace the derivatives that JAX cannot take, or that are NaN, as 0 · ∞ is.
    """

    def __init__(
        self,
        output: OutputFunction,
        problem: PyTree,
        template: PyTree,
        size: int,
        lower: np.ndarray,
        upper: np.ndarray,
        *,
        num_outputs: int | None = None,
        is_scalar: bool = False,
        magnitude: float = 0.0,
    ):
        """Store the function `output(problem, x)`. Nothing is compiled until a value or a derivative is needed.

        **Arguments:**
        - `template`: a point with the pytree structure of x.
        - `size`: the length of the output, including any padding.
        - `lower`, `upper`: the bounds within which finite differences must stay.
        - `num_outputs`: the length of the output without the padding at its end.
        - `is_scalar`: whether the function is an objective.
        - `magnitude`: the size of terms that cancel in the output, such as the data in model − data. It sets the
          rounding error.
        """
        self.problem = problem
        self.n = len(lower)
        self.padded_size = size
        self.num_outputs = size if num_outputs is None else num_outputs
        self.dtype = np.dtype(trees.real_dtype(template))
        self.is_scalar = is_scalar
        self.magnitude = magnitude
        self._bounds = (lower, upper)
        self._template = template

        # JAX's trace of a function may give other values than direct calls. If that is possible, the check
        # `trace_matches_plain_calls` stores a function here that compares the two near a given point.
        self.matches_plain_calls_near: Callable[[np.ndarray], bool] | None = None

        # Functions with equal signatures share their compiled code, to which the data are arguments.
        data, static = StaticPart.split(problem)
        leaves, tree = jax.tree.flatten(template)
        shapes = tuple(jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves)
        settings = jax.config.read("jax_enable_x64"), jax.default_matmul_precision.value
        self.signature = ProgramSignature(output, static, trees.shapes_and_dtypes(data), tree, shapes, settings)
        self.data = _move_to_device(data)

        self._work_estimate = sum(map(np.size, data)) + size + self.n

        # The compiled derivatives are keyed by the mode, and by the number of vectors that they multiply at once.
        self._derivatives: dict[tuple[DifferentiationMode, int], CompiledDerivative] = {}
        self._missing_modes: set[DifferentiationMode] = set()  # those that JAX cannot take
        self._methods_used: dict[str, None] = {}  # an ordered set of descriptions

        # The colorings of the Jacobian and of the Hessian are found on demand.
        self._colorings: tuple[VerifiedColoring | None, VerifiedColoring | None] | None = None

        # If conjugate gradients may replace a sparse factor, its fill is tested on demand. The point is fixed, so that
        # a resumed run decides alike.
        self.fill_test_point: np.ndarray | None = None
        self._prefers_products = False
        self.forget_measurements()

    def forget_measurements(self) -> None:
        """Clear all that was cached or measured at earlier points."""
        # The last point with its values, and the last one with values and Jacobian.
        self._cached_values = (b"", np.zeros(0))
        self._cached_linearization: tuple[bytes, np.ndarray, Matrix] = (b"", np.zeros(0), None)
        self._may_have_nan = True  # whether that Jacobian has yet to be searched for NaN
        self.has_differenced_jacobian = False
        self.uses_differences = False
        for name in ("_value_differences", "_gradient_differences"):
            vars(self).pop(name, None)

    def derive_function(self, output: OutputFunction, problem: PyTree, size: int, template: PyTree = None) -> Compiled:
        """Compile the new function x ↦ output(problem, x), with the same variables and bounds as this function.

        `output` is a JAX function that returns a vector of this `size`, and `problem` is a pytree that holds the data.
        `template` is a point with the pytree structure of x. By default x is a flat vector.
        """
        if template is None:
            template = np.zeros(self.n, self.dtype)
        return Compiled(output, problem, template, size, *self._bounds)

    def derive_substitute(self, function_class: type[Compiled], output: OutputFunction, problem: PyTree) -> Compiled:
        """Compile a function of a flat x that also has this one's length, padding, `is_scalar` and `magnitude`."""
        return function_class(
            output,
            problem,
            np.zeros(self.n, self.dtype),
            self.padded_size,
            *self._bounds,
            num_outputs=self.num_outputs,
            is_scalar=self.is_scalar,
            magnitude=self.magnitude,
        )

    def with_data(self, problem: PyTree) -> Compiled:
        """The same function with other arrays of the same shapes. It shares the sparsity patterns detected so far."""
        other = copy.copy(self)
        other.replace_data(problem)
        other.forget_measurements()
        return other

    def replace_data(self, problem: PyTree) -> None:
        """Take other arrays of the same shapes, with which the values and the Jacobian are the same."""
        self.problem = problem
        self.data = _move_to_device(StaticPart.split(problem)[0])

    @functools.cached_property
    def _value_differences(self) -> Numerical:
        """Differences of the values. They hold several vectors, and most functions never need them."""
        return Numerical(
            self.values_without_derivatives, *self._bounds, magnitude=self.magnitude, is_scalar=self.is_scalar
        )

    @functools.cached_property
    def _gradient_differences(self) -> Numerical:
        return Numerical(
            self.values_without_derivatives, *self._bounds, jacobian=self.jacobian, is_scalar=self.is_scalar
        )

    @property
    def derivatives(self) -> tuple[str, ...]:
        return tuple(self._methods_used)

    @property
    def problem_on_device(self) -> PyTree:
        """The problem with its large arrays on the device, where other functions can share them."""
        return self.signature.static.join(self.data)

    @property
    def jaxpr(self) -> jex.Jaxpr | None:
        program = getattr(self.problem, "program", None) or getattr(self.problem, "model", None)
        return program.jaxpr if isinstance(program, Program) else None

    @property
    def has_exact_products(self) -> bool:
        """Whether JAX has given exact second derivatives so far, forward over reverse."""
        return not (self._missing_modes or self.has_differenced_jacobian or self.uses_differences)

    @property
    def suits_forward_products(self) -> bool:
        is_exact = self.dtype == np.float64 and not self.has_differenced_jacobian
        return self.is_scalar and self.is_smooth and is_exact and not np.isfinite(self._bounds).any()

    @functools.cached_property
    def work(self) -> DerivativeWork:  # type: ignore[override]
        cache = _shared_work.find(self.signature)
        if not cache:
            cache.append(estimate_derivative_work(self.signature.call, self.data, np.zeros(self.n, self.dtype)))
        return cache[0]

    @functools.cached_property
    def _is_tiny(self) -> bool:
        """Whether compiling a Jacobian takes far longer than computing it."""
        has_few_numbers = self._work_estimate * min(self.n, _MAX_FUSED_VARIABLES) <= _MAX_QUICK_WORK
        return has_few_numbers and self.work.tangent <= _MAX_CHEAP_TANGENT

    @functools.cached_property
    def _fuses_values_with_jacobian(self) -> bool:
        """Whether one program computes both, which saves a compilation."""
        return self.n <= _MAX_FUSED_VARIABLES and self._is_tiny

    @property
    def _takes_values_from_gradient(self) -> bool:
        """Whether values come from the gradient's program, since a quasi-Newton run has too few to repay another."""
        is_cheap = self.serves_descent and self.work.evaluation + HOST_WORK_PER_STEP <= _MAX_WORK_WITHOUT_VALUE_PROGRAM
        return self.is_scalar and is_cheap and reverse_mode not in self._missing_modes

    @property
    def _repays_linearization(self) -> bool:
        return self._work_estimate >= MIN_WORK_TO_LINEARIZE

    def _choose_compiler(self) -> type[BoundedCacheJit] | None:
        """Return a variant of `jax.jit` that compiles a derivative with fewer optimizations, or None for all."""
        if self._is_tiny:
            return QuickCompileJit

        # The medium effort compiles the gradient of a model in half the time, and it runs about as fast.
        if self.serves_descent:
            return MatmulHeavyJit
        if self._work_estimate * self.n > _MAX_WORK_FOR_MEDIUM_EFFORT:
            return None
        hessian_work = self.work.tangent * self.n
        if self.work.evaluation + hessian_work <= _MAX_QUICK_WORK_PER_OPERATION * self.work.operations:
            return QuickCompileJit
        return MatmulHeavyJit if hessian_work <= _MAX_WORK_FOR_MEDIUM_EFFORT else None

    @property
    def gains_from_blocks(self) -> bool:
        return self.work.is_mostly_linear

    def export_state(self) -> NamedArrays:
        """Return the state of the finite differences for a checkpoint; nothing if none have been needed."""
        if not (self.has_differenced_jacobian or self.uses_differences):
            return {}
        flags = {"jacobian": self.has_differenced_jacobian, "curvature": self.uses_differences}
        of_values = self._value_differences.export_state()
        of_gradients = self._gradient_differences.export_state()
        return join_sections({"values": of_values, "gradients": of_gradients, "flags": flags})

    def restore_state(self, memory: NamedArrays) -> None:
        if memory:
            self._value_differences.restore_state(extract_section(memory, "values"))
            self._gradient_differences.restore_state(extract_section(memory, "gradients"))
            self.has_differenced_jacobian = bool(memory["flags/jacobian"])
            self.uses_differences = bool(memory["flags/curvature"])

    def _run_mode(
        self, mode: DifferentiationMode, x: np.ndarray, *arrays: np.ndarray
    ) -> tuple[Array | None, Array | None] | None:
        """Run a mode of differentiation on `x` and its seeds. Return None if JAX cannot take that derivative."""
        return self.run_on_data(self.data, mode, x, *arrays)

    def run_on_data(
        self, data: list[Array], mode: DifferentiationMode, x: np.ndarray, *arrays: np.ndarray
    ) -> tuple[Array | None, Array | None] | None:
        """Run a mode of differentiation with other `data` of the same shapes."""
        if mode in self._missing_modes:
            return None
        check_interruption()
        key = mode, len(arrays[0]) if arrays else 0
        if key not in self._derivatives:
            self._derivatives[key] = shared_derivative(self.signature, *key, self._choose_compiler())
        result = self._derivatives[key](data, *(np.asarray(a, self.dtype) for a in (x, *arrays)))
        if result is None:
            self._missing_modes.add(mode)
        return result

    def _run_trial(
        self, mode: DifferentiationMode, x: np.ndarray, *arrays: np.ndarray
    ) -> tuple[Array | None, Array | None] | None:
        """Run a mode of differentiation. The results are NaN if the program raises a numerical error at this point."""

        def undefined() -> tuple[Array, Array]:
            shape = len(arrays[0]) if arrays else 0, self.padded_size if mode is forward_mode else self.n
            return jax.device_put((np.full(self.padded_size, np.nan), np.full(shape, np.nan)))

        def is_start() -> bool:
            return np.array_equal(x.astype(self.dtype), real_vector(self._template))

        # JAX raises an error only when the results are awaited.
        return evaluate_trial(lambda: jax.block_until_ready(self._run_mode(mode, x, *arrays)), undefined, is_start)

    def _run_in_blocks(
        self, mode: DifferentiationMode, x: np.ndarray, seeds: np.ndarray, *weights: np.ndarray
    ) -> tuple[Array | None, np.ndarray] | None:
        """Multiply a derivative at `x` with each row of `seeds`, in blocks that bound the memory.

        `mode` is the mode of differentiation, such as `forward_mode`. A mode of second order also takes the `weights`
        of the outputs.

        Return the function's values, if the mode computes them, and the products as rows. Return None if JAX cannot
        differentiate the function in this mode.
        """
        num_seeds = len(seeds)
        is_tiny_block = num_seeds == 1 or self._fuses_values_with_jacobian
        num_blocks = math.ceil(num_seeds / (_MAX_PRODUCTS_PER_BLOCK if is_tiny_block else self._max_block_size))
        block_size = math.ceil(num_seeds / num_blocks)

        # If the last block is short, `np.resize` fills it with repeated seeds, since another size would be compiled
        # anew.
        padded_seeds = np.resize(seeds, (num_blocks * block_size, seeds.shape[1])) if num_seeds % block_size else seeds

        values = None
        product_blocks = []
        for block_start in range(0, len(padded_seeds), block_size):
            result = self._run_trial(mode, x, padded_seeds[block_start : block_start + block_size], *weights)
            if result is None:
                return None
            values, products = result
            product_blocks.append(np.asarray(products, np.float64))

        if len(product_blocks) == 1:
            return values, product_blocks[0]
        return values, np.concatenate(product_blocks)[:num_seeds]

    @property
    def _max_block_size(self) -> int:
        """The number of products at once that the program's intermediate arrays allow."""
        entries = self.work.tangent + self.n
        fast_size = min(max(_FAST_BLOCK_ENTRIES / entries, _MIN_PRODUCTS_PER_BLOCK), _MAX_PRODUCTS_PER_BLOCK)
        return max(1, int(min(fast_size, _MAX_BLOCK_ENTRIES / entries)))

    # ---- values ------------------------------------------------------------------------------------

    def values_without_derivatives(self, x: np.ndarray) -> np.ndarray:
        """Return the values, and keep nothing in the caches."""
        result = self._run_trial(reverse_mode, x, _identity(1)) if self._takes_values_from_gradient else None
        return self.plain_values(x) if result is None else np.asarray(result[0], np.float64)[: self.num_outputs]

    def plain_values(self, x: np.ndarray) -> np.ndarray:
        result = self._run_trial(value_mode, x)
        assert result is not None
        return np.asarray(result[0], np.float64)[: self.num_outputs]

    def values(self, x: np.ndarray) -> np.ndarray:
        """Return the cached values at `x`. A tiny function computes its Jacobian with them."""
        key = x.tobytes()
        if self._cached_linearization[0] != key and (
            self._fuses_values_with_jacobian or self._takes_values_from_gradient
        ):
            self._linearize(x)
        if self._cached_linearization[0] == key:
            return self._cached_linearization[1]
        if self._cached_values[0] != key:
            self._cached_values = key, self.values_without_derivatives(x)
        return self._cached_values[1]

    def probe(self, x: np.ndarray) -> np.ndarray:
        """Return the values at `x`, and leave the cached Jacobian of another point in place."""
        cache = self._cached_linearization, self._may_have_nan
        values = self.values(x)
        self._cached_linearization, self._may_have_nan = cache
        return values

    # ---- first derivatives -------------------------------------------------------------------------

    def jacobian(self, x: np.ndarray) -> Matrix:
        """Return the Jacobian at `x`, which is cached for the last point.

        Finite differences are used if JAX cannot compute the Jacobian, or gives NaN although the values are finite.
        """
        point_bytes = x.tobytes()
        cached_bytes, _, _ = self._cached_linearization
        if cached_bytes != point_bytes:
            self._linearize(x)  # This fills the cache, and sets `_may_have_nan` to True.
        _, values, jacobian = self._cached_linearization

        is_missing = jacobian is None
        if is_missing or (self._may_have_nan and _has_spurious_nan(jacobian, values)):
            self._note_method("finite differences" if is_missing else "finite differences where automatic ones are NaN")
            differences = self._value_differences.jacobian(x)

            # In a dense Jacobian only the NaN entries are replaced. A sparse or missing one is replaced as a whole.
            is_patched = isinstance(jacobian, np.ndarray)
            jacobian = np.where(np.isnan(jacobian), differences, jacobian) if is_patched else differences
            self._cached_linearization = (point_bytes, values, jacobian)
            self.has_differenced_jacobian = True

        self._may_have_nan = False
        return jacobian

    def pull_back(self, x: np.ndarray, weights: np.ndarray) -> np.ndarray:
        result = self._run_in_blocks(reverse_mode, x, self._pad_weights(weights)[None])
        if result is None or np.isnan(result[1]).any():  # The Jacobian falls back on differences.
            return super().pull_back(x, weights)
        self._note_method("automatic differentiation")
        return result[1][0]

    def has_reverse_gradient(self, x: np.ndarray) -> bool:
        """Return whether reverse mode gives an objective's gradient at `x`, without NaN for differences to replace."""
        result = self._run_in_blocks(reverse_mode, x, _identity(1))
        return result is not None and not np.isnan(result[1]).any()

    def _note_method(self, description: str) -> None:
        """Add a way of computing derivatives to those that the result reports, each once and in order."""
        self._methods_used[description] = None

    def _linearize(self, x: np.ndarray) -> None:
        """Compute and cache the values with JAX's Jacobian: sparse, else dense, else None."""
        values, jacobian = (
            self._sparse_jacobian(x) or self._dense_jacobian(x) or (self.values_without_derivatives(x), None)
        )
        self._cached_linearization = x.tobytes(), np.asarray(values, np.float64)[: self.num_outputs], jacobian
        self._may_have_nan = True

    def _sparse_jacobian(self, x: np.ndarray) -> tuple[Array | None, Matrix] | None:
        """Compute the values and the sparse Jacobian at `x` from a coloring of the sparsity pattern.

        A coloring groups the columns (or the rows) that have no nonzero entry in common. One product for each group
        then determines the whole matrix.

        Return None if the Jacobian is not sparse, or if JAX lacks the needed mode of differentiation.
        """
        if self.is_scalar:
            return None
        coloring, _hessian_coloring = self.detect_sparsity(x)
        if coloring is None:
            return None

        # `coloring.seeds` has one vector for each group, which marks the members of that group.
        mode, transposed_mode = (forward_mode, reverse_mode) if coloring.by_columns else (reverse_mode, forward_mode)
        result = self._run_in_blocks(mode, x, coloring.seeds)
        if result is None:
            return None
        values, products = result

        def multiply_transposed(vectors: np.ndarray) -> np.ndarray:
            transposed_result = self._run_in_blocks(transposed_mode, x, vectors)
            assert transposed_result is not None  # A pattern is detected only if both modes exist.
            _, transposed_products = transposed_result
            return transposed_products

        self._note_method("automatic differentiation, sparse")

        padded_jacobian = coloring.recover_matrix(products, multiply_transposed)

        # Drop the rows of the padding.
        is_kept_row = np.arange(self.padded_size) < self.num_outputs
        return values, submatrix(padded_jacobian, rows=is_kept_row, columns=None)

    def _dense_jacobian(self, x: np.ndarray) -> tuple[Array | None, Matrix] | None:
        """Return the values and the dense Jacobian at `x`, or None if finite differences must be used.

        Forward mode takes one product for each column, and reverse mode one for each row. The cheaper mode is tried
        first, and the other mode if JAX lacks the cheaper one.
        """
        num_rows = self.padded_size
        num_columns = self.n
        if num_columns > MAX_DENSE_VARIABLES:
            got = f"a dense Jacobian of {num_rows} rows and {num_columns} columns"
            check_fits_in_memory("x0", got, _BYTES_PER_JACOBIAN_ENTRY * num_rows * num_columns, "fewer variables")

        prefers_forward = num_rows >= num_columns and not self.is_scalar  # A gradient always takes reverse mode.
        modes = (forward_mode, reverse_mode) if prefers_forward else (reverse_mode, forward_mode)
        for mode in modes:
            # Reverse mode is the fallback only if forward mode is missing. It takes one product for each row, so with
            # very many rows (`_prefers_differences`), finite differences are far cheaper.
            is_fallback = mode is not modes[0]
            if is_fallback and mode is reverse_mode and self._prefers_differences:
                return None

            result = self._run_in_blocks(mode, x, _identity(num_columns if mode is forward_mode else num_rows))
            if result is None:
                continue

            direction = "forward" if mode is forward_mode else "reverse"
            restriction = f", {direction} mode only" if is_fallback else ""
            self._note_method(f"automatic differentiation{restriction}")
            values, products = result
            padded_jacobian = products.T if mode is forward_mode else products
            return values, padded_jacobian[: self.num_outputs]
        return None

    @property
    def _prefers_differences(self) -> bool:
        """Whether differences cost far less than a reverse pass for each result, as for a fit through an ODE solver."""
        return self.dtype == np.float64 and self.padded_size > _MAX_REVERSE_PASSES * self.n

    def jacobian_rows(self, x: np.ndarray, selected: np.ndarray, problem: PyTree) -> Matrix:
        """Return selected rows of the Jacobian at `x`, evaluated with other data.

        `selected` is a mask of the rows. `problem` holds the other data, in arrays of the same shapes as this
        function's own data. This function is not modified: `with_data` makes a copy.
        """
        rows = np.flatnonzero(selected)

        # For a few rows of a large Jacobian, take one reverse pass for each row.
        has_few_rows = len(rows) * max(self.n, self.padded_size) <= _MAX_ROW_ENTRIES
        if self.n > MAX_DENSE_VARIABLES and has_few_rows:
            # Each seed is the unit vector of one row. Zero vectors fill up the last block, so that one compiled program
            # serves any number of rows.
            num_blocks = math.ceil(len(rows) / _MAX_PRODUCTS_PER_BLOCK)
            seeds = np.zeros((num_blocks * _MAX_PRODUCTS_PER_BLOCK, self.padded_size), self.dtype)
            seeds[np.arange(len(rows)), rows] = 1
            result = self.with_data(problem)._run_in_blocks(reverse_mode, x, seeds)
            if result is not None:
                _, products = result
                return as_csr(products[: len(rows)])

        # Otherwise compute the whole Jacobian. Detect its sparsity before copying, so that later copies reuse the
        # pattern.
        self.detect_sparsity(x)
        return submatrix(self.with_data(problem).jacobian(x), rows=selected, columns=None)

    def jacobian_error(self, x: np.ndarray) -> np.ndarray | float:
        return self._value_differences.jacobian_error(x) if self.has_differenced_jacobian else 0.0

    # ---- second derivatives ------------------------------------------------------------------------

    def _pad_weights(self, weights: np.ndarray) -> np.ndarray:
        padding = self.padded_size - self.num_outputs
        return np.concatenate([weights, np.zeros(padding)]) if padding else weights

    def _curvature_products(self, x: np.ndarray, weights: np.ndarray, seeds: np.ndarray) -> np.ndarray | None:
        """Multiply the Hessian of Σ weightsᵢ · outputᵢ at `x` with each vector in the rows of `seeds`.

        Return the products as rows, or None if finite differences must be used instead.
        """
        # A mode of differentiation is identified by its function, such as `forward_mode`. If the Jacobian comes from
        # finite differences for lack of that mode, so does the Hessian.
        if forward_mode in self._missing_modes and self._prefers_differences:
            return None

        padded_weights = self._pad_weights(weights)
        result = self._run_in_blocks(forward_over_reverse, x, seeds, padded_weights)
        self.num_products += len(seeds)

        # Without a reverse mode, a small function can still be differentiated twice in forward mode.
        if result is None and self.n <= MAX_DENSE_VARIABLES:
            result = self._run_in_blocks(forward_over_forward, x, seeds, padded_weights)
            if result is not None:
                self._note_method("second derivatives in forward mode")
        return None if result is None else result[1]

    def _exact_curvature(self, x: np.ndarray, weights: np.ndarray) -> Matrix | None:
        """Return the Hessian of the weighted sum of the outputs at `x` from JAX, as a sparse matrix if possible.

        Return None if JAX has no second derivatives of the function, or has compiled them wrongly.
        """

        def multiply(vectors: np.ndarray) -> np.ndarray:
            """Return the product of the Hessian with each row of `vectors`."""
            products = self._curvature_products(x, weights, vectors)
            assert products is not None  # Only a function with second derivatives gets a coloring.
            return products

        # With a coloring of its sparsity pattern, one product for each color determines the Hessian.
        _jacobian_coloring, coloring = self.detect_sparsity(x)
        if coloring is not None:
            if self.serves_descent:
                self._note_method("sparse Hessian")
            return coloring.recover_matrix(multiply(coloring.seeds), multiply)

        if self.n > MAX_DENSE_VARIABLES:
            needed_bytes = _BYTES_PER_HESSIAN_ENTRY * self.n**2
            check_fits_in_memory("x0", f"a dense Hessian of {self.n} variables", needed_bytes, "fewer variables")
        hessian = self._dense_curvature(x, weights)
        if hessian is None or self._is_miscompiled(x, weights, hessian):
            return None
        return (hessian + hessian.T) / 2

    def _dense_curvature(self, x: np.ndarray, weights: np.ndarray) -> np.ndarray | None:
        """Return the Hessian of the outputs' sum with these `weights`, or None if JAX has no second derivatives.

        Its rows are products with the unit vectors. With large arrays, they are faster one by one than in a batch.
        """
        has_small_arrays = self.n <= _MAX_FUSED_VARIABLES or self.work.tangent <= _MAX_CHEAP_TANGENT
        has_few_cheap_rows = self.n <= _MAX_BATCHED_ROWS and not self.serves_descent
        if has_small_arrays or has_few_cheap_rows or self.gains_from_blocks:
            return self._curvature_products(x, weights, _identity(self.n))
        hessian_times = self._exact_products(x, weights, fallback=lambda _: None)
        rows = [hessian_times(unit_vector) for unit_vector in _identity(self.n)]
        return None if rows[0] is None else np.array(rows)

    def block_products(self, x: np.ndarray, weights: np.ndarray, rows: np.ndarray) -> np.ndarray:
        products = self._curvature_products(x, weights, rows)
        return super().block_products(x, weights, rows) if products is None else products

    def _is_miscompiled(self, x: np.ndarray, weights: np.ndarray, rows: np.ndarray) -> bool:
        """Whether the Hessian's `rows` are asymmetric, and also contradict differences of the gradient.

        XLA has compiled overlapping updates of an array wrongly.
        """
        limit = _MAX_ASYMMETRY * np.max(np.abs(rows), initial=0)
        if not np.max(np.abs(rows - rows.T), initial=0) > limit:
            return False
        v = np.cos(np.arange(self.n) ** 2.0)
        return bool(np.max(np.abs(v @ rows - self._gradient_differences.products(x, weights)(v))) > limit)

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        """Return the Hessian H of the weighted sum of the outputs at `x`, or BᵀHB for a `basis` B of columns.

        Finite differences are used if JAX cannot compute the Hessian, or gives NaN although the values are finite.
        """
        hessian = self._exact_curvature(x, weights)
        if hessian is None or self._has_spurious_nan_in_interior(x, hessian):
            # The differences depend on whether the Jacobian is exact, which is known only after it has been computed.
            self.jacobian(x)
            self.uses_differences = True
            self._note_method("second derivatives by differences")
            return self._curvature_differences.curvature(x, weights, basis)

        self.uses_differences = False
        if basis is None:
            return hessian

        # Leave out the variables that the basis does not use, because their entries may be NaN at a bound.
        is_used = np.asarray(basis.any(axis=1))
        return basis[is_used].T @ (submatrix(hessian, is_used, is_used) @ basis[is_used])

    def _has_spurious_nan_in_interior(self, x: np.ndarray, hessian: Matrix) -> bool:
        """Return whether the Hessian has NaN for variables off their bounds, although the values at `x` are finite."""
        if not np.isnan(np.sum(entries(hessian))):  # A sum is NaN if any entry is NaN.
            return False
        lower, upper = self._bounds
        is_inside = (x > lower) & (x < upper)
        return _has_spurious_nan(submatrix(hessian, is_inside, is_inside), self.values(x))

    @property
    def _curvature_differences(self) -> Numerical:
        return self._value_differences if self.has_differenced_jacobian else self._gradient_differences

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return self._curvature_differences.curvature_error(x, weights, basis) if self.uses_differences else None

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        """Return the map v ↦ Hv for the Hessian H of weights · F, by differences if JAX has no second derivatives."""
        return self._exact_products(x, weights, fallback=lambda v: self._gradient_differences.products(x, weights)(v))

    def _exact_products[Fallback](
        self, x: np.ndarray, weights: np.ndarray, fallback: Callable[[np.ndarray], Fallback]
    ) -> Callable[[np.ndarray], np.ndarray | Fallback]:
        """Return the map v ↦ Hv, where H is the Hessian of the weighted sum of the outputs at `x`.

        The map returns `fallback(v)` if JAX has no second derivatives. For a large function, the gradient is linearized
        once, so that later products need not evaluate the gradient again.
        """

        @functools.cache
        def linearize() -> Callable[[np.ndarray], np.ndarray] | None:
            """Linearize the gradient at the first product, if the problem is large enough for that to pay."""
            if not self._repays_linearization or self._missing_modes:
                return None
            return linearize_gradient(
                self.signature, self.data, x.astype(self.dtype), self._pad_weights(weights).astype(self.dtype)
            )

        def product(v: np.ndarray) -> np.ndarray | Fallback:
            linear_map = linearize()
            if linear_map is not None:
                check_interruption()
                self.num_products += 1
                return linear_map(v)
            rows = self._curvature_products(x, weights, v[None])  # products with a block of one vector
            return fallback(v) if rows is None else rows[0]

        return product

    # ---- sparsity ----------------------------------------------------------------------------------

    @property
    def detection_work(self) -> float:
        return DETECTION_SLOWDOWN * self.work.evaluation

    @property
    def _may_detect_sparsity(self) -> bool:
        return self.n > MAX_DENSE_VARIABLES and self.detection_work <= min(self.detection_budget, MAX_DETECTION_WORK)

    def has_matrices(self, x: np.ndarray) -> bool:
        is_small = self.n <= _MAX_FACTORIZED_VARIABLES and self.n * self.padded_size <= _MAX_JACOBIAN_ENTRIES
        return not self.has_large_fill_in and (is_small or self.has_sparse_curvature(x))

    def has_sparse_curvature(self, x: np.ndarray) -> bool:
        return self.detect_sparsity(x)[1] is not None

    def detect_sparsity(self, x: np.ndarray) -> tuple[VerifiedColoring | None, VerifiedColoring | None]:
        """The colorings of the Jacobian and of the curvature, or None if dense. Later copies `with_data` share them."""
        if self._colorings is None:
            if not self._may_detect_sparsity:
                return None, None
            cache = _shared_colorings.find(self.signature, fingerprint(*self.data))
            if not cache:
                cache.append(self._detect_colorings(x))
            jacobian, curvature = cache[0]
            eps = float(np.finfo(self.dtype).eps)
            self._colorings = (
                jacobian and VerifiedColoring(jacobian, eps, is_symmetric=False),
                curvature and VerifiedColoring(curvature, eps, is_symmetric=True),
            )
        return self._colorings

    @property
    def has_large_fill_in(self) -> bool:
        if self.fill_test_point is not None and self._may_detect_sparsity:
            point = self.draw_nearby_point(self.fill_test_point)
            multiply = self._exact_products(point, np.ones(1), fallback=lambda _: np.zeros(self.n))
            self._prefers_products = prefers_products(multiply, self.n)
            self.fill_test_point = None
        return self._prefers_products

    def has_short_columns(self, x: np.ndarray) -> bool:
        """Guess from a few gradients near `x` whether an objective's Hessian is as sparse as that of a stencil."""
        if self.n <= MAX_DENSE_VARIABLES:
            return False
        center = self.draw_nearby_point(x)
        gradient = self.jacobian(center)
        lower, upper = self._bounds
        movable = np.flatnonzero(lower < upper)
        counts = []
        for i in np.random.default_rng(0).permutation(movable)[:_NUM_PROBED_COLUMNS]:
            point = center.copy()
            step = _PROBE_STEP * max(abs(center[i]), 1)
            point[i] += step if upper[i] - center[i] >= center[i] - lower[i] else -step
            counts.append(np.count_nonzero(self.jacobian(np.clip(point, lower, upper)) != gradient))
        return bool(np.median(counts or [0]) <= _MAX_SHORT_COLUMN)

    def draw_nearby_point(self, x: np.ndarray) -> np.ndarray:
        """A random point near the start. At the start itself, often 0, many derivatives vanish by accident."""
        offset = 1e-3 * np.maximum(np.abs(x), 1) * np.random.default_rng(0).standard_normal(self.n)
        return np.clip(x + offset, *self._bounds)

    def _detect_colorings(self, x: np.ndarray) -> tuple[Coloring | None, Coloring | None]:
        """Detect the sparsity patterns of the Jacobian and of the Hessian, and return a coloring of each.

        A coloring groups columns so that a few products determine the matrix. A dense matrix gets None.
        """
        # Detection is slow on dense patterns, so cheap probes come first. The probes use a random point nearby, because
        # many derivatives may vanish at `x` by accident.
        nearby_point = self.draw_nearby_point(x)
        # If a few columns of the Hessian look dense, skip the detection for both matrices.
        if not self._has_sparse_columns(nearby_point):
            return None, None

        point = np.asarray(x, self.dtype)
        jacobian_pattern = None

        # An objective has only a gradient. Otherwise, trace the Jacobian's pattern if a probe suggests that it is
        # sparse.
        if not self.is_scalar and self._changes_few_outputs(nearby_point):
            jacobian_pattern = _keep_if_sparse(detected(self._trace_outputs, point))
        hessian_pattern = _keep_if_sparse(self._detect_hessian_pattern(point, jacobian_pattern))

        jacobian_coloring = None if jacobian_pattern is None else Coloring.of_jacobian(jacobian_pattern)
        hessian_coloring = None if hessian_pattern is None else Coloring.of_hessian(hessian_pattern)
        return jacobian_coloring, hessian_coloring

    def _trace_outputs(self, x: Array) -> Array:
        """Return all outputs at the flat point `x`, as a function that JAX can trace."""
        return self.signature.call(self.data, x)

    def _detect_hessian_pattern(self, x: np.ndarray, jacobian_pattern: Matrix | None) -> Matrix | None:
        """Return a sparsity pattern that contains the Hessian of every output, or None if the detection fails."""
        # For the Jacobian's pattern J, JᵀJ is such a pattern. It is used unless long rows of J make it too large.
        if jacobian_pattern is not None:
            row_lengths = np.diff(jacobian_pattern.indptr)
            if np.sum(row_lengths**2.0) <= 50 * (jacobian_pattern.nnz + self.n):
                return jacobian_pattern.T @ jacobian_pattern

        def gradient_of_sum(point: Array) -> Array:
            _, pull_back = jax.vjp(self._trace_outputs, point)
            (gradient,) = pull_back(jnp.ones(self.padded_size, point.dtype))
            return gradient

        return detected(gradient_of_sum, x)

    def _has_sparse_columns(self, x: np.ndarray) -> bool:
        """Guess from a few columns whether the Hessian at `x` is sparse. Detecting a dense pattern would be slow.

        The Hessian is that of a random linear combination of the outputs.
        """
        random = np.random.default_rng(0)
        weights = random.standard_normal(self.num_outputs)

        # One product with a random vector shows which columns are not 0.
        products = self._curvature_products(x, weights, random.standard_normal((1, self.n)))
        if products is None:  # JAX has no second derivatives.
            return False
        nonzero_columns = np.flatnonzero(products[0])
        if not nonzero_columns.size:
            return True

        # Compute a few of these columns, as products with unit vectors, and count their entries.
        unit_vectors = [np.eye(1, self.n, i) for i in random.choice(nonzero_columns, _NUM_PROBED_COLUMNS)]
        columns = [self._curvature_products(x, weights, unit_vector) for unit_vector in unit_vectors]
        typical_count = np.median([np.count_nonzero(column) for column in columns if column is not None])

        is_sparse = typical_count <= MAX_SPARSE_DENSITY * self.n
        pattern_fits_in_memory = typical_count * len(nonzero_columns) <= _MAX_PATTERN_ENTRIES
        return bool(is_sparse and pattern_fits_in_memory)

    def _changes_few_outputs(self, x: np.ndarray) -> bool:
        """Whether a typical variable changes few of the outputs."""
        values = self.values_without_derivatives(x)
        counts = []
        for i in np.random.default_rng(1).integers(self.n, size=_NUM_PROBED_COLUMNS):
            point = np.clip(x + np.eye(1, self.n, i)[0] * 1e-3 * max(abs(x[i]), 1), *self._bounds)
            counts.append(np.count_nonzero(self.values_without_derivatives(point) != values))
        return bool(np.median(counts) <= MAX_SPARSE_DENSITY * self.num_outputs)


def _move_to_device(data: list[Array]) -> list[Array]:
    return [jax.device_put(a) if np.size(a) > _MAX_QUICK_WORK and not is_multiprocess_array(a) else a for a in data]


def _keep_if_sparse(pattern: Matrix | None) -> Matrix | None:
    """Return the sparsity pattern, or None if it has too many entries for sparse linear algebra to pay."""
    if pattern is not None and pattern.nnz <= MAX_SPARSE_DENSITY * np.prod(pattern.shape):
        return pattern
    return None


def _has_spurious_nan(derivatives: Matrix, values: np.ndarray) -> bool:
    """Whether derivatives are NaN although the function is finite."""
    numbers = entries(derivatives)
    return bool(np.isnan(np.sum(numbers)) and np.isfinite(values).all() and np.isnan(numbers).any())


@functools.lru_cache(maxsize=4)
def _identity(n: int) -> np.ndarray:
    return np.eye(n)
