"""`spectrum` and `loss_surface` in JAX, against dense Hessians in float64 and against closed forms."""

import functools
import io
import itertools
import pickle

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.flatten_util import ravel_pytree
from matplotlib.figure import Figure

import fallline as fl
from fallline.diagnosis import loss_surface, spectrum, top_eigenvalues

X = np.random.default_rng(0).normal(size=(70, 6)).astype(np.float32)
Y = X[:, :3].argmax(1).astype(np.int32)
BATCHES = [(X[i : i + 20], Y[i : i + 20]) for i in range(0, 70, 20)]  # the last has 10 rows


class Network(nnx.Module):
    def __init__(self, seed):
        rngs = nnx.Rngs(seed)
        self.first = nnx.Linear(6, 12, rngs=rngs)
        self.norm = nnx.BatchNorm(12, use_running_average=True, rngs=rngs)
        self.norm.mean[...] += seed
        self.last = nnx.Linear(12, 3, rngs=rngs)

    def __call__(self, x):
        return self.last(jnp.tanh(self.norm(self.first(x))))


def network(library, seed=0):
    return Network(seed) if library == "flax" else eqx.nn.MLP(6, 3, 14, 1, jnp.tanh, key=jax.random.key(seed))


def losses(model, batch):
    logits = jax.vmap(model)(batch[0]) if isinstance(model, eqx.Module) else model(batch[0])
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])


def as_function_of_vector(model):
    """Return the mean loss of all rows as a function of a flat vector, and the model's own vector."""
    if isinstance(model, eqx.Module):
        weights, rest = eqx.partition(model, eqx.is_inexact_array)
        rebuild = functools.partial(eqx.combine, rest)
    else:
        graph, weights, rest = nnx.split(model, nnx.Param, ...)
        rebuild = functools.partial(nnx.merge, graph, rest)
    flat, unravel = ravel_pytree(jax.tree.map(lambda a: jnp.asarray(a, float), weights))
    return lambda w: losses(rebuild(unravel(w)), (X, Y)).mean(), flat


def quadratic(w, curvatures):
    return curvatures @ w**2 / 2


def spectrum_of(curvatures, **options):
    return spectrum(quadratic, np.zeros(len(curvatures), np.float32), [np.float32(curvatures)], **options)


@pytest.mark.slow
@pytest.mark.parametrize("library", ["equinox", "flax"])
def test_the_errors_cover_the_dense_hessian_of_all_rows(library):
    model = network(library)
    function, flat = as_function_of_vector(model)
    with jax.enable_x64(True):
        wide_function, wide_flat = as_function_of_vector(model)
        hessian = np.asarray(jax.jit(jax.hessian(wide_function))(wide_flat))
    true = np.linalg.eigvalsh(hessian)

    for key, max_bytes in itertools.product(range(3), (2**31, 1)):
        found = spectrum(losses, model, BATCHES, count=2, key=key, max_bytes=max_bytes)
        assert found.converged
        assert all(abs(found.largest - true[:-3:-1]) <= found.largest_errors)
        assert all(abs(found.smallest - true[:2]) <= found.smallest_errors)
        assert all(found.largest_errors < 0.021 * found.largest)
        assert abs(found.trace.value - true.sum()) < 3 * found.trace.error
        top, lowest = (np.asarray(ravel_pytree(v[0])[0]) for v in (found.largest_vectors, found.smallest_vectors))
        assert np.linalg.norm(hessian @ top - found.largest[0] * top) <= found.largest_errors[0]
        assert np.linalg.norm(lowest) == pytest.approx(1, abs=1e-5)
    assert 0 < found.decrease == pytest.approx(float(function(flat) - function(flat + found.step * lowest)), abs=1e-5)
    assert top_eigenvalues(losses, model, BATCHES, tolerance=1e-3).largest == pytest.approx(true[-1:], rel=1e-4)


@pytest.mark.known_answer
@pytest.mark.parametrize("curvatures", [[3.0], [-1, 0, 0, 0, 2, 5, 5], [0, 0, 0]])
def test_fewer_weights_than_steps_give_all_eigenvalues(curvatures):
    found = spectrum_of(curvatures, count=10)
    assert found.smallest == pytest.approx(curvatures, abs=1e-5) and found.largest[::-1] == pytest.approx(
        found.smallest
    )
    assert found.trace.value == pytest.approx(sum(curvatures), abs=1e-5)
    assert found.density @ np.diff(found.bin_edges) == pytest.approx(1)
    assert (found.decrease is None) == (min(curvatures) >= 0)
    found.plot(Figure().subplots()).savefig(io.BytesIO())


@pytest.mark.parametrize("max_bytes", [2**31, 1])
def test_a_hessian_of_low_rank_has_its_zeros_in_the_density(max_bytes):
    found = spectrum_of([*np.zeros(1997), 1, 2, 9], count=(3, 1), max_bytes=max_bytes)
    assert found.largest == pytest.approx([9, 2, 1]) and abs(found.smallest[0]) <= found.smallest_errors[0] < 1e-3
    assert abs(found.trace.value - 12) <= found.trace.error < 1e-3 and found.decrease is None
    counts = 2000 * found.density * np.diff(found.bin_edges)
    assert counts[counts > 0.01] == pytest.approx([1997, 1, 1, 1], rel=0.01)


def test_the_density_follows_a_known_distribution():
    curvatures = np.random.default_rng(0).exponential(size=2000) - 0.5
    found = spectrum_of(curvatures)
    fractions = np.cumsum(found.density * np.diff(found.bin_edges))
    assert fractions == pytest.approx([np.mean(curvatures <= edge) for edge in found.bin_edges[1:]], abs=0.05)


def test_too_few_steps_are_reported():
    found = spectrum_of(np.linspace(1, 2, 2000), max_steps=3, probes=2)
    assert not found.converged and "raise `max_steps`" in str(found) and found.products == 3 + 2 + 2


def test_an_optimizer_preconditions_the_matrix_and_its_vectors_are_directions_of_the_weights():
    hessian = np.float32([[2, 1], [1, -3]])
    rates = np.float32([1, 0.1])
    optimizer = optax.stateless(lambda gradient, _: -rates * gradient)
    found = spectrum(lambda w, h: w @ h @ w / 2 + jnp.sum(w**4), jnp.zeros(2), [hessian], optimizer)
    matrix = rates[:, None] * hessian
    assert [*found.smallest, *found.largest] == pytest.approx(np.sort(np.linalg.eigvals(matrix)), rel=1e-5)
    (v,) = np.array(found.smallest_vectors)
    assert matrix @ v == pytest.approx(found.smallest[0] * v, abs=1e-5) and found.is_preconditioned


def test_a_loss_with_a_key_keeps_its_dropout_masks():
    def dropped(w, curvatures, key):
        return curvatures * w**2 * jax.random.bernoulli(key, shape=w.shape)

    found = spectrum(dropped, jnp.ones(8), [jnp.full(8, 4.0)], count=8, key=jax.random.key(1))
    assert set(found.largest.round(4)) == {0, 1} and found.loss == pytest.approx(found.trace.value / 2)


def test_all_batches_count_and_an_endless_loader_is_cut_with_a_warning():
    batches = [np.full(40, i, np.float32) for i in range(600)]
    assert top_eigenvalues(quadratic, jnp.zeros(40), batches).largest == pytest.approx([299.5])
    with pytest.warns(UserWarning, match="first 512 batches"):
        assert loss_surface(quadratic, jnp.ones(40), itertools.cycle(batches), 1, grid=[0, 1]).loss == 20 * 255.5


@pytest.mark.slow
def test_diagnose_and_the_monitor_take_one_loss_for_each_row():
    def rows(w, batch):
        return (batch[0] @ w - batch[1]) ** 2

    results = []
    for loss in (rows, lambda w, batch: rows(w, batch).mean()):
        monitor = fl.Monitor(loss)
        for batch in BATCHES[:2]:
            monitor(jnp.ones(6), None, batch)
        results.append((fl.diagnose(loss, jnp.ones(6), BATCHES, steps=0).loss, monitor.rows[0]["curvature"]))
    assert results[0] == results[1]


# ---- the surface ---------------------------------------------------------------------------------


@pytest.mark.known_answer
def test_the_surface_of_a_quadratic_is_its_closed_form():
    directions = [np.array([1, 0]), np.array([0, 1])]
    found = loss_surface(quadratic, jnp.zeros(2), [np.float32([2, -4])], directions, grid=([-1, 0, 2], [0, 1]))
    assert found.losses.tolist() == [[1, -1], [0, -2], [4, 2]] and found.barrier is None
    assert found.plot(Figure().subplots()).axes[0].get_ylim() == (0, 1)


@pytest.mark.parametrize(("library", "other_axis"), [("equinox", 1), ("flax", 0)])
def test_random_directions_have_the_norm_of_each_unit_and_spare_the_biases(library, other_axis):
    def distance(model, start):
        """Zero if each unit has moved by its own norm, and no vector has moved."""
        leaves = [a for a in jax.tree.leaves(nnx.state(model) if library == "flax" else model) if eqx.is_array(a)]
        pairs = list(zip(leaves, start, strict=True))
        units = [jnp.sum((a - b) ** 2 - b**2, other_axis) if a.ndim == 2 else a - b for a, b in pairs]
        return sum(jnp.abs(unit).sum() for unit in units)

    model = network(library)
    start = [a for a in jax.tree.leaves(nnx.state(model) if library == "flax" else model) if eqx.is_array(a)]
    found = loss_surface(distance, model, [start], 1, grid=[0, 1])
    assert found.losses[0] > 1 and found.losses[1] < 1e-4


@pytest.mark.parametrize("library", ["equinox", "flax"])
def test_the_line_ends_at_the_other_model_with_its_statistics(library):
    models = network(library), network(library, seed=1)
    found = loss_surface(losses, models[0], BATCHES, to=models[1])
    ends = [float(losses(model, (X, Y)).mean()) for model in models]
    assert found.losses[[0, -1]] == pytest.approx(ends, rel=1e-5)
    assert found.barrier == pytest.approx(max(found.losses - np.linspace(*ends, 21)), abs=1e-5)


def test_losses_that_are_not_finite_leave_a_gap_and_an_infinite_barrier():
    found = loss_surface(lambda w, _: jnp.log(w**2 - 0.25), jnp.ones(1), [None], to=-jnp.ones(1), grid=[0, 0.5, 1])
    assert found.barrier == found.losses[1] == np.inf and "barrier inf" in str(found)
    assert found.plot(Figure().subplots()).axes[0].lines[0].get_ydata().mask.tolist() == [False, True, False]


@pytest.mark.slow
@pytest.mark.parametrize("library", ["equinox", "flax"])
def test_results_are_saved_and_loaded_vectors_are_directions(library, tmp_path):
    model = network(library)
    found = spectrum(losses, model, BATCHES[:1])
    surface = loss_surface(losses, model, BATCHES[:1], found.smallest_vectors, grid=[0, found.step])
    assert surface.losses[0] - surface.losses[1] == pytest.approx(found.decrease)

    fl.save(tmp_path / "results", [found, surface])
    for loaded, loaded_surface in (fl.load(tmp_path / "results"), pickle.loads(pickle.dumps([found, surface]))):
        assert (str(loaded), str(loaded_surface)) == (str(found), str(surface))
        again = loss_surface(losses, model, BATCHES[:1], loaded.smallest_vectors, grid=loaded_surface.grid)
        assert again.losses.tolist() == surface.losses.tolist()


ONES = np.ones(2, np.float32)
BAD_CALLS = {
    "loss: got nan for batches.1.": lambda: spectrum(quadratic, ONES, [ONES, np.nan * ONES]),
    "loss: .*second derivatives": lambda: spectrum(lambda w, _: jnp.sqrt(w - 1), ONES, [ONES]),
    "loss: .*a real scalar": lambda: spectrum(lambda w, x: jnp.outer(w, x), ONES, [ONES]),
    "count": lambda: spectrum(quadratic, ONES, [ONES], count=(1, 2, 3)),
    "max_steps: .*at least 200": lambda: spectrum(quadratic, ONES, [ONES], min_steps=200),
    "probes": lambda: spectrum(quadratic, ONES, [ONES], probes=1),
    "key": lambda: spectrum(quadratic, ONES, [ONES], key=None),
    "progress": lambda: spectrum(quadratic, ONES, [ONES], progress="yes"),
    "directions: got 3": lambda: loss_surface(quadratic, ONES, [ONES], 3),
    "directions.0.: got the shape": lambda: loss_surface(quadratic, ONES, [ONES], np.ones(3)),
    "directions: got random": lambda: loss_surface(quadratic, 0 * ONES, [ONES]),
    "directions: .*`to`": lambda: loss_surface(quadratic, ONES, [ONES], 1, to=ONES),
    "grid": lambda: loss_surface(quadratic, ONES, [ONES], grid=21),
    "to: .*other arrays": lambda: loss_surface(quadratic, ONES, [ONES], to=np.ones(3)),
    "to: .*same form": lambda: loss_surface(lambda w, _: w["a"] ** 2, {"a": ONES}, [ONES], to={"b": ONES}),
    "to: .*not finite": lambda: loss_surface(quadratic, ONES, [ONES], to=1e30 * ONES),
}


@pytest.mark.parametrize("message", BAD_CALLS)
def test_bad_input_is_named(message):
    with pytest.raises(fl.InputError, match=f"^{message}"):
        BAD_CALLS[message]()
