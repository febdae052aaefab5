"""Our transformations as `torch.optim.Optimizer`s, against PyTorch's own and against plain Optax loops."""

import copy
import io
from pydoc_data.topics import topics

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
import fallline.compat.torch as ft
from fallline.descent.lie_groups import Kronecker

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow
nn = torch.nn

X = torch.tensor(np.random.default_rng(0).normal(size=(32, 1, 3, 3)), dtype=torch.float32)


def network(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 2, 2), nn.Tanh(), nn.Flatten(), nn.Linear(8, 1)).to(dtype)


def error(model, x=X):
    x = x.to(model[0].weight)
    return ((model(x)[:, 0] - x[:, 0, 0].sum(1)) ** 2).mean()


def train(model, optimizer, steps, scheduler=None, **backward):
    for _ in range(steps):
        optimizer.zero_grad()
        for p, slope in zip(
            model.parameters(), torch.autograd.grad(error(model), model.parameters(), **backward), strict=True
        ):
            p.grad = slope
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 2e-6), (torch.float64, 1e-13)])
def test_adamw_of_optax_is_that_of_pytorch_with_groups_and_a_scheduler(dtype, tolerance):
    ends = []
    for make in (torch.optim.AdamW, lambda groups, lr: ft.OptaxOptimizer(groups, optax.adamw, lr, weight_decay=0.01)):
        model = network(dtype)
        optimizer = make([{"params": model[0].parameters(), "weight_decay": 0.5, "lr": 0.03}], 0.01)
        optimizer.add_param_group({"params": model[3].parameters()})
        ends.append(train(model, optimizer, 10, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)))
    torch.testing.assert_close(*ends, atol=tolerance, rtol=0)


def test_diffgrad_is_the_papers_while_a_scheduler_changes_rate_and_betas():
    x = nn.Parameter(torch.tensor([1.0, -2.0]))
    optimizer = ft.DiffGrad([x], 0.1)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=8)
    expected = np.array([1.0, -2.0])
    m = 0
    v = 0
    before = 0
    for t in range(1, 8):
        rate = optimizer.param_groups[0]["lr"]
        (b1, b2) = optimizer.param_groups[0]["betas"]
        g = expected**3
        m = b1 * m + (1 - b1) * g
        v = b2 * v + (1 - b2) * g**2
        expected = expected - rate / (1 + np.exp(-abs(g - before))) * m / (1 - b1**t) / np.sqrt(v / (1 - b2**t))
        before = g
        x.grad = x.detach() ** 3
        optimizer.step()
        scheduler.step()
    np.testing.assert_allclose(x.detach(), expected, rtol=1e-5)


NATIVE = {
    "DiffGrad": lambda params, lr=0.05: ft.DiffGrad(params, lr, weight_decay=1e-3),
    "PSGD": lambda params, lr=0.03: ft.PSGD(params, lr, weight_decay=1e-3),
    "PSGD of 2019": lambda params, lr=0.03: ft.PSGD(params, lr, "fisher", clip=9.0),
    "MFAC": lambda params, lr=0.1: ft.MFAC(params, lr),
    "AdaGradNorm": lambda params, lr=1.0: ft.AdaGradNorm(params, lr),
}
EACH_NATIVE = pytest.mark.parametrize("make", NATIVE.values(), ids=NATIVE)
SHAPES = [(3, 5), (3, 5), (4, 4), (6, 2), (2, 3, 2), (5,), ()]


def matrix(a):
    return a.reshape(len(a), -1) if a.ndim > 2 else a


@pytest.mark.parametrize(
    ("name", "factory", "options"),
    [
        ("DiffGrad", fl.descent.diffgrad, {"weight_decay": 0.1}),
        ("AdaGradNorm", fl.descent.adagrad_norm, {"initial_accumulator": 3.0}),
        ("MFAC", fl.descent.m_fac, {"m": 6, "momentum": 0.5, "weight_decay": 0.1, "sparse": True}),
        ("PSGD", fl.descent.psgd_kron, {"fit_interval": 2}),
        ("PSGD", fl.descent.psgd_kron, {"whiten": "gradient", "nesterov": False, "max_rms": 1.0, "max_dense": 3}),
    ],
)
def test_the_steps_are_those_of_the_jax_form(name, factory, options, x64):
    draw = np.random.default_rng(0)
    update = factory(0.01, **options)
    start = [draw.normal(size=shape) * (draw.random(shape) > 0.2) for shape in SHAPES]
    parameters = [nn.Parameter(torch.tensor(a)) for a in start]
    x = [matrix(a) for a in start]
    optimizer = getattr(ft, name)(parameters, 0.01, **options)
    state = update.init(x)
    step = jax.jit(update.update)
    for _ in range(25):
        gradients = [draw.normal(size=shape) + 1 for shape in SHAPES]
        for p, gradient in zip(parameters, gradients, strict=True):
            p.grad = torch.tensor(gradient)
        optimizer.step()
        updates, state = step([matrix(np.asarray(a)) for a in gradients], state, x)
        x = [np.asarray(a) + np.asarray(u) for a, u in zip(x, updates, strict=True)]
    for p, expected in zip(parameters, x, strict=True):
        np.testing.assert_allclose(matrix(p.detach().numpy()), expected, atol=1e-12, rtol=0)


@pytest.mark.parametrize("normalizer", ["max", "first"])  # the stored runs of the release have "second"
def test_the_2019_form_of_psgd_takes_the_steps_that_it_takes_in_jax(normalizer):
    ends = []
    for through_jax in ({}, {"group": Kronecker()}):
        model = network(torch.float64)
        optimizer = ft.PSGD(model.parameters(), 0.05, "newton", normalizer=normalizer, scale=0.5, **through_jax)
        ends.append(train(model, optimizer, 5, create_graph=True))
        optimizer.load_state_dict(optimizer.state_dict())
    torch.testing.assert_close(*ends, atol=1e-12, rtol=0)


@EACH_NATIVE
def test_a_step_reads_no_value_and_leaves_everything_on_the_device(make):
    """Tensors on the meta device have no values, so a copy to the host or a branch on a value would raise an error."""
    parameters = [nn.Parameter(torch.empty(shape, device="meta", dtype=torch.bfloat16)) for shape in SHAPES]
    optimizer = make([nn.Parameter(torch.empty(2, device="meta")), *parameters])  # the first has no gradient
    for p in parameters:
        p.grad = torch.empty_like(p)
    optimizer.step()
    optimizer.step()
    tensors = [a for state in optimizer.state.values() for a in state.values() if torch.is_tensor(a)]
    assert {(a.device.type, a.dtype) for a in tensors} == {("meta", torch.float32)}


@EACH_NATIVE
def test_a_scaler_channels_last_and_compiling_change_nothing(make):
    def wide():
        torch.manual_seed(0)
        return nn.Sequential(nn.Conv2d(1, 3, 1), nn.Conv2d(3, 2, 2), nn.Tanh(), nn.Flatten(), nn.Linear(8, 1))

    expected = train(plain := wide(), make(plain.parameters(), 0.01), 4)
    model = wide().to(memory_format=torch.channels_last)
    optimizer = make(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu")
    optimizer.step = torch.compile(optimizer.step, backend="eager")
    for overflow in (1, 1, np.inf, 1, 1):
        optimizer.zero_grad()
        scaler.scale(overflow * error(model)).backward()
        with torch.autocast("cpu"):
            scaler.step(optimizer)
        scaler.update()
    torch.testing.assert_close(torch.cat([p.detach().ravel() for p in model.parameters()]), expected)


def test_psgd_beats_the_best_of_three_rates_of_adamw_on_a_character_transformer():
    text = np.frombuffer("".join(dict.fromkeys(topics.values())).encode("ascii", "ignore"), np.uint8)[: 17 * 9000]
    pieces = torch.tensor(np.random.default_rng(0).permutation(text.reshape(-1, 17)).astype(np.int64))
    mask = nn.Transformer.generate_square_subsequent_mask(16)

    def held_out_loss(kind, lr):
        torch.manual_seed(0)
        layer = nn.TransformerEncoderLayer(32, 2, 64, 0.0, batch_first=True, norm_first=True)
        characters = nn.Embedding(128, 32)
        positions = nn.Embedding(16, 32)
        head = nn.Linear(32, 128)

        def loss(batch):
            scores = head(layer(characters(batch[:, :-1]) + positions.weight, mask, is_causal=True))
            return nn.functional.cross_entropy(scores.flatten(0, 1), batch[:, 1:].flatten())

        optimizer = kind(nn.ModuleList([layer, characters, positions, head]).parameters(), lr)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, 120)
        for batch in pieces[: 120 * 16].split(16):
            optimizer.zero_grad()
            loss(batch).backward()
            optimizer.step()
            scheduler.step()
        return loss(pieces[-300:]).item()

    assert held_out_loss(ft.PSGD, 3e-2) < min(held_out_loss(torch.optim.AdamW, lr) for lr in (3e-3, 1e-2, 3e-2))


@pytest.mark.parametrize(("rate", "fraction"), [(1e-3, 1e-4), (0.1, 0.1)])
def test_the_damping_of_m_fac_follows_the_rate_after_the_warm_up(rate, fraction):
    """The first step is η m g / (m λ + |g|²), here with |g|² = 10,000 and a hundredth of the rate."""
    weight = nn.Parameter(torch.ones(10_000, dtype=torch.float64))
    optimizer = ft.MFAC([weight], rate, m=4)
    torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.01)
    weight.grad = torch.ones_like(weight)
    optimizer.step()
    np.testing.assert_allclose(weight.detach(), 1 - 0.01 * rate * 4 / (4 * fraction * 10_000 + 10_000), rtol=1e-15)


def test_the_first_step_of_m_fac_on_a_small_loss_is_short():
    """With |g| = 0.1 and |x| = 10, λ = η |g| / (0.03 |x|) lies between 1e-4 |g|² and 0.1 |g|²."""
    weight = nn.Parameter(torch.full((10_000,), 0.1, dtype=torch.float64))
    weight.grad = torch.full_like(weight, 0.001)
    ft.MFAC([weight], m=4).step()
    damping = 1e-3 * 0.1 / 0.3
    np.testing.assert_allclose(0.1 - weight.detach(), 1e-3 * 4 * 0.001 / (4 * damping + 0.01), rtol=1e-10)


def test_m_fac_survives_a_gram_matrix_that_rounding_makes_indefinite():
    weight = nn.Parameter(torch.zeros(50))
    draw = torch.Generator().manual_seed(0)
    optimizer = ft.MFAC([weight], m=20, lam=1e-12)
    for _ in range(30):
        weight.grad = 1 + 1e-5 * torch.randn(50, generator=draw)
        optimizer.step()
    assert weight.isfinite().all() and weight.sum() < 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@EACH_NATIVE
def test_each_learns_and_resumes_exactly_from_a_file_or_a_copy(make, dtype):
    model = network(dtype)
    file = io.BytesIO()
    optimizer = make(model.parameters())
    first = error(model).item()
    train(model, optimizer, 5)
    torch.save(optimizer.state_dict(), file)
    loaded = copy.deepcopy(model)
    copied = copy.deepcopy((model, optimizer))
    end = train(model, optimizer, 40)
    assert error(model).item() < first / 2
    resumed = make(loaded.parameters(), 123.0)
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert torch.equal(train(loaded, resumed, 40), end) and torch.equal(train(*copied, 40), end)


def test_newton_type_psgd_takes_its_products_from_the_gradients_graph():
    model = network()[3]
    optimizer = ft.PSGD(model.parameters(), 0.2, "newton")
    x = torch.randn(64, 8) * torch.logspace(-1, 0, 8)
    for _ in range(400):
        value = ((model(x)[:, 0] - x.sum(1)) ** 2).mean()
        model.weight.grad, model.bias.grad = torch.autograd.grad(value, model.parameters(), create_graph=True)
        optimizer.step()
    np.testing.assert_allclose(model.weight.detach(), 1, atol=1e-2)
    model.weight.grad, model.bias.grad = torch.ones(1, 8), torch.ones(1)
    with pytest.raises(fl.InputError, match="create_graph=True"):
        optimizer.step()


def test_decay_is_decoupled_where_the_transformation_has_none_and_no_gradient_is_no_step():
    used = nn.Parameter(torch.ones(2))
    unused = nn.Parameter(torch.ones(2))
    used.grad = torch.ones(2)
    ft.OptaxOptimizer([used, unused], optax.sgd, 0.1, weight_decay=0.5).step()
    assert used.tolist() == pytest.approx([0.85, 0.85]) and unused.tolist() == [1, 1]


def test_diagnose_follows_them_and_leaves_their_state():
    model = network()
    optimizer = ft.DiffGrad(model.parameters(), 0.05)
    batches = X.split(8)
    train(model, optimizer, 3)
    found = fl.diagnose(error, model, batches, optimizer, steps=2)
    for x in batches[:2]:
        optimizer.zero_grad()
        error(model, x).backward()
        optimizer.step()
    assert found.trials["as it is"].loss.value == pytest.approx(error(model, X[16:]).item(), rel=1e-5)


def test_what_cannot_be_used_is_refused():
    parameters = list(network().parameters())
    with pytest.raises(fl.InputError, match="b1: got 1.5"):
        ft.DiffGrad([{"params": parameters, "betas": (1.5, 0.9)}])
    with pytest.raises(fl.InputError, match="options: got TypeError.*window"):
        ft.MFAC(parameters, window=3)
    with pytest.raises(fl.InputError, match="factory: got"):
        ft.OptaxOptimizer(parameters, optax.adam(1e-3))
    model = network()
    train(model, adam := torch.optim.Adam(model.parameters()), 1)
    with pytest.raises(fl.InputError, match="state_dict: got the state of another optimizer"):
        (optimizer := ft.DiffGrad(parameters, 0.5)).load_state_dict(adam.state_dict())
    assert optimizer.param_groups[0]["lr"] == 0.5
    with pytest.raises(fl.InputError, match="options: got momentum.*2019 form"):
        ft.PSGD(parameters, clip=1.0, momentum=0.9)
    with pytest.raises(fl.InputError, match="fit_step: got 2"):
        ft.PSGD([{"params": parameters, "fit_step": 2}])


def test_a_state_that_keeps_the_gradient_does_not_share_its_memory():
    def delayed(lr):
        return optax.GradientTransformation(
            lambda x: jax.tree.map(jnp.zeros_like, x), lambda g, last, x: (jax.tree.map(lambda a: -lr * a, last), g)
        )

    weight = torch.nn.Parameter(torch.zeros(64))
    optimizer = ft.OptaxOptimizer([weight], delayed, 1.0)
    weight.grad = torch.zeros(64)
    for value in (1, 10, 100):
        weight.grad.fill_(value)
        optimizer.step()
    assert weight.tolist() == [-11] * 64


@EACH_NATIVE
def test_a_distributed_checkpoint_resumes_a_model_whose_first_layer_is_frozen(make):
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict

    ends = []
    for is_resumed in (False, True):
        (model := network())[0].requires_grad_(False)
        optimizer = make(model.parameters())
        for step in range(4):
            if is_resumed and step == 2:
                saved = get_optimizer_state_dict(model, optimizer)
                optimizer = make(model.parameters())
                set_optimizer_state_dict(model, optimizer, saved)
            error(model).backward()
            optimizer.step()
            optimizer.zero_grad()
        ends.append(list(model.parameters()))
    torch.testing.assert_close(*ends, atol=0, rtol=0)


@pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate")
@EACH_NATIVE
def test_a_parameter_that_is_listed_twice_steps_once(make):
    once = network()
    twice = network()
    expected = train(once, make(once.parameters()), 3)
    torch.testing.assert_close(train(twice, make([*twice.parameters(), twice[3].bias]), 3), expected)


def test_a_rejected_group_is_not_added():
    optimizer = ft.DiffGrad((model := network())[0].parameters())
    with pytest.raises(fl.InputError, match="lr: got -1"):
        optimizer.add_param_group({"params": model[3].parameters(), "lr": -1.0})
    assert len(optimizer.param_groups) == 1


def test_the_hooks_of_loading_change_and_see_the_state():
    train(model := network(), optimizer := ft.DiffGrad(model.parameters()), 1)
    seen = []
    optimizer.register_load_state_dict_pre_hook(lambda _, saved: {**saved, "state": {3: saved["state"][3]}})
    optimizer.register_load_state_dict_post_hook(lambda loaded: seen.extend(loaded.state))
    optimizer.load_state_dict(optimizer.state_dict())
    assert len(seen) == 1 and seen[0] is model[3].bias


def test_an_optimizer_names_its_algorithm_and_paper_selects_the_form_of_2019():
    parameters = list(network().parameters())
    assert "2025" in ft.PSGD(parameters).algorithm
    assert ft.DiffGrad(parameters).algorithm == "diffGrad"
    assert "Kingma" in ft.OptaxOptimizer(parameters, optax.adam).bibtex()

    published = ft.PSGD(parameters, paper=True)
    assert published.algorithm == "PSGD on matrix Lie groups"
    assert published.state_dict() == ft.PSGD(parameters, curvature="fisher").state_dict()
    with pytest.raises(fl.InputError, match="2019"):
        ft.PSGD(parameters, paper=True, momentum=0.9)


def test_co2_in_the_papers_form_refuses_the_state_of_another_form():
    def make_co2(**options):
        return fl.compat.ddp.CO2(torch.optim.SGD(network().parameters(), 0.1), **options)

    torch.distributed.init_process_group("gloo", rank=0, world_size=1, store=torch.distributed.HashStore())
    try:
        default, with_momentum, published = make_co2(), make_co2(momentum=0.5), make_co2(paper=True)
        assert "delayed averaging" in default.algorithm and "DiLoCo" in default.bibtex()
        assert (with_momentum.algorithm, published.algorithm) == ("CO2 with a lookahead", "CO2")

        published.load_state_dict(make_co2(lookahead=False).state_dict())
        for other in (default, with_momentum):
            with pytest.raises(fl.InputError, match="another form"):
                published.load_state_dict(other.state_dict())
    finally:
        torch.distributed.destroy_process_group()


def test_parameters_with_equal_names_get_their_own_updates():
    first, second = torch.nn.Linear(1, 1), torch.nn.Linear(1, 2)
    before = [layer.weight.detach().clone() for layer in (first, second)]
    optimizer = ft.OptaxOptimizer([*first.named_parameters(), *second.named_parameters()], optax.sgd, lr=0.1)
    (first(torch.ones(1)) - second(torch.ones(1)).sum()).backward()
    optimizer.step()
    torch.testing.assert_close([first.weight, second.weight], [before[0] - 0.1, before[1] + 0.1])


@pytest.mark.parametrize("options", [{"momentum": 0.9}, {"momentum": 0.5, "nesterov": True}])
def test_an_option_of_one_group_is_used(options):
    def descend(make_optimizer):
        weights = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
        optimizer = make_optimizer([{"params": weights[:1], "label": "head", **options}, {"params": weights[1:]}])
        for _ in range(3):
            for weight in weights:
                weight.grad = torch.ones(1)
            optimizer.step()
        return weights

    expected = descend(lambda groups: torch.optim.SGD(groups, lr=0.1))
    torch.testing.assert_close(descend(lambda groups: ft.OptaxOptimizer(groups, optax.sgd, lr=0.1)), expected)


@pytest.mark.parametrize("options", [{"betas": (0.5, 0.9)}, {"maximize": True}])
def test_an_option_of_pytorch_that_a_group_cannot_use_is_refused(options):
    with pytest.raises(fl.InputError, match=next(iter(options))):
        ft.OptaxOptimizer([{"params": torch.nn.Linear(1, 1).parameters(), **options}], optax.adam)
