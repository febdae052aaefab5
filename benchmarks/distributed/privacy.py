"""Gradients that are clipped example by example beside jax-privacy and Opacus, and ε beside dp-accounting.

pip install jax-privacy opacus dp-accounting;  taskset -c 0 python -m benchmarks.distributed.privacy
"""

import functools
import time
import warnings

import dp_accounting as dp
import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from jax_privacy.clipping import clipped_grad
from opacus.grad_sample import GradSampleModule, GradSampleModuleFastGradientClipping
from opacus.optimizers import DPOptimizer, DPOptimizerFastGradientClipping
from opacus.utils.fast_gradient_clipping_utils import DPLossFastGradientClipping

from benchmarks.timing import interleaved, report
from fallline.distributed.privacy import Releases, clipped_gradient, epsilon_of

torch.set_num_threads(1)
warnings.filterwarnings("ignore", "Full backward hook")


def losses(x, batch):
    return optax.softmax_cross_entropy_with_integer_labels(jnp.tanh(batch[0] @ x[0] + x[1]) @ x[2] + x[3], batch[1])


def opacus(x, batch, is_ghost):
    model = torch.nn.Sequential(torch.nn.Linear(*x[0].shape), torch.nn.Tanh(), torch.nn.Linear(*x[2].shape))
    for parameter, a in zip(model.parameters(), x, strict=True):
        parameter.data = torch.tensor(np.array(a).T.copy())
    rows, labels = torch.tensor(np.array(batch[0])), torch.tensor(np.array(batch[1])).long()
    model = GradSampleModuleFastGradientClipping(model, max_grad_norm=1.0) if is_ghost else GradSampleModule(model)
    kind, loss = DPOptimizerFastGradientClipping if is_ghost else DPOptimizer, torch.nn.CrossEntropyLoss()
    optimizer = kind(
        torch.optim.SGD(model.parameters()), noise_multiplier=0, max_grad_norm=1.0, expected_batch_size=len(rows)
    )
    loss = DPLossFastGradientClipping(model, optimizer, loss) if is_ghost else loss

    def run():
        optimizer.zero_grad()
        loss(model(rows), labels).backward()
        optimizer.pre_step()
        return [parameter.grad.numpy().T for parameter in model.parameters()]

    return run


def clipping(n, inputs, hidden, outputs):
    draw, shapes = np.random.default_rng(0), [(inputs, hidden), (hidden,), (hidden, outputs), (outputs,)]
    x = [jnp.asarray(draw.normal(size=shape) / shape[0] ** 0.5) for shape in shapes]
    batch = jnp.asarray(draw.normal(size=(n, inputs))), jnp.asarray(draw.integers(outputs, size=n))

    def compiled(fn):
        fn = jax.jit(lambda x, batch, fn=fn: fn(x, batch))
        return lambda: jax.block_until_ready(fn(x, batch))

    theirs = functools.partial(clipped_grad, lambda x, rows: losses(x, rows).sum(), l2_clip_norm=1.0, normalize_by=n)
    runs = {
        "fallline": compiled(lambda x, batch: clipped_gradient(losses, x, batch, 1.0)),
        "jax-privacy": compiled(theirs()),
        "jax-privacy, microbatches of 32": compiled(theirs(microbatch_size=32)),
        "opacus": opacus(x, batch, False),
        "opacus, ghost clipping": opacus(x, batch, True),
    }
    for run in runs.values():
        np.testing.assert_allclose(run()[0], runs["fallline"]()[0], atol=1e-6)
    seconds = interleaved(runs, rounds=7, warm=0, pick=min, clock=time.process_time)
    report(f"{n} rows, network {inputs}-{hidden}-{outputs}: milliseconds", {k: 1e3 * t for k, t in seconds.items()})


def accounts():
    rows = {}
    for z, times in (40.0, 100), (5.0, 100):
        theirs = dp.pld.PLDAccountant().compose(dp.GaussianDpEvent(z), times)
        rows[f"{times} releases, z = {z}"] = epsilon_of([Releases(z, times)]), theirs.get_epsilon(1e-5)
    for z, times in (1.0, 900), (8.0, 900):
        theirs = dp.rdp.RdpAccountant(range(2, 64), dp.NeighboringRelation.REPLACE_ONE)
        theirs.compose(dp.SampledWithoutReplacementDpEvent(1000, 20, dp.GaussianDpEvent(z)), times)
        rows[f"{times} releases on 2 %, z = {z}"] = epsilon_of([Releases(z, times, 0.02)]), theirs.get_epsilon(1e-5)
    report("epsilon at delta = 1e-5: fallline, dp-accounting", {k: f"{a:.6f}, {b:.6f}" for k, (a, b) in rows.items()})


if __name__ == "__main__":
    for sizes in (4096, 9, 8, 2), (1024, 64, 32, 10), (256, 784, 128, 10):
        clipping(*sizes)
    accounts()
