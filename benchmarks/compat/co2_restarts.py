"""CO2 with workers that are killed, and restarted by `torchrun`, beside unbroken runs. Needs Linux and root.

    python -m benchmarks.compat.co2_restarts [FOLDER]

The workers train the transformer of `ddp_hooks` in a network namespace. A step has the same 24 examples however many
workers share them. Only the first worker writes a checkpoint, every 50 steps, and all workers load it. `torchrun` forks
its workers, which saves their imports. Finished runs are kept in FOLDER, so that an interrupted benchmark continues.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from torch import distributed
from torch.distributed import run as torchrun
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from benchmarks.compat.ddp_hooks import HELD_OUT, WARM_UP, Transformer, namespace, text_pieces
from benchmarks.timing import report
from fallline import distributed as fd
from fallline.compat import ddp

STEPS = 400
WIDTH = 32
TOTAL_BATCH = 24
CHECKPOINT_INTERVAL = 50
SEEDS = 1

# For each title: the workers of each launch of `torchrun`, and for some steps the rank that is killed after them.
SCENARIOS = {
    "2 workers": ([2], {}),
    "2 workers, one killed three times": ([2], {113: 1, 207: 0, 309: 1}),
    "3 workers": ([3], {}),
    "3 workers, of which 2 go on from step 200": ([3, 2], {213: 2}),
}


def train(folder, scenario, seed):
    """Run one worker, from the checkpoint if there is one."""
    torch.set_flush_denormal(True)
    distributed.init_process_group("gloo")
    rank = distributed.get_rank()
    torch.manual_seed(seed)
    model = Transformer(WIDTH)
    optimizer = ddp.CO2(torch.optim.AdamW(model.parameters(), 0.01, fused=True), codec=fd.TopK(density=0.04))
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / WARM_UP, 1 - step / STEPS))

    parts = model, optimizer, scheduler
    checkpoint = folder / "checkpoint.pt"
    if checkpoint.exists():
        for part, state in zip(parts, torch.load(checkpoint), strict=True):
            part.load_state_dict(state)

    pieces = text_pieces()
    _, victims = SCENARIOS[scenario]
    for step in range(scheduler.last_epoch + 1, STEPS + 1):
        rows = np.random.default_rng([seed, step]).integers(HELD_OUT, len(pieces), TOTAL_BATCH)
        optimizer.zero_grad()
        model(pieces[rows[rank :: distributed.get_world_size()]]).backward()
        optimizer.step()
        scheduler.step()
        if rank == 0 and step % CHECKPOINT_INTERVAL == 0:
            torch.save([part.state_dict() for part in parts], folder / "partial.pt")
            (folder / "partial.pt").replace(checkpoint)
        if victims.get(step) == rank and not (folder / f"{step}.killed").exists():
            (folder / f"{step}.killed").touch()
            signal.raise_signal(signal.SIGKILL)

    optimizer.finish()
    if rank == 0:
        with torch.no_grad():
            result = {"loss": float(model(pieces[:HELD_OUT])), "kills": len(list(folder.glob("*.killed")))}
        (folder / "result.json").write_text(json.dumps(result))
    distributed.barrier()


def measure(root, scenario, seed):
    """Return the result of a run, which is made unless its folder has one."""
    folder = root / f"{scenario}, seed {seed}"
    launches, victims = SCENARIOS[scenario]

    def launch(workers, restarts):
        options = f"--standalone --local-addr=127.0.0.1 --nproc-per-node={workers} --max-restarts={restarts}"
        script = [__file__, "--worker", str(folder), scenario, str(seed)]
        torchrun.main([*options.split(), "--start-method=fork", "--run-path", *script])

    if not (folder / "result.json").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        for workers in launches[:-1]:
            with contextlib.suppress(ChildFailedError):
                launch(workers, restarts=0)
        launch(launches[-1], restarts=len(victims))
    return json.loads((folder / "result.json").read_text())


def measure_all(root):
    gc.freeze()  # or each worker would copy the memory of all imports as it collects garbage
    rows = {}
    for scenario, (launches, _) in SCENARIOS.items():
        runs = [measure(root, scenario, seed) for seed in range(SEEDS)]
        unbroken = [measure(root, f"{launches[0]} workers", seed) for seed in range(SEEDS)]
        ratios = [run["loss"] / reference["loss"] for run, reference in zip(runs, unbroken, strict=True)]
        rows[scenario] = {
            "kills in a run": min(run["kills"] for run in runs),
            "held-out loss by seed": ", ".join(f"{run['loss']:.3f}" for run in runs),
            "above the unbroken run, %": ", ".join(f"{100 * (ratio - 1):.1f}" for ratio in ratios),
        }
    report("CO2, TopK(density=0.04)", rows, limit="within 2% of the unbroken run")


def main(arguments):
    match arguments:
        case ["--worker", folder, scenario, seed]:
            train(Path(folder), scenario, int(seed))
        case ["--inside", folder]:
            measure_all(Path(folder))
        case _:
            settings = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
            with tempfile.TemporaryDirectory() as temporary, namespace() as inside:
                folder = arguments[0] if arguments else temporary
                command = [*inside, sys.executable, "-m", __spec__.name, "--inside", folder]
                subprocess.run(command, env=os.environ | settings, check=True)


if __name__ == "__main__":
    main(sys.argv[1:])
