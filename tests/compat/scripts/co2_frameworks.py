"""Checks of CO2 in `Trainer`, Accelerate, Lightning and DDP, for `co2_processes.py`.

Each framework must end at the weights of a plain loop, which it would miss if DDP averaged even one gradient.
"""

import itertools

import pytest
import pytorch_lightning as lightning
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import fallline as fl
from fallline.compat import ddp

STEPS = 6
ACCUMULATION = 2
MAX_NORM = 0.5
ROWS = torch.randn(2 * STEPS * ACCUMULATION, 16, generator=torch.Generator().manual_seed(0))


class Network(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))

    def forward(self, x):
        return {"loss": (super().forward(x) - x[:, :4]).square().mean()}


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def wrap(optimizer):
    return ddp.CO2(optimizer, codec=fl.distributed.TopK(density=0.1))


def decay(optimizer, steps=STEPS):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


def plain_loop(rank, steps=STEPS, restarts_after=None, skips=None, wrap_model=lambda model: model):
    """The final weights. At a restart, all workers take the checkpoint of the first one."""
    model = Network()
    optimizer = wrap(sgd(model))
    scheduler = decay(optimizer)
    wrapped = wrap_model(model)
    for step, batch in enumerate(ROWS[rank::2].split(ACCUMULATION)[:steps], 1):
        optimizer.zero_grad()
        if (rank, step) != skips:
            wrapped(batch)["loss"].backward()
            nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        scheduler.step()
        if step == restarts_after:
            checkpoint = [model.state_dict(), optimizer.state_dict()]
            distributed.broadcast_object_list(checkpoint)
            model.load_state_dict(checkpoint[0])
            optimizer.load_state_dict(checkpoint[1])
    optimizer.finish()
    return model.state_dict()


class Module(lightning.LightningModule):
    def __init__(self, overflows=None):
        super().__init__()
        self.network = Network()
        self.overflows = overflows

    def training_step(self, batch):
        self.log("constant", 1.0)
        factor = torch.inf if (self.global_rank, self.global_step + 1) == self.overflows else 1.0
        with torch.autocast("cpu", enabled=False):
            return factor * self.network(batch)["loss"]

    def configure_optimizers(self):
        optimizer = wrap(sgd(self))
        return [optimizer], [{"scheduler": decay(optimizer), "interval": "step"}]

    def train_dataloader(self):
        """Three epochs pass once over this worker's rows."""
        return DataLoader(ROWS[self.global_rank :: 2].chunk(3)[self.trainer.fit_loop.epoch_progress.current.processed])


class ManualModule(Module):
    automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.manual_backward(self.network(batch)["loss"] / ACCUMULATION)
        if (batch_idx + 1) % ACCUMULATION == 0:
            nn.utils.clip_grad_norm_(self.parameters(), MAX_NORM)
            self.optimizers().step()
            self.optimizers().zero_grad()
            self.lr_schedulers().step()


def check_lightning(rank, folder):
    runs = itertools.count()

    def fit(module, expected, resumes=None, callbacks=(), max_epochs=3, **options):
        saver = lightning.callbacks.ModelCheckpoint(folder / f"lightning{next(runs)}", "{step}", save_top_k=-1)
        if module.automatic_optimization:
            options.update(accumulate_grad_batches=ACCUMULATION, gradient_clip_val=MAX_NORM)
        lightning.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_epochs=max_epochs,
            callbacks=[saver, ddp.LightningCO2Callback(), *callbacks],
            use_distributed_sampler=False,
            reload_dataloaders_every_n_epochs=1,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            **options,
        ).fit(module, ckpt_path=resumes)
        assert_close(module.network.state_dict(), expected)
        assert_close(torch.load(saver.best_model_path)["state_dict"], module.state_dict())

    fit(Module(), plain_loop(rank))
    fit(Module(), plain_loop(rank, restarts_after=2), resumes=folder / "lightning0" / "step=2.ckpt")
    fit(Module(), plain_loop(rank, steps=3), max_steps=3)
    fit(Module(), plain_loop(rank, steps=1), max_epochs=1, limit_train_batches=ACCUMULATION)
    fit(Module(), plain_loop(rank, steps=4), callbacks=[lightning.callbacks.EarlyStopping("constant", patience=1)])
    fit(ManualModule(), plain_loop(rank))
    precision = lightning.plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
    fit(Module(overflows=(1, 2)), plain_loop(rank, skips=(1, 2)), plugins=[precision])


class StopEarly(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = state.global_step == 4


def check_trainer(rank, folder):
    def train(expected, resumes=None, callbacks=(), wrap=wrap, make_scheduler=lambda optimizer: None):
        arguments = TrainingArguments(
            folder / "trainer",
            use_cpu=True,
            ddp_backend="gloo",
            num_train_epochs=1,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=ACCUMULATION,
            max_grad_norm=MAX_NORM,
            train_sampling_strategy="sequential",
            save_steps=2,
            report_to=[],
            disable_tqdm=True,
        )
        model = Network()
        optimizer = wrap(sgd(model))
        trainer = Trainer(
            model,
            arguments,
            train_dataset=[{"x": x} for x in ROWS],
            optimizers=(optimizer, make_scheduler(optimizer)),
            callbacks=[*callbacks, ddp.CO2Callback()],
        )
        steps = trainer.train(resumes).global_step
        assert isinstance(trainer.model_wrapped, DistributedDataParallel)
        assert_close(model.state_dict(), expected)
        assert_close(load_file(folder / "trainer" / f"checkpoint-{steps}" / "model.safetensors"), expected)

    train(plain_loop(rank))
    train(plain_loop(rank, restarts_after=2), resumes=str(folder / "trainer" / "checkpoint-2"))
    train(plain_loop(rank), make_scheduler=lambda optimizer: decay(optimizer.optimizer))
    train(plain_loop(rank, steps=4), callbacks=[StopEarly()])
    with pytest.raises(fl.InputError, match="optimizers: got SGD; expected a CO2"):
        train(None, wrap=lambda optimizer: optimizer)


def check_accelerate(rank, folder):
    def train(restarts_after=None, wraps_last=False):
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
        network = Network()
        co2 = optimizer = sgd(network) if wraps_last else wrap(sgd(network))
        scheduler = decay(optimizer, 2 * STEPS)  # Accelerate advances it once for each process
        model, optimizer, scheduler, loader = accelerator.prepare(network, optimizer, scheduler, DataLoader(ROWS))
        if wraps_last:
            co2 = optimizer = wrap(optimizer)
        for count, batch in enumerate(loader, 1):
            with accelerator.accumulate(model):
                accelerator.backward(model(batch)["loss"])
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if count / ACCUMULATION == restarts_after:
                accelerator.save_state(folder / "accelerate")
                accelerator.wait_for_everyone()
                accelerator.load_state(folder / "accelerate")
        co2.finish()
        return network.state_dict()

    assert_close(train(), plain_loop(rank))
    assert_close(train(wraps_last=True), plain_loop(rank))
    assert_close(train(restarts_after=2), plain_loop(rank, restarts_after=2))


def check_options_of_ddp(rank, folder):
    for option in ("static_graph", "find_unused_parameters", "gradient_as_bucket_view"):
        weights = plain_loop(rank, wrap_model=lambda model, o=option: DistributedDataParallel(model, **{o: True}))
        assert_close(weights, plain_loop(rank))


def check_ddp_is_off_only_while_co2_trains_all_parameters(rank, folder):
    network = Network()
    model = DistributedDataParallel(network)

    def averages_gradients():
        model.zero_grad()
        model(ROWS[rank::2])["loss"].backward()
        total = network[0].weight.grad.clone()
        distributed.all_reduce(total)
        return total.equal(2 * network[0].weight.grad)

    optimizers = [wrap(sgd(network[0]))]
    with pytest.warns(UserWarning, match="CO2 saves no traffic.*2.weight, 2.bias"):
        assert averages_gradients()
    optimizers.append(wrap(sgd(network[2])))
    assert not averages_gradients()
    for optimizer in optimizers:
        optimizer.finish()
    assert averages_gradients()


# The DDP of the first check is older than any CO2 of its process.
CHECKS = [
    check_ddp_is_off_only_while_co2_trains_all_parameters,
    check_options_of_ddp,
    check_lightning,
    check_trainer,
    check_accelerate,
]
