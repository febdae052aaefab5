"""`spectrum` beside PyHessian on two networks trained on Fashion-MNIST, and its memory on DistilGPT2.

    python -m benchmarks.diagnosis.spectrum [cnn | transformer | distilgpt2]

Both tools get their defaults, and compute the three largest eigenvalues, the trace and the density on 256 images. Each
figure is a mean over five seeds. The reference has its ends from SciPy's `eigsh`, its trace from 20 eigenvalues and 300
probes outside their subspace, and its density from three more of PyHessian's runs. The error of a density is its
earth mover's distance on the bins of `plot()`, relative to the largest eigenvalue. Times are CPU times on one thread.
"""

from __future__ import annotations

import sys
import warnings
from unittest import mock

import numpy as np
import pyhessian
import scipy.sparse.linalg
import torch
import transformers
from torch import nn

import fallline as fl
from benchmarks.diagnosis.pretrained import measured
from benchmarks.fashion import images_and_labels
from benchmarks.recording import record_part
from benchmarks.timing import timed

SEEDS = range(5)
CRITERION = nn.CrossEntropyLoss()


def cnn():
    def block(inputs, outputs):
        return nn.Conv2d(inputs, outputs, 3, 2, 1), nn.BatchNorm2d(outputs), nn.ReLU()

    return nn.Sequential(*block(1, 16), *block(16, 32), *block(32, 32), nn.Flatten(), nn.Linear(512, 10))


class Transformer(nn.Module):
    """Two layers of attention between 16 patches."""

    def __init__(self):
        super().__init__()
        self.patches = nn.Conv2d(1, 32, 7, 7)
        self.positions = nn.Parameter(0.1 * torch.randn(16, 32))
        layers = (nn.TransformerEncoderLayer(32, 2, 64, activation="gelu", batch_first=True) for _ in range(2))
        self.layers = nn.Sequential(*layers)
        self.head = nn.Linear(32, 10)

    def forward(self, images):
        return self.head(self.layers(self.patches(images).flatten(2).mT + self.positions).mean(1))


def loss(model, batch):
    return CRITERION(model(batch[0]), batch[1])


def train(model):
    """Train on 30,000 images, and return 256 of them."""
    images, labels = images_and_labels("train")
    images, labels = torch.tensor(images[:30_000]).reshape(-1, 1, 28, 28), torch.tensor(labels[:30_000]).long()
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
    for batch in zip(images.split(64), labels.split(64), strict=True):
        optimizer.zero_grad()
        loss(model, batch).backward()
        optimizer.step()
    model.eval()
    return images[:256], labels[:256]


def removed_eig(matrix, eigenvectors):
    """`torch.eig` of a symmetric matrix, which PyHessian calls and PyTorch no longer has."""
    values, vectors = torch.linalg.eigh(matrix)
    return values[:, None], vectors


def analyze_by_pyhessian(model, batch):
    model.zero_grad()
    return pyhessian.hessian(model, CRITERION, data=batch, cuda=False)


def compute_reference(model, batch):
    """Return the three largest eigenvalues, the smallest, the trace with its error, and a quadrature of the density."""
    weights = list(model.parameters())
    gradient = torch.cat([g.ravel() for g in torch.autograd.grad(loss(model, batch), weights, create_graph=True)])

    def product(v):
        parts = torch.autograd.grad(gradient, weights, torch.tensor(v).float().ravel(), retain_graph=True)
        return torch.cat([part.ravel() for part in parts]).double().numpy()

    size = len(gradient)
    operator = scipy.sparse.linalg.LinearOperator((size, size), product, dtype=float)
    random = np.random.default_rng(0)
    values, vectors = scipy.sparse.linalg.eigsh(operator, 20, which="LA", tol=1e-4, v0=random.normal(size=size))
    (smallest,), _ = scipy.sparse.linalg.eigsh(operator, 1, which="SA", tol=1e-4, v0=random.normal(size=size))
    probes = random.choice([-1.0, 1.0], (300, size))
    samples = [probe @ product(probe) for probe in probes - probes @ vectors @ vectors.T]
    trace = values.sum() + np.mean(samples), np.std(samples, ddof=1) / np.sqrt(len(samples))
    return values[:-4:-1], smallest, trace, analyze_by_pyhessian(model, batch).density(n_v=3)


def compare(make):
    torch.manual_seed(0)
    model = make()
    batch = train(model)
    largest, smallest, (trace, trace_error), quadrature = compute_reference(model, batch)

    def by_pyhessian():
        module = sys.modules["pyhessian.hessian"]
        with mock.patch.object(module, "hessian_vector_product", wraps=module.hessian_vector_product) as product:
            analysis = analyze_by_pyhessian(model, batch)
            return analysis.eigenvalues(top_n=3)[0], np.mean(analysis.trace()), analysis.density(), product.call_count

    def count_in_bins(nodes, weights, edges):
        counts, _ = np.histogram(np.clip(np.ravel(nodes), edges[0], edges[-1]), edges, weights=np.ravel(weights))
        return counts / counts.sum()

    def score(seconds, products, top, lowest, found_trace, fractions, edges):
        distance = np.abs(np.cumsum(fractions - count_in_bins(*quadrature, edges))) @ np.diff(edges)
        return {
            "products": products,
            "seconds": seconds,
            "error of the largest three": np.max(np.abs(top / largest - 1)),
            "of the smallest": abs(lowest / smallest - 1),
            "of the trace": abs(found_trace / trace - 1),
            "of the density": distance / largest[0],
        }

    scores = {"fallline": [], "PyHessian": []}
    for seed in SEEDS:
        seconds, ours = timed(lambda seed=seed: fl.diagnosis.spectrum(loss, model, [batch], count=(3, 1), key=seed))
        edges = ours.bin_edges
        found = ours.products, ours.largest, ours.smallest[0], ours.trace.value, ours.density * np.diff(edges)
        scores["fallline"].append(score(seconds, *found, edges))
        print(ours)

        torch.manual_seed(seed)
        seconds, (top, peer_trace, (nodes, weights), products) = timed(by_pyhessian)
        found = products, top, np.min(nodes), peer_trace, count_in_bins(nodes, weights, edges)
        scores["PyHessian"].append(score(seconds, *found, edges))

    print("reference:", largest, smallest, trace, "±", trace_error)
    return {
        tool: {name: float(f"{np.mean([row[name] for row in rows]):.3g}") for name in rows[0]}
        for tool, rows in scores.items()
    }


def measure_distilgpt2():
    """Memory is the peak above that of the model at rest, with activations. It needs Linux."""
    model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    tokenizer = transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2")
    text = "A saddle point is a point at which the gradient vanishes, although the loss falls in some directions."
    tokens = tokenizer(text, return_tensors="pt")["input_ids"]
    model(tokens)  # loads the weights, which are mapped from their file

    def run():
        return fl.diagnosis.spectrum(lambda model, tokens: model(tokens, labels=tokens).loss, model, [tokens])

    found, seconds, copies = measured(run, model)
    print(found)
    row = {"products": found.products, "seconds": seconds, "converged": found.converged}
    return {"fallline": row | {"extra copies of the weights": round(copies, 1)}}


def main() -> None:
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    parts = {
        "cnn": ("CNN with batch normalization", lambda: compare(cnn)),
        "transformer": ("transformer", lambda: compare(Transformer)),
        "distilgpt2": ("DistilGPT2, one sentence", measure_distilgpt2),
    }
    for name in sys.argv[1:] or parts:
        title, run = parts[name]

        # PyHessian needs second derivatives of attention, which the fused kernel lacks.
        with nn.attention.sdpa_kernel(nn.attention.SDPBackend.MATH), mock.patch.object(torch, "eig", removed_eig):
            rows = run()
        print(title, rows)
        record_part({title: rows})


if __name__ == "__main__":
    main()
