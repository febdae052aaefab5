"""The DDP hooks and CO2 beside PyTorch's all-reduce, fp16 and PowerSGD, fine-tuning MiniLM on two Gloo processes.

pip install torch transformers;  python -m benchmarks.distributed.ddp

Bytes are those of the tensors that a process hands to the collectives; with two processes that is what it sends. The
break-even bandwidth is the bytes saved over the CPU time added. It ignores that PyTorch overlaps its exchange with the
backward pass.
"""

import copy
import os
import tempfile
import time

import torch
import transformers
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks.timing import report
from examples.fine_tune_minilm import NAME, new_model, sentences
from fallline.compat import ddp

STEPS, ROWS, RATE = 16, 8, 1e-4


def power_sgd(model):
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


HOOKS = {
    "all-reduce": lambda model: model.register_comm_hook(None, default_hooks.allreduce_hook),
    "fp16 (PyTorch)": lambda model: model.register_comm_hook(None, default_hooks.fp16_compress_hook),
    "PowerSGD, rank 4 (PyTorch)": power_sgd,
    "majority vote": ddp.majority_vote,
    "top 1%": ddp.top_k,
    "DoubleSqueeze": ddp.double_squeeze,
    "CO2, 4 local steps": None,
}


def process(rank, folder):
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    transformers.logging.set_verbosity_error()
    (texts, labels), start, rows, reduced = sentences(), new_model(), {}, [0]
    tokenizer, all_reduce = transformers.AutoTokenizer.from_pretrained(NAME), torch.distributed.all_reduce
    data = {**tokenizer(texts.tolist(), padding=True, truncation=True, max_length=16, return_tensors="pt")}
    data["labels"] = torch.tensor(labels)

    def counted(tensor, *arguments, **options):
        reduced[0] += tensor.nbytes
        return all_reduce(tensor, *arguments, **options)

    def loss(model, places):
        return model(**{name: a[places] for name, a in data.items()}).loss

    torch.distributed.all_reduce = counted
    for name, register in HOOKS.items():
        module = model = copy.deepcopy(start).train()
        kind = torch.optim.SGD if name == "majority vote" else torch.optim.AdamW
        optimizer, hook, marks = kind([p for p in module.parameters() if p.requires_grad], RATE), None, []
        if register is None:
            optimizer = ddp.CO2(optimizer, local_steps=4)
        else:  # one bucket: with several, the collectives of PowerSGD's hook can run in different orders on Gloo
            hook = register(model := torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=1000))
        for step in range(STEPS):
            marks.append((time.process_time(), hook.bytes_sent if hook else reduced[0]))
            optimizer.zero_grad()
            loss(model, torch.arange(ROWS) + (2 * step + rank) * ROWS).backward()
            optimizer.step()
        marks.append((time.process_time(), hook.bytes_sent if hook else reduced[0]))
        if register is None:
            optimizer.finish()
        seconds, sent = ((last - first) / (STEPS - 4) for first, last in zip(marks[4], marks[-1], strict=True))
        with torch.no_grad():
            final = loss(module.eval(), slice(-96, None)).item() if rank == 0 else None
        rows[name] = {"MB a step": sent / 1e6, "CPU s a step": seconds, "held-out loss": final}
        saved, added = (rows["all-reduce"][column] - rows[name][column] for column in ("MB a step", "CPU s a step"))
        rows[name]["pays below, Mbit/s"] = "" if not saved else "any" if added >= 0 else f"{8 * saved / -added:.0f}"
    if rank == 0:
        report(f"MiniLM, {STEPS} steps", rows)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(process, (folder,), nprocs=2, start_method="fork")
