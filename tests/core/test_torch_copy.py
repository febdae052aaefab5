"""A copy of a PyTorch module computes with its own weights, whatever functions the module holds."""

import collections
import functools
import inspect
import pickle
import threading

import pytest

import fallline as fl
from fallline.core.models._torch_copy import copy_module, forbid_original_weights

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))


def compile_forward(module):
    module.forward = torch.compile(module.forward, backend="eager")


def compile_layer(module):
    module[2] = torch.compile(module[2], backend="eager")


def decorate_compiled(module):
    module.forward = torch.no_grad()(torch.compile(module.forward, backend="eager"))


def capture_layers(module):
    layers = list(module)
    module.forward = lambda x: functools.reduce(lambda value, layer: layer(value), layers, x)


def capture_as_default(module):
    module.forward = lambda x, forward=module.forward: forward(x)


def capture_as_global(module):
    module.forward = eval("lambda x: model[2](model[0](x))", {"model": module})


def capture_in_hook(module):
    module.register_forward_hook(lambda _, args, output: output + module[2].bias)


def capture_in_partial(module):
    def chain(first, x, last):
        return first(x)[:, :3] + last(x.repeat(1, 2))

    module.forward = functools.partial(chain, lambda x: module[0](x), last=lambda x: module[2](x))


def capture_in_containers(module):
    Stage = collections.namedtuple("Stage", "apply")
    module.stages = [Stage(lambda x: module[0](x)), ({"last": lambda x: module[2](x)},)]
    module.forward = lambda x: module.stages[1][0]["last"](x.repeat(1, 2)) + module.stages[0].apply(x)[:, :3]


@pytest.mark.parametrize(
    "change",
    [
        compile_forward,
        compile_layer,
        decorate_compiled,
        capture_layers,
        capture_as_default,
        capture_as_global,
        capture_in_hook,
        capture_in_partial,
        capture_in_containers,
    ],
)
def test_a_copy_computes_with_its_own_weights(change):
    module = network()
    change(module)
    duplicate = copy_module(copy_module(module))
    for parameter in duplicate.parameters():
        nn.init.zeros_(parameter)

    with torch.compiler.set_stance("force_eager"):
        assert not duplicate(torch.ones(2, 8)).any()
        assert module(torch.ones(2, 8)).all()


def test_the_copy_of_a_compiled_forward_keeps_its_signature_and_can_be_pickled():
    module = network()
    compile_forward(module)
    duplicate = pickle.loads(pickle.dumps(copy_module(module)))
    assert list(inspect.signature(duplicate.forward).parameters) == ["input"]


def test_a_hook_that_only_records_goes_on_recording():
    module = network()
    outputs = []
    module.register_forward_hook(lambda _, args, output: outputs.append(output))
    copy_module(module)(torch.ones(2, 8))
    assert len(outputs) == 1


def test_modules_that_cannot_be_copied_are_refused():
    class Registered(nn.Sequential):
        def forward(self, x):
            return Registered.current[0](x)

    module = Registered.current = Registered(nn.Linear(8, 3))
    with pytest.raises(fl.InputError, match=r"the original's 0\.weight"), forbid_original_weights(module):
        copy_module(module)(torch.ones(2, 8))

    module.lock = threading.Lock()
    with pytest.raises(fl.InputError, match="whose copy fails"):
        copy_module(module)


def test_pruning_and_federated_training_of_a_module_with_a_compiled_forward():
    x = torch.randn(300, 8, generator=torch.Generator().manual_seed(0))
    y = x[:, :3].argmax(1)
    module = network()
    compile_forward(module)
    torch.testing.assert_close(fl.networks.prune(module, 0.5).model(x), fl.networks.prune(network(), 0.5).model(x))

    def loss(module, batch):
        return nn.functional.cross_entropy(module(batch[0]), batch[1])

    clients = [(x[i::3], y[i::3]) for i in range(3)]
    fit = fl.federated.train(loss, module, clients, fl.federated.fed_avg(0.2, local_steps=5), rounds=10)
    assert fit.success
    assert (fit.x(x).argmax(1) == y).float().mean() > 0.8
