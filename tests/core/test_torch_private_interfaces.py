"""Each private name of PyTorch, Hugging Face's libraries and Lightning is where the library looks for it."""

import inspect
import re
import sys
from pathlib import Path

import pytest

import fallline as fl
from fallline.core.models import _hugging_face_private as hugging_face
from fallline.core.models import _lightning as lightning
from fallline.core.models import _torch_private as private

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow


def test_no_other_module_names_a_private_part_of_pytorch():
    pattern = re.compile(r"\btorch(\(\))?(\.\w+)*\._(?!_|foreach_)")
    users = [file.name for file in Path(fl.__file__).parent.rglob("*.py") if pattern.search(file.read_text("utf-8"))]
    assert users == ["_torch_private.py"]


def test_the_tables_and_kinds_of_modules():
    norm = nn.BatchNorm2d(2)
    model = nn.Sequential(norm, nn.AlphaDropout(), norm)
    tables = private.get_parameter_table(norm), private.get_child_table(norm), private.get_buffer_table(norm)
    assert tuple(vars(norm)[name] for name in private.MODULE_TABLE_NAMES) == tables
    assert list(private.get_parameter_table(norm)) == ["weight", "bias"]
    assert private.get_buffer_table(norm)["running_var"] is norm.running_var
    assert list(private.get_child_table(model)) == ["0", "1", "2"]
    assert list(map(private.is_batch_norm, model)) == [True, False, True]
    assert list(map(private.is_dropout, model)) == [False, True, False]


@pytest.mark.parametrize("kind", ["forward_pre", "forward", "full_backward_pre", "full_backward"])
def test_the_hooks_of_a_module(kind):
    layer = nn.utils.spectral_norm(nn.Linear(2, 2))
    assert not private.has_user_hooks(layer)
    getattr(layer, f"register_{kind}_hook")(print)
    assert private.has_user_hooks(nn.Sequential(layer))


def test_the_dtypes_of_the_gradients_of_a_node():
    assert private.list_gradient_dtypes(torch.ones(1, requires_grad=True).half().grad_fn) == [torch.float16]


def test_the_view_of_a_parameter():
    weight = nn.Parameter(torch.ones(2))
    values = (weight[1:], weight, 2 * weight, weight.detach()[1:], None)
    assert list(map(private.is_view_of_parameter, values)) == [True, False, False, False, False]


def test_the_method_that_calls_a_module():
    module = nn.Identity()
    module.forward = sys._getframe
    frame = module()
    assert frame.f_code.co_name == private.MODULE_CALL_NAME
    assert frame.f_locals["self"] is module


@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_packed_weights():
    assert private.has_packed_weights(torch.ao.nn.quantized.Linear(2, 2))
    assert not private.has_packed_weights(nn.Linear(2, 2))


def test_views_writes_and_sparse_entries():
    tensor = torch.zeros(4)
    assert private.get_view_base(tensor) is None
    assert private.get_view_base(tensor[1:]) is tensor
    assert private.count_writes(tensor) == 0
    assert private.count_writes(tensor.mul_(1)) == 1
    repeated = torch.sparse_coo_tensor([[0, 0]], [1.0, 2.0], (3,), check_invariants=True)
    assert private.get_sparse_entries(repeated).tolist() == [1, 2]


def test_the_gradient_hooks_of_a_tensor():
    tensor = torch.zeros(1, requires_grad=True)
    assert private.list_gradient_hooks(tensor) == []
    tensor.register_hook(abs)
    assert private.list_gradient_hooks(tensor) == [abs]


def test_the_nodes_of_autograd():
    logits = torch.zeros(2, 3, requires_grad=True).log_softmax(1)
    labels = torch.tensor([2, 0])
    node = nn.functional.nll_loss(logits, labels, ignore_index=7).grad_fn
    assert private.get_sequence_number(node) > private.get_sequence_number(logits.grad_fn)
    assert private.read_saved_tensor(node, "self").equal(logits)
    assert private.read_saved_tensor(node, "target").equal(labels)
    assert private.read_saved_tensor(logits.grad_fn, "target") is None
    assert private.read_ignored_label(node) == 7
    with torch.autograd.graph.saved_tensors_hooks(torch.clone, torch.clone):
        assert private.read_saved_tensor(nn.functional.nll_loss(logits, labels).grad_fn, "target") is None


def test_a_call_after_the_backward_pass():
    x = torch.ones((), requires_grad=True)
    y = 2 * x
    gradients = []
    y.register_hook(lambda _: private.call_after_backward_pass(lambda: gradients.append(float(x.grad))))
    y.backward()
    assert gradients == [2]


def test_modes():
    assert hasattr(private.get_dispatch_mode_class(), "__torch_dispatch__")
    before = private.list_function_modes()
    with torch.overrides.BaseTorchFunctionMode() as outer:
        torch.overrides.BaseTorchFunctionMode().__enter__()
        private.set_function_modes([*before, outer])
        assert private.list_function_modes() == [*before, outer]
    assert private.list_function_modes() == before


def test_transformations():
    answers = [private.is_traced_or_transformed()]
    torch.func.vmap(lambda x: answers.append(private.is_traced_or_transformed()) or x)(torch.zeros(1))
    assert answers == [False, True]


def test_the_results_of_the_compiler():
    module = nn.Linear(1, 1)
    compiled = torch.compile(module, backend="eager")
    assert private.is_compiler_loaded()
    assert private.is_compiled_function(torch.compile(lambda x: x, backend="eager"))
    assert not private.is_compiled_function(lambda x: x)
    assert private.get_uncompiled_module(compiled) is module
    assert private.get_uncompiled_module(module) is None
    assert private.is_compiled_module(compiled)
    assert not private.is_compiled_module(module)
    module.compile(backend="eager")
    assert private.is_compiled_module(module)


def test_the_hooks_and_schedulers_of_an_optimizer():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    optimizer.register_step_post_hook(print)
    assert [hook for table in private.get_hook_tables(optimizer).values() for hook in table.values()] == [print]
    part = torch.optim.lr_scheduler.ConstantLR(optimizer)
    assert list(private.list_chained_schedulers(torch.optim.lr_scheduler.ChainedScheduler([part]))) == [part]


def test_the_flag_of_an_optimizer_that_unscales_gradients():
    optimizer = torch.optim.Adam(nn.Linear(1, 1).parameters(), fused=True)
    before = dict(vars(optimizer))
    private.leave_unscaling_to_caller(optimizer)
    assert [before[name] for name, value in vars(optimizer).items() if value is not before[name]] == [True]


def test_process_groups_and_shards():
    from torch.distributed import fsdp
    from torch.distributed.device_mesh import init_device_mesh
    from torch.testing._internal.distributed.fake_pg import FakeStore

    torch.distributed.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    try:
        with private.numbering_process_group(77):
            assert torch.distributed.new_group([0]).group_name == "77"
        assert torch.distributed.new_group([0]).group_name == "1"
        sharded = fsdp.fully_shard(nn.Linear(2, 2), mesh=init_device_mesh("cpu", (2,)))
        flattened = fsdp.FullyShardedDataParallel(nn.Linear(2, 2), device_id=torch.device("cpu"))
        assert sharded in private.list_fully_sharded_modules()
        assert private.is_flattened_by_fsdp(next(flattened.parameters()))
        assert not private.is_flattened_by_fsdp(sharded.weight)
    finally:
        torch.distributed.destroy_process_group()


def test_transformers():
    transformers = pytest.importorskip("transformers")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], out_indices=[1])
    assert [vars(config)[name] for name in hugging_face.BACKBONE_ATTRIBUTES] == [["stage1"], [1]]
    assert hugging_face.initializes_own_weights(transformers.PreTrainedModel)

    module = nn.Identity()
    module.config = transformers.MixtralConfig(experts_implementation="grouped_mm")
    hugging_face.run_experts_in_turn(module)
    assert vars(module.config) == vars(transformers.MixtralConfig(experts_implementation="eager"))
    assert list(inspect.signature(transformers.Trainer._prepare_inputs).parameters) == ["self", "inputs"]
    assert transformers.PreTrainedModel._hf_peft_config_loaded is False


def test_accelerate():
    accelerate = pytest.importorskip("accelerate")
    assert hugging_face.is_offloaded(accelerate.cpu_offload(nn.Linear(1, 1), torch.device("cpu")))
    assert not hugging_face.is_offloaded(nn.Linear(1, 1))


def test_lightning():
    pl = pytest.importorskip("pytorch_lightning")
    torchmetrics = pytest.importorskip("torchmetrics")
    module = pl.LightningModule()
    module.trainer = trainer = object()
    assert lightning.get_trainer(module) is trainer

    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    assert lightning.get_wrapped_optimizer(pl.core.optimizer.LightningOptimizer(optimizer)) is optimizer

    module.metric = torchmetrics.SumMetric()
    total = module.metric.sum_value
    lightning.disable_logging(module)
    assert module.metric.sum_value is not total
