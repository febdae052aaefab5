"""A numerical error at a trial point shortens the step, and any other error ends the run."""

import diffrax
import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

pytestmark = pytest.mark.slow


class NotPositiveDefinite(RuntimeError):
    """An error of another library's own class."""


class EndOfRun(Exception):
    """An error by which a user ends the run."""


def torch_problem(error, is_defined=lambda x: x.min() > 0):
    """Return Σ (100 x − log x), whose minimum is at 0.01, and a start whose first steps leave the domain."""
    torch = pytest.importorskip("torch")

    def loss(x):
        if not is_defined(x):
            raise error
        return torch.sum(100 * x - x.log())

    return loss, torch.tensor([1.0, 2.0], dtype=torch.float64)


def jax_problem(error, is_defined=lambda x: x.min() > 0):
    def check(x):
        if not is_defined(np.asarray(x)):
            raise error
        return np.float32(0)

    def loss(x):
        zero = jax.pure_callback(
            check, jax.ShapeDtypeStruct((), np.float32), jax.lax.stop_gradient(x), vmap_method="sequential"
        )
        return jnp.sum(100 * x - jnp.log(x)) + zero

    return loss, jnp.array([1.0, 2.0], jnp.float32)


PROBLEMS = pytest.mark.parametrize("make_problem", [torch_problem, jax_problem])


@PROBLEMS
@pytest.mark.parametrize("kind", [NotPositiveDefinite, FloatingPointError, ValueError, AssertionError])
def test_a_numerical_error_shortens_the_step_and_is_reported(make_problem, kind, caplog):
    solution = fl.minimize(*make_problem(kind("no solution")))
    assert solution.success
    np.testing.assert_allclose(solution.x, 0.01, rtol=1e-3)
    assert f"{kind.__name__}: no solution" in solution.warnings[0]
    assert not caplog.records


@PROBLEMS
@pytest.mark.parametrize(
    "error",
    [
        EndOfRun(),
        NotImplementedError(),
        fl.RunError("an inner run"),
        RuntimeError("DefaultCPUAllocator: can't allocate memory"),
        RuntimeError("Connection closed by peer"),
    ],
)
def test_other_errors_pass_through(make_problem, error):
    with pytest.raises(type(error)) as caught:
        fl.minimize(*make_problem(error))
    assert caught.value is error


@PROBLEMS
def test_an_error_of_the_callback_passes_through(make_problem):
    with pytest.raises(ZeroDivisionError):
        fl.minimize(*make_problem(ValueError()), callback=lambda _: 1 / 0)


@PROBLEMS
def test_an_error_at_the_start_is_raised(make_problem):
    with pytest.raises(Exception, match="nowhere"):
        fl.minimize(*make_problem(ValueError("nowhere"), is_defined=lambda x: False))


@PROBLEMS
def test_the_error_is_raised_with_the_best_point_if_every_step_fails(make_problem):
    loss, start = make_problem(NotPositiveDefinite(), is_defined=lambda x: x.min() >= 1)
    with pytest.raises(NotPositiveDefinite, match="every shorter step") as caught:
        fl.minimize(loss, start)
    assert loss(caught.value.x) <= loss(start)


def test_a_loss_that_breaks_for_good_keeps_its_progress():
    points = []
    loss, start = torch_problem(RuntimeError(), is_defined=lambda x: points.append(x) or len(points) < 20)
    with pytest.raises(RuntimeError, match="every shorter step") as caught:
        fl.minimize(loss, start)
    assert caught.value.x.sum() < start.sum()


def test_a_finite_sum_steps_back_from_a_negative_scale():
    torch = pytest.importorskip("torch")
    data = 0.05 * torch.randn(50, generator=torch.Generator().manual_seed(0)).double()
    problem = fl.FiniteSum(lambda x, batch: -torch.distributions.Normal(x[0], x[1]).log_prob(batch), data)
    solution = fl.minimize(problem, torch.tensor([0.0, 1.0]).double())
    torch.testing.assert_close(solution.x, torch.stack([data.mean(), data.std(correction=0)]))


def test_a_constraint_may_fail_too():
    def log_of_product(x):
        return jnp.log(eqx.error_if(x, x.min() <= 0, "not positive")).sum()

    solution = fl.minimize(lambda x: x @ jnp.array([100.0, 1.0]), np.array([5.0, 5.0]), constraints=log_of_product)
    np.testing.assert_allclose(solution.x, [0.1, 10], rtol=1e-4)


@pytest.mark.extended
def test_a_neural_ode_in_float32_returns_its_fit():
    """Diffrax has reverse mode only, which the manual supports, so the check of the point raises no TypeError."""
    times = jnp.linspace(0, 3, 15)
    observed = (2 / (1 + 3 * jnp.exp(-1.5 * times)))[:, None]
    options = {"saveat": diffrax.SaveAt(ts=times), "stepsize_controller": diffrax.PIDController(1e-3, 1e-6)}

    def loss(field):
        term = diffrax.ODETerm(lambda t, u, _: field(u) - 0.05 * u)
        path = diffrax.diffeqsolve(term, diffrax.Tsit5(), 0.0, 3.0, 0.1, observed[0], **options).ys
        return jnp.mean((path - observed) ** 2)

    assert float(fl.minimize(loss, eqx.nn.MLP(1, 1, 5, 2, jax.nn.tanh, key=jax.random.key(0))).value) < 1e-4


@pytest.mark.extended
def test_a_trial_point_at_which_diffrax_gives_up_shortens_the_step():
    times = np.linspace(0, 10, 12)
    observed = 10 / (1 + 19 * np.exp(-0.8 * times))
    term = diffrax.ODETerm(lambda t, u, p: p[0] * u - p[1] * u**2)
    options = {"saveat": diffrax.SaveAt(ts=times), "stepsize_controller": diffrax.PIDController(1e-6, 1e-8)}

    def loss(p):
        path = diffrax.diffeqsolve(term, diffrax.Tsit5(), 0.0, 10.0, 0.1, 0.5, p, max_steps=256, **options).ys
        return jnp.mean((path - observed) ** 2)

    np.testing.assert_allclose(fl.minimize(loss, np.array([0.5, 0.2])).x, [0.8, 0.08], rtol=0.01)


@pytest.mark.parametrize("is_batched", [False, True])
def test_each_of_several_fits_steps_back(is_batched):
    def decay(t, size, squared_rate):
        return size * jnp.exp(-jnp.sqrt(eqx.error_if(squared_rate, squared_rate <= 0, "a negative rate")) * t)

    t = np.linspace(0, 2, 12)
    y = np.array([2 * np.exp(-0.1 * t), 3 * np.exp(-0.2 * t)]) + 1e-4 * np.sin(40 * t)
    mesh = jax.sharding.Mesh(jax.devices()[:1], "sets") if is_batched else None
    fits = fl.fit(decay, t, y, p0=[1.0, 4.0], local=True, mesh=mesh)
    np.testing.assert_allclose(fits.values, [[2, 0.01], [3, 0.04]], rtol=1e-2)
    assert "a negative rate" in fits.reasons[0]
