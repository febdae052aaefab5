"""What real modules have, on each route to PyTorch: the value and the gradient are those of a plain call.

They are compared at other weights than the initial ones, which a faulty route may go on reading.
"""

import concurrent.futures
import contextlib
import dataclasses
import functools
import pickle
import threading

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import nn, torch
from fallline._engine.problem.specification import ProblemSpec
from fallline.core.models._torch_call import recognize_torch_call
from fallline.core.models._torch_private import list_function_modes
from fallline.core.models.entry import bridge_for, from_jax, takes_modules, to_jax
from fallline.core.models.torch_model import TorchModel
from fallline.core.models.torch_random import read_random_state
from fallline.core.running._job import acting_together
from fallline.core.running._ranks import find_ranks
from fallline.distributed.cluster.sharded import Batch
from fallline.solvers._module_problems import bridge_for_solvers

checkpoint = pytest.importorskip("torch.utils.checkpoint").checkpoint
pytestmark = pytest.mark.slow

X = torch.randn(6, 3, generator=torch.Generator().manual_seed(0))
COUNTS = torch.tensor([1, 2, 3, 2, 0, 0])
SCALE = 1.5  # of the initial weights


# ---- what modules have


class Network(nn.Module):
    """A perceptron whose hidden values pass through `middle(self, hidden, counts)`."""

    def __init__(self, middle=lambda net, hidden, _: net.layer(hidden), layer=None):
        super().__init__()
        self.first = nn.Linear(3, 3)
        self.layer = layer or nn.Linear(3, 3)
        self.last = nn.Linear(3, 1)
        self.middle = middle

    def forward(self, x, counts):
        return self.last(self.middle(self, self.first(x).tanh(), counts).tanh())[:, 0]


def changed(change, *arguments):
    net = Network(*arguments)
    change(net)
    return net


def checkpointed(is_reentrant):
    def middle(net, hidden, _):
        return checkpoint(lambda hidden: net.layer(hidden).sin(), hidden, use_reentrant=is_reentrant)

    return Network(middle)


class Cube(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(x)
        return x**3

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(context, gradient):
        return 3 * context.saved_tensors[0] ** 2 * gradient


def halve_gradient(net, hidden, _):
    if hidden.requires_grad:
        hidden.register_hook(lambda gradient: gradient / 2)
    return net.layer(hidden)


def halve_in_place(layer, inputs, output):
    output.mul_(0.5)


def run_sequences(net, hidden, counts):
    return torch.cat([net.layer(row.expand(int(n) + 1, 3))[1] for row, n in zip(hidden, counts, strict=True)])


def embedded(**options):
    return Network(lambda net, hidden, counts: hidden + net.layer(counts), nn.Embedding(4, 3, **options))


MODULES = {
    "plain": Network,
    "checkpointing": lambda: checkpointed(False),
    "reentrant checkpointing": lambda: checkpointed(True),
    "reused layer": lambda: changed(lambda net: setattr(net, "layer", net.first)),
    "tied weight": lambda: changed(lambda net: setattr(net.layer, "weight", net.first.weight)),
    "shared memory": lambda: changed(lambda net: setattr(net.layer, "weight", nn.Parameter(net.first.weight.t()))),
    "list of weights": lambda: changed(
        lambda net: setattr(net, "weights", [net.layer.weight]), lambda net, hidden, _: hidden @ net.weights[0]
    ),
    "gradient hook": lambda: changed(lambda net: net.layer.weight.register_hook(torch.triu)),
    "forward hook": lambda: changed(lambda net: net.layer.register_forward_hook(lambda _, x, y: x[0] + y)),
    "observing hook": lambda: changed(lambda net: net.layer.register_forward_hook(lambda _, x, y: None)),
    "hook that writes": lambda: changed(lambda net: net.layer.register_forward_hook(halve_in_place)),
    "activation hook": lambda: Network(halve_gradient),
    "parametrization": lambda: changed(lambda net: nn.utils.parametrizations.weight_norm(net.layer)),
    "frozen layer": lambda: changed(lambda net: net.layer.requires_grad_(False)),
    "dropout": lambda: Network(layer=nn.Dropout()),
    "batch normalization": lambda: Network(layer=nn.BatchNorm1d(3)),
    "sparse buffer": lambda: changed(
        lambda net: net.register_buffer("graph", X[:3].relu().to_sparse()),
        lambda net, hidden, _: torch.sparse.mm(net.graph, net.layer(hidden).T).T,
    ),
    "sparse gradient": lambda: embedded(sparse=True),
    "padding": lambda: embedded(padding_idx=0),
    "custom function": lambda: Network(lambda net, hidden, _: Cube.apply(net.layer(hidden))),
    "64-bit integers": lambda: Network(lambda net, hidden, times: net.layer(hidden) + times[:, None] % 7 / 7),
    "varying length": lambda: Network(run_sequences, nn.GRU(3, 3)),
    "teacher": Network,
    "teacher of one layer": Network,
    "baseline": Network,
}


def build(name):
    """Return a module, the losses of a batch, and the data."""
    torch.manual_seed(0)
    module = MODULES[name]()

    def losses(net, batch):
        if name == "teacher of one layer":
            return (net.first(batch[0])[:, 0] - module(*batch)) ** 2
        if name == "baseline":
            return (net(*batch) - 1) ** 2 - (module(*batch) - 1) ** 2 + sum(p.square().sum() for p in net.parameters())
        with torch.no_grad():
            target = module(*batch) if name == "teacher" else 1
        return (net(*batch) - target) ** 2

    return module, losses, (X, (COUNTS - 1) * (2**40 + 2**31 + 1) if name == "64-bit integers" else COUNTS)


def split(data, rows):
    return list(zip(*(tensor.split(rows) for tensor in data), strict=True))


def call_plainly(name, rows, is_training, scale=SCALE):
    """Return the mean loss of batches of so many rows without dropout, and its gradient by name."""
    _, losses, data = build(name)
    module = build(name)[0].train(is_training and name != "dropout")
    parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}
    for parameter in {p.data_ptr(): p for p in parameters.values()}.values():
        parameter.data *= scale
    value = torch.cat([losses(module, batch) for batch in split(data, rows)]).mean()
    value.backward()

    gradient = {name: torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for name, p in parameters.items()}
    if name == "shared memory":  # The first weight is the variable.
        gradient["first.weight"] += gradient["layer.weight"].T
        gradient["layer.weight"].zero_()
    return value.item(), gradient


# ---- the routes


def scaled(x):
    return jax.tree.map(lambda array: SCALE * array, x)


def differentiate(function, x0):
    return jax.jit(jax.value_and_grad(function))(scaled(x0))


def ask_oracles(problem, module):
    oracles = recognize_torch_call(problem, module, (), False, copies_module=True, reads_streams=True).problem
    x = scaled(oracles.start)
    return oracles.functions.value(x), oracles.functions.call_by_name("gradient", x)


def default_solver(module, losses, data):
    return ask_oracles(lambda net: losses(net, data).mean(), module)


def default_stream(module, losses, data):
    return ask_oracles(fl.Stream(losses, split(data, 3)), module)


@contextlib.contextmanager
def first_of_two_ranks():
    """Yield a group whose collectives change nothing, as if the other rank had no rows."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        yield torch.distributed.group.WORLD
    finally:
        torch.distributed.destroy_process_group()


def ranks(module, losses, data):
    with first_of_two_ranks() as group:
        problem = fl.FiniteSum(losses, data, group=group)
        with acting_together(find_ranks(problem)):
            return ask_oracles(problem, module)


def constraint(module, losses, data):
    spec = ProblemSpec(lambda net: net.last.bias.sum(), module, constraints=lambda net: losses(net, data).mean())
    call = recognize_torch_call(spec.problem, module, (), False, copies_module=True, constraints=spec.constraints)
    problem = spec.for_torch(call).to_host_problem()
    x = scaled(problem.flattener.flatten(problem.template)).astype(float)
    function = problem.constraints.function
    return function.values(x)[0], problem.flattener.unflatten(function.jacobian(x)[0])


def named_solver(module, losses, data):
    bridged = bridge_for_solvers(fl.FiniteSum(losses, data), module)
    return differentiate(bridged.problem.value, bridged.x0)


def average_over_first_axis(function, x0, batches):
    """Return the mean of the values and of the gradients of `function(x, batch)`, which JAX asks for together."""
    each = jax.jit(jax.vmap(jax.value_and_grad(function), (None, 0)))(scaled(x0), batches)
    return jax.tree.map(lambda array: np.mean(np.asarray(array), 0), each)


def single_rows(module, losses, data):
    bridged = bridge_for_solvers(fl.FiniteSum(losses, data), module)
    rows = jax.tree.map(lambda array: array[:, None], bridged.problem.data)
    return average_over_first_axis(lambda x, row: bridged.problem.losses(x, row)[0], bridged.x0, rows)


def as_arrays(data, *leading_shape):
    return tuple(tensor.unflatten(0, leading_shape).numpy() for tensor in data)


def mean_of_parameters(bridged):
    weights = bridged.x0
    return lambda x, batch: bridged.problem.loss(type(weights)(x, weights.buffers), batch)[0].mean()


def stream(module, losses, data):
    bridged = bridge_for_solvers(fl.Stream(losses, iter([data])), module)
    host_batches = bridged.problem.loss.mirrored_loss
    host_batches.start(data)
    batch = host_batches.placeholder
    return differentiate(lambda x: mean_of_parameters(bridged)(x, batch), bridged.x0.parameters)


def workers(module, losses, data):
    bridged = bridge_for_solvers(fl.distributed.Sharded(losses, as_arrays(data, 2, 3)), module)
    return average_over_first_axis(mean_of_parameters(bridged), bridged.x0.parameters, bridged.problem.data)


def private_workers(module, losses, data):
    bridged = bridge_for_solvers(fl.distributed.Sharded(losses, as_arrays(data, 1, 6)), module.eval())
    x = type(bridged.x0)(scaled(bridged.x0.parameters), bridged.x0.buffers)
    batch = Batch(jax.tree.map(lambda array: array[0], bridged.problem.data), np.full(6, 1 / 6, np.float32))

    def evaluate():
        value = mean_of_parameters(bridged)(x.parameters, batch.rows)
        return value, bridged.problem.loss.sum_clipped_gradients(x, batch, np.inf, None, None)

    return jax.jit(evaluate)()


def bilevel(module, losses, data):
    def level(weight, net, batch):
        return weight * losses(net, batch).mean()

    problem = fl.bilevel.Bilevel(level, level, upper_data=data, lower_data=data)
    bridged = bridge_for_solvers(problem, (torch.ones(()), module))
    weight, y = bridged.x0
    return differentiate(lambda y: bridged.problem.lower(weight, y, bridged.problem.lower_data), y)


def network_method(module, losses, data):
    @takes_modules("model", functions=["loss"])
    def method(model, loss, rows):
        return differentiate(lambda model: jnp.mean(jax.vmap(loss, (None, 0))(model, rows)), model)

    value, gradient = method(module.eval(), losses, as_arrays(data, 6, 1))
    return value, gradient.parameters


ROWS_PER_BATCH = {
    default_solver: 6,
    constraint: 6,
    default_stream: 3,
    ranks: 6,
    named_solver: 6,
    single_rows: 1,
    stream: 6,
    workers: 3,
    private_workers: 1,
    bilevel: 6,
    network_method: 1,
}
IN_EVALUATION_MODE = (private_workers, network_method)
SHARING_PASSES = (named_solver, stream, bilevel)
REFUSED = {("dropout", route) for route in (default_solver, default_stream, ranks)}
REFUSED.add(("batch normalization", single_rows))


def list_cells():
    """Routes that share their passes with another one are in CI only for a few modules."""
    for route in ROWS_PER_BATCH:
        for name in MODULES:
            is_in_ci = route not in SHARING_PASSES or name in ("checkpointing", "teacher")
            yield pytest.param(name, route, marks=() if is_in_ci else pytest.mark.extended)


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")  # a reentrant checkpoint, for a value alone
@pytest.mark.parametrize(("name", "route"), list(list_cells()))
def test_a_route_has_the_value_and_the_gradient_of_a_plain_call(name, route):
    module, losses, data = build(name)
    if (name, route) in REFUSED:
        with pytest.raises(fl.InputError, match=name):
            route(module, losses, data)
        return
    if (name, route) == ("dropout", constraint):
        with pytest.warns(UserWarning, match=name):
            route(module, losses, data)
        return
    if (name, route) == ("activation hook", constraint):  # A constraint needs its true slopes, and gets differences.
        np.testing.assert_allclose(
            route(module, losses, data)[1]["first.bias"], call_plainly("plain", 6, True)[1]["first.bias"], atol=1e-3
        )
        return

    value, gradient = jax.device_get(route(module, losses, data))
    expected_value, expected_gradient = call_plainly(name, ROWS_PER_BATCH[route], route not in IN_EVALUATION_MODE)
    assert value == pytest.approx(expected_value, rel=1e-5)
    for path, expected in expected_gradient.items():
        np.testing.assert_allclose(gradient[path], expected, rtol=1e-4, atol=1e-5, err_msg=path)
    torch.testing.assert_close(module.state_dict(), build(name)[0].state_dict(), atol=0, rtol=0)
    assert not list_function_modes()


@pytest.mark.parametrize("name", ["plain", "checkpointing", "reentrant checkpointing", "custom function"])
def test_slopes_and_curvatures_are_the_differences_of_plain_calls(name):
    module, losses, data = build(name)
    model = to_jax(module)
    each = jax.vmap(bridge_for(model, losses, "loss"), (None, 0))
    evaluate = jax.value_and_grad(lambda model: jnp.mean(each(model, as_arrays(data, 2, 3))))
    slope, product = jax.jit(lambda: jax.jvp(evaluate, (scaled(model),), (model,))[1])()

    ahead, behind = (call_plainly(name, 3, False, SCALE + step) for step in (0.005, -0.005))
    differences = jax.tree.map(lambda first, second: (first - second) / 0.01, ahead, behind)
    jax.tree.map(lambda *pair: np.testing.assert_allclose(*pair, atol=2e-3), (slope, product.parameters), differences)


def test_ranks_keep_a_penalty_that_reads_the_original_module():
    module = nn.Linear(3, 1)

    def losses(trained, x):
        return (trained(x)[:, 0] - x[:, 0]) ** 2 + module.weight.square().sum()

    with first_of_two_ranks() as group:
        together = fl.minimize(fl.FiniteSum(losses, X, group=group), module)
    assert together.value == pytest.approx(fl.minimize(fl.FiniteSum(losses, X), module).value)


def test_the_excess_loss_over_the_initial_module_is_trained():
    module = nn.Linear(1, 1, bias=False)
    problem = fl.FiniteSum(lambda new, rows: (new.weight[0] - rows) ** 2 - (module.weight[0] - rows) ** 2, X[:1, 0])
    assert fl.minimize(problem, module, SGD, steps=2, key=0).x.weight.item() == pytest.approx(X[0, 0].item())


# ---- hooks in a batch of passes

OBSERVERS = {
    "output": lambda layer, log: layer.register_forward_hook(lambda _, x, y: log.append(y.detach())),
    "number": lambda layer, log: layer.register_forward_hook(lambda _, x, y: log.append(torch.tensor(y.sum().item()))),
    "input": lambda layer, log: layer.register_forward_pre_hook(lambda _, x: log.append(x[0])),
    "gradient": lambda layer, log: layer.bias.register_hook(log.append),
}


@pytest.mark.parametrize("kind", OBSERVERS)
def test_a_hook_that_only_observes_costs_no_pass_for_each_row(kind):
    module = nn.Linear(3, 1)
    log, passes = [], []
    OBSERVERS[kind](module, log)

    def losses(net, rows):
        passes.append(None)
        return net(rows)[:, 0] ** 2

    problem = fl.FiniteSum(losses, X.repeat(20, 1), batch_size=100)
    fl.minimize(problem, module, fl.descent.adadagrad(0.1, max_batch_size=100), steps=2, key=0)
    assert len(passes) < 100 < len(log)
    assert all(np.isfinite(tensor.detach().numpy()).all() for tensor in log)


def test_a_hook_that_changes_only_the_last_row_is_obeyed():
    module = nn.Linear(1, 1, bias=False)
    nn.init.ones_(module.weight)
    module.register_forward_hook(lambda _, x, y: 0 * y if y.max() > 5 else None)
    rows = torch.tensor([1.0, 1, 1, 1, 1, 9])[:, None]
    value, gradient = single_rows(module, lambda net, rows: net(rows)[:, 0], rows)
    assert value == pytest.approx(5 / 6 * SCALE) and gradient["weight"].item() == pytest.approx(5 / 6)


# ---- losses that keep a state


def fixed_point(dtype, convert):
    """Return a function of w and of the kept state, which solves z = z / 1000 + 0.999 w from a warm start."""
    matrix = 0.001 * torch.eye(3, dtype=dtype)

    def solve(w, kept):
        z = kept["z"] if "z" in kept else torch.zeros(3, dtype=convert(w).dtype)
        for _ in range(6):
            z = matrix @ z + 0.999 * convert(w)
        kept["z"] = z.detach()
        return z.to(w.dtype)

    return solve


def remember(function):
    def solve(w, kept):
        kept["value"] = function(w, kept)
        return w

    return solve


def cache_factors(w, kept):
    key = tuple(w.tolist())
    if kept.get("key") != key:
        kept["key"], kept["factors"] = key, torch.linalg.qr(w.detach().double().diag())
    return w + (0 * kept["factors"].Q @ torch.ones(3, dtype=torch.float64)).float()


def accumulate(w, kept):
    kept.setdefault("total", torch.zeros(3))
    kept["total"] += w.detach()
    return w


KEEPING_STATE = {
    "warm start": fixed_point(torch.float32, lambda w: w),
    "warm start in float64": fixed_point(torch.float64, torch.Tensor.double),
    "warm start by a dtype": fixed_point(torch.float64, lambda w: w.to(torch.float64)),
    "cache in float64": cache_factors,
    "rounded result": remember(lambda w, _: (w.double() ** 2).float().detach()),
    "converted data": remember(lambda w, _: X.to(w.dtype)),
    "graph": remember(lambda w, _: w.exp()),
    "several results": remember(lambda w, _: w.detach().sort().values),
    "scalar in float64": remember(lambda w, _: w.detach() * torch.tensor(2, dtype=torch.float64)),
    "running total": accumulate,
}


@pytest.mark.parametrize("kind", KEEPING_STATE)
def test_a_loss_finds_its_state_in_the_precision_of_a_plain_call(kind):
    kept, dtypes, precisions = {}, set(), set()

    def list_dtypes():
        return tuple(leaf.dtype for leaf in jax.tree.leaves(kept) if torch.is_tensor(leaf))

    def loss(w):
        precisions.add(w.element_size())
        if kept and w.element_size() == 4:
            dtypes.add(list_dtypes())
        return (KEEPING_STATE[kind](w, kept) - 2).cosh().sum()

    loss(torch.ones(3))
    expected = list_dtypes()
    solution = fl.minimize(loss, torch.zeros(3))
    assert solution.success and solution.x.tolist() == pytest.approx([2, 2, 2], abs=1e-5)
    assert precisions == {4, 8} and dtypes == {expected} and list_dtypes() == expected


@pytest.mark.parametrize("read_key", [lambda w: w.dtype, lambda w: w.type()], ids=["dtype", "type"])
def test_a_cache_by_dtype_serves_a_later_call_in_float64(read_key):
    cache, precisions = {}, set()

    def loss(w):
        precisions.add(w.element_size())
        matrix = cache.setdefault(read_key(w), torch.eye(3).to(w.dtype))
        return (matrix @ w - 2).cosh().sum()

    solution = fl.minimize(loss, torch.zeros(3))
    assert solution.success and precisions == {4, 8}
    assert loss(solution.x.double()).item() == pytest.approx(3)
    assert all(key == read_key(matrix) for key, matrix in cache.items())


# ---- threads


def read_settings():
    cuda = torch.backends.cuda
    flags = cuda.flash_sdp_enabled(), cuda.mem_efficient_sdp_enabled(), torch.backends.cudnn.enabled
    return torch.get_float32_matmul_precision(), flags, read_random_state()


def test_two_threads_leave_pytorch_as_it_was(request):
    """Their products with the Hessian overlap, and the one that began first also ends first."""
    has_paused = threading.Event(), threading.Event()
    has_first_ended = threading.Event()

    def multiply(paused, resumes):
        def loss(module, _):
            paused.set()
            assert resumes.wait(60)
            return module.weight.cosh().sum()

        model = TorchModel(modules.pop(), loss)
        model.uses_full_precision = True
        return model.product(model.x, model.x, None, seed=0)

    modules = [nn.Linear(1, 1), nn.Linear(1, 1)]
    request.addfinalizer(functools.partial(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision()))
    torch.set_float32_matmul_precision("high")
    before = read_settings()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        second = pool.submit(lambda: has_paused[0].wait(60) and multiply(has_paused[1], has_first_ended))
        multiply(*has_paused)
        assert torch.get_float32_matmul_precision() == "highest"
        has_first_ended.set()
        second.result()
    assert read_settings() == before


# ---- ties and integers


def test_weights_that_share_memory_return_tied():
    module, losses, data = build("shared memory")
    model = to_jax(module)
    bridged = bridge_for_solvers(fl.Stream(losses, [data]), module)
    for x, export in ((model, from_jax), (bridged.x0, bridged.export)):
        trained = export(dataclasses.replace(x, parameters=x.parameters | {"first.weight": X[:3].numpy()}))
        assert trained.first.weight.equal(X[:3]) and trained.layer.weight.equal(X[:3].T)


TIMES = 1_700_000_000_003 + 10 * torch.arange(4)
SGD = fl.optimizer(optax.sgd, learning_rate=0.5)  # One step reaches the minimum of (w − a)².


def last_digit_losses(net, times):
    return (net.weight[0] - torch.tensor([time % 10 for time in times.tolist()])) ** 2


PROBLEMS_OF_TIMES = {
    "sum": lambda times: fl.FiniteSum(last_digit_losses, times),
    "stream": lambda times: fl.Stream(last_digit_losses, [times, np.arange(4, dtype=times.dtype)]),
    "workers": lambda times: fl.distributed.Sharded(last_digit_losses, fl.distributed.shard(times, 2), batch_size=1),
    "clients": lambda times: fl.federated.Clients(last_digit_losses, [times, times[:1] % 10]),
}


@pytest.mark.parametrize("offset", [np.int64(0), pytest.param(np.uint64(10**19), marks=pytest.mark.extended)])
@pytest.mark.parametrize("kind", PROBLEMS_OF_TIMES)
def test_a_run_gets_the_last_digit_of_a_time(kind, offset):
    problem = PROBLEMS_OF_TIMES[kind](TIMES.numpy().astype(offset.dtype) + offset)
    if kind != "stream":
        problem = pickle.loads(pickle.dumps(problem))
    assert fl.minimize(problem, nn.Linear(1, 1, bias=False), SGD, steps=3, key=0).x.weight.item() == pytest.approx(3)


def seconds_losses(net, times):
    return (net.weight[0] - (times - 1.7e9).float()) ** 2


def layer_losses(net, times):
    """The layer refuses float64, and the rounded times are 1.7e9."""
    return (net(times[:, None] / 1.7e9)[:, 0] - 3) ** 2


def double_losses(net, times):
    return (net(times[:, None] ** 0)[:, 0] - (times - 1.7e9)) ** 2


LOSSES_OF_FLOAT64 = [
    pytest.param(seconds_losses, marks=pytest.mark.filterwarnings("error:64-bit numbers")),
    pytest.param(double_losses, marks=pytest.mark.filterwarnings("error:64-bit numbers")),
    pytest.param(layer_losses, marks=pytest.mark.filterwarnings("ignore:64-bit numbers")),
]


@pytest.mark.extended
@pytest.mark.parametrize("losses", LOSSES_OF_FLOAT64)
@pytest.mark.parametrize("kind", ["workers", "default solver", "clients", "stream", "train", "train on loaders"])
def test_workers_get_float64_data_unrounded_if_the_loss_takes_them(kind, losses):
    times = np.full((2, 12), 1.7e9 + 3)
    dtype = torch.float64 if losses is double_losses else torch.float32
    module = nn.Linear(1, 1, bias=False, dtype=dtype)
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    if kind.startswith("train"):
        clients = list(times) if kind == "train" else [torch.utils.data.DataLoader(rows, 4) for rows in times]
        trained = fl.federated.train(losses, module, clients, solver, rounds=2).x
    else:
        problem = {
            "clients": lambda: fl.federated.Clients(losses, list(times)),
            "stream": lambda: fl.distributed.ShardedStream(losses, list(times), workers=2),
        }.get(kind, lambda: pickle.loads(pickle.dumps(fl.distributed.Sharded(losses, times, batch_size=4))))()
        options = {} if kind == "default solver" else {"solver": solver, "steps": 2, "key": 0}
        trained = fl.minimize(problem, module, **options).x
    assert trained.weight.dtype == dtype
    assert trained.weight.item() == pytest.approx(3, abs=1e-4)


@pytest.mark.parametrize("losses", [seconds_losses, layer_losses, double_losses])
@pytest.mark.parametrize("has_clients", [False, True])
def test_modules_in_a_container_get_float64_data_unrounded_if_the_loss_takes_them(has_clients, losses):
    times = np.full((2, 12), 1.7e9 + 3)
    module = nn.Linear(1, 1, bias=False, dtype=torch.float64 if losses is double_losses else torch.float32)
    make_problem = fl.federated.Clients if has_clients else fl.distributed.Sharded
    problem = make_problem(lambda nets, rows: losses(nets["net"], rows), list(times) if has_clients else times)
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    trained = fl.minimize(problem, {"net": module}, solver, steps=2, key=0).x["net"]
    assert trained.weight.item() == pytest.approx(3, abs=1e-4)


@pytest.mark.filterwarnings("ignore:64-bit numbers")
@pytest.mark.parametrize("later_dtype", [np.float32, np.float64])
def test_a_later_batch_of_workers_may_have_floats_of_another_precision(later_dtype):
    def losses(net, batch):
        return (net(batch[0])[:, 0] - batch[1]) ** 2

    first = np.ones((4, 1), np.float32), np.full(4, 2.0)
    later = np.ones((4, 1), later_dtype), np.full(4, 3, later_dtype)
    problem = fl.distributed.ShardedStream(losses, [first, later], workers=2)
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    trained = fl.minimize(problem, nn.Linear(1, 1, bias=False), solver, steps=2, key=0).x
    assert trained.weight.item() == pytest.approx(3)


def test_the_workers_of_a_stream_get_a_series_unrounded():
    times = pytest.importorskip("pandas").Series(np.full(4, 1.7e9 + 3))
    problem = fl.distributed.ShardedStream(seconds_losses, [times, times], workers=2)
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    trained = fl.minimize(problem, nn.Linear(1, 1, bias=False), solver, steps=2, key=0).x
    assert trained.weight.item() == pytest.approx(3)


def test_the_workers_of_a_stream_see_an_attribute_that_the_loader_sets():
    module = nn.Linear(1, 1, bias=False)
    module.target = 0.0

    def read_batches():
        for step in range(4):
            module.target = float(step)
            yield torch.zeros(4)

    problem = fl.distributed.ShardedStream(
        lambda net, rows: (net.weight[0] - net.target - rows) ** 2, read_batches(), 2
    )
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    assert fl.minimize(problem, module, solver, steps=4, key=0).x.weight.item() == pytest.approx(3)


def test_integers_that_outgrow_32_bits_in_a_sharded_stream_need_the_64_bits_of_jax():
    problem = fl.distributed.ShardedStream(last_digit_losses, [torch.arange(4), TIMES], workers=2)
    module = nn.Linear(1, 1, bias=False)
    solver = fl.distributed.topk_sparsified(0.5, density=1.0)
    with pytest.raises(fl.InputError, match="jax_enable_x64"):
        fl.minimize(problem, module, solver, steps=2, key=0)
    with jax.enable_x64(True):
        assert fl.minimize(problem, module, solver, steps=2, key=0).x.weight.item() == pytest.approx(3)


def test_integers_may_outgrow_32_bits_in_a_stream():
    problem = fl.Stream(lambda net, times: (net.weight[0] - times % 10) ** 2, [torch.arange(4), TIMES])
    module = nn.Linear(1, 1, bias=False)
    assert fl.minimize(problem, module, SGD, steps=2, key=0).x.weight.item() == pytest.approx(3)


def test_a_method_that_takes_a_network_gets_the_last_digit_of_a_time():
    def losses(net, times):
        return net.weight[0] ** 2 * (times % 10)

    noise = fl.descent.noise_variance(losses, nn.Linear(1, 1, bias=False), TIMES, probes=1, steps=1)
    assert float(noise.largest) == pytest.approx(6)


def test_a_teacher_stays_in_a_stream_whose_loss_refuses_zeros():
    teacher = nn.Linear(1, 1, bias=False)

    def losses(student, scales):
        return -2 * torch.distributions.Normal(student(scales), scales).log_prob(teacher(scales).detach() + 1)

    student = fl.minimize(fl.Stream(losses, [torch.ones(2, 1)]), teacher, SGD, steps=3, key=0).x
    assert (student.weight - teacher.weight).item() == pytest.approx(1)


@pytest.mark.parametrize("batch_size", [None, 1])
def test_the_default_solver_takes_workers_and_refuses_clients(batch_size):
    module = nn.Linear(1, 1, bias=False)
    shards = np.arange(4).reshape(2, 2)
    solution = fl.minimize(fl.distributed.Sharded(last_digit_losses, shards, batch_size), module)
    assert solution.success and solution.x.weight.item() == pytest.approx(1.5)
    with pytest.raises(fl.InputError, match="None for Clients"):
        fl.minimize(fl.federated.Clients(last_digit_losses, list(shards), batch_size), module)
