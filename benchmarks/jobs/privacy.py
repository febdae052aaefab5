"""Private training beside DP-SGD in Opacus, under the same definition of ε: one example is replaced."""

import functools

import fallline as fl
from benchmarks.jobs.classifier import error_rate, initial_weights, losses
from benchmarks.jobs.data import KANNADA, TEST_SIZE, on_images, small_images
from benchmarks.jobs.registry import compare
from benchmarks.jobs.workers import split_unevenly

EPSILON = 3.0
DELTA = 1e-5
SAMPLE_SIZE = 1000  # of a round, as the documentation of `diff2` advises

# The best of the paper's form on the development data, of the steps 0.1, 0.3, 1 and 3 and the periods 2, 5 and 25.
PAPER_STEP_SIZE = 1.0
PAPER_RESTART = 5

# The peer's best of 13 settings on the development data.
PEER_BATCH_SIZE = 500
PEER_PASSES = 50
PEER_STEP_SIZE = 2.0


@functools.cache
def calibrate_noise(sample_rate, steps):
    """Return the peer's noise over its clipping norm. Opacus's own accountants cover only the removal of an example."""
    import dp_accounting

    def make_accountant():
        return dp_accounting.pld.PLDAccountant(dp_accounting.NeighboringRelation.REPLACE_ONE, 1e-3)

    def describe_run(noise):
        step = dp_accounting.PoissonSampledDpEvent(sample_rate, dp_accounting.GaussianDpEvent(noise))
        return dp_accounting.SelfComposedDpEvent(step, steps)

    bracket = dp_accounting.ExplicitBracketInterval(1, 20)
    return dp_accounting.calibrate_dp_mechanism(make_accountant, describe_run, EPSILON, DELTA, bracket, tol=1e-3)


def train_with_opacus(weights, images, labels, seed):
    """Return the weights after DP-SGD. Like ours, it clips at 1, and its step falls to 0 over the second half."""
    import opacus
    import torch
    from torch import nn

    torch.manual_seed(seed)
    first, second = (nn.Linear(*matrix.shape) for matrix, _ in weights)
    for layer, (matrix, bias) in zip((first, second), weights, strict=True):
        layer.load_state_dict({"weight": torch.tensor(matrix.T), "bias": torch.tensor(bias)})
    network = opacus.GradSampleModule(nn.Sequential(first, nn.ReLU(), second))
    images = torch.tensor(images)
    labels = torch.tensor(labels).long()

    sample_rate = PEER_BATCH_SIZE / len(labels)
    steps = round(PEER_PASSES / sample_rate)
    optimizer = opacus.optimizers.DPOptimizer(
        torch.optim.SGD(network.parameters(), PEER_STEP_SIZE),
        noise_multiplier=calibrate_noise(sample_rate, steps),
        max_grad_norm=1.0,
        expected_batch_size=PEER_BATCH_SIZE,
    )
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = PEER_STEP_SIZE * min(2 * (1 - step / steps), 1)
        is_sampled = torch.rand(len(labels)) < sample_rate
        optimizer.zero_grad()
        nn.functional.cross_entropy(network(images[is_sampled]), labels[is_sampled]).backward()
        optimizer.step()
    return [(layer.weight.detach().numpy().T, layer.bias.detach().numpy()) for layer in (first, second)]


def private_training_job(X, y, seed, restart):
    """Ten clients trust their server, which adds the noise. The peer has all their rows in one place."""
    X = small_images(X)
    images = X[:-TEST_SIZE]
    labels = y[:-TEST_SIZE]
    clients = split_unevenly(images, labels, seed)

    def ours(paper=False):
        if paper:
            method = fl.distributed.diff2(PAPER_STEP_SIZE, EPSILON, DELTA, restart=PAPER_RESTART, paper=True)
        else:
            sample_rate = SAMPLE_SIZE / len(labels)
            method = fl.distributed.diff2(epsilon=EPSILON, delta=DELTA, restart=restart, sample_rate=sample_rate)
        return fl.federated.train(losses, initial_weights(seed), clients, method, held_out=0, key=seed).common

    def peer():
        return train_with_opacus(initial_weights(seed), images, labels, seed)

    return ours, peer, functools.partial(error_rate, X, y)


# For a network, the default is to restart in every round, which makes the method DP-SGD.
compare(
    "diff2",
    "privacy at ε = 3",
    "error rate",
    "DP-SGD in Opacus",
    **on_images(private_training_job, None, new=KANNADA),
    size="images",
    imports="torch._dynamo opacus dp_accounting fallline.federated",
    has_paper_form=True,
)
compare(
    "diff2",
    "differences of a network's gradients, with four restarts",
    "error rate",
    "DP-SGD in Opacus",
    **on_images(private_training_job, 25, new=KANNADA),
    is_limit=True,
    imports="torch._dynamo opacus dp_accounting fallline.federated",
)
