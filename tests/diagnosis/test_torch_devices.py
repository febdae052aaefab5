"""What a GPU needs, seen on the CPU: no copies of the weights, no end of the training, and no wrong curvature."""

import itertools
import math

import pytest

import fallline as fl
from fallline.diagnosis._device_model import DeviceModel
from tiny_torch_models import seeded, torch, train  # noqa: F401

pytestmark = pytest.mark.slow
nn = torch.nn
F = torch.nn.functional


def loss(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def task(count=12, rows=16):
    x = torch.randn(count, rows, 8)
    return nn.Sequential(nn.Linear(8, 24), nn.Tanh(), nn.Linear(24, 3)), list(
        zip(x, x[..., :3].argmax(-1), strict=True)
    )


def test_vectors_stay_on_the_device_and_weights_keep_their_memory_format(monkeypatch):
    model = nn.Sequential(nn.Conv2d(2, 5, 2), nn.Flatten(), nn.Tanh(), nn.Linear(5, 3)).to(
        memory_format=torch.channels_last
    )
    batches = [(x.view(-1, 2, 2, 2), y) for x, y in task()[1]]
    size = sum(p.numel() for p in model.parameters())
    copies = []

    def checked(model, batch):
        assert model[0].weight.is_contiguous(memory_format=torch.channels_last)
        return loss(model, batch)

    def counting(original):
        return lambda a, *args, **options: (
            copies.extend([1] * (math.prod(a.shape) == size)) or original(a, *args, **options)
        )

    optimizer = train(model, batches * 9, torch.optim.AdamW(model.parameters(), 0.03), checked)
    monkeypatch.setattr(torch.Tensor, "numpy", counting(torch.Tensor.numpy))
    monkeypatch.setattr(torch, "from_numpy", counting(torch.from_numpy))
    monkeypatch.setattr(torch.Tensor, "__array__", None)  # NumPy cannot read a tensor on a GPU
    monitor = fl.Monitor(checked, optimizer)
    for batch in batches[:2]:
        monitor(model, batch=batch)
    fl.diagnosis.top_eigenvalues(checked, model, batches[:1], optimizer)
    assert "edge" in monitor.rows[0] and not copies
    assert fl.diagnose(checked, model, batches, optimizer, steps=10, layer_curvature=True).complete
    assert len(copies) <= 16  # the reports on the layers, and new weights


def test_derivatives_need_no_values_on_the_host():
    """The meta device has none. `parameters_of` refuses it, so the model goes there afterwards."""
    model, (batch, *_) = task()
    own = DeviceModel(model, loss)
    own.parameters = dict(model.to("meta").named_parameters())
    x = own.x.to("meta")
    batch = [a.to("meta") for a in batch]
    assert own.product(own.moved(x, own.zeros()), x, batch, 0).is_meta


class Kernel(torch.autograd.Function):
    """tanh with a backward pass outside of autograd, as that of a fused kernel."""

    @staticmethod
    def forward(context, x):
        context.save_for_backward(x.tanh())
        return x.tanh()

    @staticmethod
    def backward(context, slope):
        if Kernel.is_full and torch.is_grad_enabled():
            raise torch.OutOfMemoryError("CUDA out of memory")
        return (slope * (1 - context.saved_tensors[0] ** 2)).detach()

    is_full = False


def fused(model, batch):
    return F.cross_entropy(model[2](Kernel.apply(model[0](batch[0]))), batch[1])


def test_the_curvature_behind_a_fused_kernel_is_right():
    model, batches = task(1)
    model[2].weight.data *= 8
    right, found = (fl.diagnosis.top_eigenvalues(f, model, batches).largest[0] for f in (loss, fused))
    assert found == pytest.approx(right, rel=0.02)


def test_the_monitor_drops_what_does_not_fit_with_one_warning(monkeypatch):
    monkeypatch.setattr(Kernel, "is_full", True)
    monitor = fl.Monitor(fused)
    (model, batches) = task()
    monitor._is_measurement_due = lambda: True
    with pytest.warns(UserWarning, match="without the curvature.*out of memory") as caught:
        for batch in batches:
            monitor(model, batch=batch)
    assert len(caught) == 1 and len(monitor.rows) > 1 and set(monitor.rows[0]) == {"step", "seconds", "loss", "noise"}


def test_the_edge_is_that_of_the_present_averages():
    model, batches = task()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    monitor = fl.Monitor(loss, optimizer, share=0.99)
    monitor._is_measurement_due = lambda: True
    for unwatched, watched in ((1, 2), (200, 12)):
        train(model, (batches * 20)[:unwatched], optimizer, loss)
        for _ in range(watched):
            monitor(model, batch=batches[0])
    assert monitor.rows[-1]["edge"] == pytest.approx(
        fl.diagnose(loss, model, batches[:1] * 2 + batches[1:2], optimizer, steps=0).edge.value, rel=0.2
    )


def test_accumulated_gradients_are_no_batch_too_small():
    model, batches = task(256, 1)
    batches = [(x, y if i % 5 else (y + 1) % 3) for i, (x, y) in enumerate(batches)]
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    for i, batch in enumerate(itertools.chain(*[batches] * 2), 1):
        (loss(model, batch) / 16).backward()
        if i % 16 == 0:
            optimizer.step()
            optimizer.zero_grad()
    found = fl.diagnose(loss, model, batches[:96], optimizer, steps=8)
    assert found.verdict != "batch too small" and 8 <= found.accumulation <= 32, str(found)


def test_attacks_do_not_use_cudnn_for_a_recurrent_layer():
    model = nn.GRU(8, 3)
    used = []
    model.register_forward_hook(lambda part, *_: used.append(torch.backends.cudnn.enabled and not part.training))
    fl.networks.adversarial(lambda m, b: F.cross_entropy(m(b[0])[0], b[1]), radius=0.1)(model, task(1)[1][0])
    assert len(used) > 2 and not any(used) and torch.backends.cudnn.enabled


def test_measuring_in_one_process_does_not_wait_for_the_others():
    """The other process exists only as a number: this backend of PyTorch sends nothing."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    def gathering(model, batch):
        torch.distributed.all_reduce(torch.ones(1))
        return loss(model, batch)

    monitor = fl.Monitor(gathering)
    (model, batches) = task(2)
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        with pytest.warns(UserWarning, match="would wait for the other processes"):
            for batch in batches:
                monitor(model, batch=batch)
    finally:
        torch.distributed.destroy_process_group()
    assert not monitor.rows


def test_watch_needs_no_float64():
    class WithoutFloat64(torch.utils._python_dispatch.TorchDispatchMode):
        """Computing in 64 bits fails, as on Apple's GPUs."""

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **(kwargs or {}))
            if getattr(result, "dtype", None) == torch.float64 and function is not torch.ops.aten.lift_fresh.default:
                raise TypeError("this device has no float64")
            return result

    model, batches = task(40)
    with WithoutFloat64(), fl.watch(log=None) as seen:
        train(model, batches, torch.optim.SGD(model.parameters(), 0.5), loss)
    assert seen.verdict == "nothing wrong"


def test_batches_go_to_the_model_where_the_loss_needs_that(monkeypatch):
    model, (batch, *_) = task()
    own = DeviceModel(model, lambda model, batch: model[0].weight.sum() if batch[0].is_meta else None)
    monkeypatch.setattr(own, "_home", lambda: torch.device("meta"))
    own.check(batch, "batches[0]")
    assert own.loss(own.x, batch, 0) == pytest.approx(model[0].weight.sum().item())


def count_host_reads(layer_count, monkeypatch):
    """How often `watch` brings values to the host in each of the steps 5 to 7, which no inspection or probe runs in."""
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(layer_count)))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    reads = []

    def counted(original):
        return lambda *args, **kwargs: reads.append(original) or original(*args, **kwargs)

    with monkeypatch.context() as patch, fl.watch(log=None):
        for step in range(7):
            if step == 4:
                for name in ("item", "numpy", "tolist", "__bool__", "__float__", "__int__"):
                    patch.setattr(torch.Tensor, name, counted(getattr(torch.Tensor, name)))
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(torch.randn(8, 4)), torch.arange(8) % 4).backward()
            optimizer.step()
        return len(reads) / 3


def test_the_host_reads_of_a_step_do_not_grow_with_the_model(monkeypatch):
    few = count_host_reads(2, monkeypatch)
    assert 0 < count_host_reads(30, monkeypatch) == few < 20
