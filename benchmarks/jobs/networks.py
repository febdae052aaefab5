"""Training, pruning and inspecting networks."""

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.data import TEST_SIZE, TRAINING_SIZE, fashion, not_mnist, on_images, on_regressions, small_images
from benchmarks.jobs.registry import compare


def small_network_job(X, y, seed):
    """Standardized columns and targets; a quarter of the rows is held out."""
    n = round(0.75 * len(y))

    def ours():
        from fallline.networks import convex_relu

        return np.ravel(convex_relu(X[:n], y[:n], key=seed).model(X[n:]))

    def peer():
        from sklearn.neural_network import MLPRegressor

        return MLPRegressor(max_iter=2000, random_state=seed).fit(X[:n], y[:n]).predict(X[n:])

    return ours, peer, lambda guess: np.sqrt(np.mean((guess - y[n:]) ** 2))


def layer_spectra_job(names_and_sides):
    """All singular values with circular padding. Their squares must add up to those of the layer's matrix."""
    from huggingface_hub import hf_hub_download
    from safetensors.numpy import load_file

    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    layers = [(weights[f"{name}.weight"], (side, side)) for name, side in names_and_sides]

    def ours():
        from fallline.networks import conv_singular_values

        return [np.asarray(conv_singular_values(kernel, shape, layout="OIHW")) for kernel, shape in layers]

    def peer():
        return [np.linalg.svd(np.fft.fft2(k, shape).transpose(2, 3, 0, 1), compute_uv=False) for k, shape in layers]

    def error(spectra):
        exact = [np.prod(shape) * np.sum(np.float64(kernel) ** 2) for kernel, shape in layers]
        return max(
            1e-4,
            *(abs(np.sum(np.float64(values) ** 2) / total - 1) for values, total in zip(spectra, exact, strict=True)),
        )

    return ours, peer, error


def hardening_job(X, y, seed, radius, passes):
    """The same loop in PyTorch with seven steps of attack on either side; the test has 40 steps of the plain attack."""
    import torch
    from torch import nn

    X = torch.tensor(X)
    y = torch.tensor(y).long()

    training_size = len(y) - TEST_SIZE

    def loss(model, x, y):
        return nn.functional.cross_entropy(model(x), y)

    def worst(model, x, y, steps):
        z = (x + radius * (2 * torch.rand_like(x) - 1)).clamp(0, 1)
        for _ in range(steps):
            (slope,) = torch.autograd.grad(loss(model, z.requires_grad_(), y), z)
            z = (z.detach() + 2.5 * radius / steps * slope.sign()).clamp(x - radius, x + radius).clamp(0, 1)
        return z

    def train(loss):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
        optimizer = torch.optim.Adam(model.parameters(), 2e-3)
        for _ in range(passes):
            for rows in torch.randperm(training_size).reshape(-1, 50):
                value = loss(model, X[rows], y[rows])
                optimizer.zero_grad()
                value.backward()
                optimizer.step()
        return model

    def ours():
        from fallline.networks import adversarial

        return train(adversarial(loss, radius, lower=0, upper=1))

    def error_rate(model):
        attacked = worst(model, X[training_size:], y[training_size:], 40)
        return float((model(attacked).argmax(1) != y[training_size:]).float().mean())

    return ours, lambda: train(lambda model, x, y: loss(model, worst(model, x, y, 7), y)), error_rate


def train_perceptron(X, y, width, seed):
    from sklearn.neural_network import MLPClassifier

    return MLPClassifier((width,), learning_rate_init=5e-3, max_iter=10, random_state=seed).fit(
        X[:TRAINING_SIZE], y[:TRAINING_SIZE]
    )


def one_shot_pruning_job(X, y, seed, width):
    """A trained network 196–`width`–10 loses 80% of its weights, without retraining. Ours sees 1,000 images."""
    import torch
    from torch.nn.utils import prune

    trained = train_perceptron(small_images(X), y, width, seed)
    X = torch.tensor(small_images(X))
    model = torch.nn.Sequential(torch.nn.Linear(196, width), torch.nn.ReLU(), torch.nn.Linear(width, 10))
    for layer, weights, bias in zip(model[::2], trained.coefs_, trained.intercepts_, strict=True):
        layer.load_state_dict({"weight": torch.tensor(weights.T), "bias": torch.tensor(bias)})

    def ours(paper=False):
        data = None if paper else list(X[:1000].split(100))
        return fl.networks.prune(model, 0.8, data=data, paper=paper).model

    def peer():
        prune.global_unstructured([(layer, "weight") for layer in model[::2]], prune.L1Unstructured, amount=0.8)
        return model

    return ours, peer, lambda pruned: np.mean(pruned(X[TRAINING_SIZE:]).argmax(1).numpy() != y[TRAINING_SIZE:])


def matching_job(X, y, seed, width):
    """A partner for each hidden unit of two training runs. The error is 1 minus their mean correlation."""
    X = small_images(X)
    networks = [train_perceptron(X, y, width, 2 * seed + k) for k in range(2)]
    layers = [np.maximum(X @ network.coefs_[0] + network.intercepts_[0], 0) for network in networks]

    def correlate():
        return np.nan_to_num(np.corrcoef(*layers, rowvar=False)[:width, width:])

    def peer():
        from scipy.optimize import linear_sum_assignment

        first, second = (np.float32(layer - layer.mean(axis=0)) for layer in layers)
        products = first.T @ second
        norms = np.outer(*(np.sqrt(np.einsum("ij,ij->j", layer, layer)) for layer in (first, second)))
        return linear_sum_assignment(np.nan_to_num(products / norms), maximize=True)[1]

    return (
        lambda: fl.landscape.match_units(*layers).one_to_one.partners,
        peer,
        lambda partners: 1 - np.mean((partners >= 0) * correlate()[np.arange(width), partners]),
    )


def stability_job(images):
    """The largest step size at which SGD on single rows is stable in the mean square, for a linear fit of images."""
    X = np.float64(images)

    def ours():
        found = fl.landscape.dynamical_stability(
            lambda w, X: X @ w, np.ones(784), X, X.sum(axis=1), step_size=1e-3, batch_size=1
        )
        return float(found.largest_step)

    def peer():
        left, values, _ = np.linalg.svd(X, full_matrices=False)
        squares = np.array([np.outer(row, row) / np.hypot.outer(values, values) for row in left * values])
        return np.linalg.norm(squares.reshape(len(X), -1), 2) ** -2

    return ours, peer, lambda step: max(abs(step / peer() - 1), 0.01)


def polishing_job(X, y, seed):
    """The minimum of a network of four ReLUs with weight decay on a third of the rows, from a random start."""
    jax.config.update("jax_enable_x64", True)
    n = len(y) // 3
    rows = np.c_[X[:n], np.ones(n)]
    start = np.random.default_rng(seed).normal(0, 0.3, 4 * rows.shape[1] + 4)

    def loss(w):
        return jnp.mean((jax.nn.relu(rows @ w[4:].reshape(-1, 4)) @ w[:4] - y[:n]) ** 2) + 0.01 * w @ w

    def peer():
        from scipy.optimize import minimize

        return minimize(jax.jit(jax.value_and_grad(loss)), start, jac=True, method="L-BFGS-B").x

    return lambda: fl.minimize(loss, peer(), fl.landscape.polish()).x, peer, loss


def on_wider_networks(job):
    """Return the data sets of `job(pixels, labels, seed, width)`, as keywords of `compare`. The width is scaled."""
    count = TRAINING_SIZE + TEST_SIZE
    return {
        "development": ("Fashion-MNIST", lambda seed: job(*fashion(count, seed), seed, 128)),
        "new": ("notMNIST", lambda scale, seed: job(*not_mnist(count, seed), seed, 128 * scale)),
        "size": "hidden units",
    }


compare(
    "convex-relu-training",
    "a small network",
    "held-out RMSE",
    "MLPRegressor",
    **on_regressions(small_network_job),
    repetitions=20,  # since a split has only 150 test rows
    size="rows",
    imports="sklearn.neural_network",
)
compare(
    "conv-singular-values",
    "spectra of ResNet-18",
    "relative error, from 0.0001 on",
    "NumPy's fft2 and svd",
    development=(
        "a layer of each stage",
        lambda _seed: layer_spectra_job([(f"layer{k + 1}.1.conv1", 56 >> k) for k in range(4)]),
    ),
    new=(
        "two other layers",
        lambda scale, _seed: layer_spectra_job(
            [(f"layer{k + 1}.1.conv2", round(32 * scale**0.5) >> k) for k in range(2)]
        ),
    ),
    repetitions=1,
    size="pixels",
)
compare(
    "robust-training",
    "adversarial training",
    "error rate under attack",
    "a PGD loop in PyTorch",
    **on_images(hardening_job, 0.1, 8),
    size="images",
    imports="torch._dynamo",
)
compare(
    "global-magnitude-pruning",
    "pruning without retraining",
    "error rate",
    "torch.nn.utils.prune",
    **on_wider_networks(one_shot_pruning_job),
    order=3,
    imports="torch._dynamo sklearn.neural_network",
    call="networks.prune(data=...)",
    has_paper_form=True,
)
compare(
    "convergent-learning",
    "matching units",
    "1 − mean correlation",
    "SciPy's linear_sum_assignment",
    **on_wider_networks(matching_job),
    repetitions=1,
    order=2,
    imports="sklearn.neural_network",
    call="landscape.match_units",
)
compare(
    "dynamical-stability",
    "the largest stable step",
    "relative error, from 0.01 on",
    "the closed form in NumPy",
    development=("Fashion-MNIST", lambda seed: stability_job(fashion(40, seed)[0])),
    new=("notMNIST", lambda scale, seed: stability_job(not_mnist(20 * scale, seed)[0])),
    repetitions=1,
    size="images",
    order=3,
)
compare(
    "relu-local-optimality",
    "`polish` after L-BFGS",
    "objective",
    "SciPy's L-BFGS-B",
    **on_regressions(polishing_job),
    size="rows",
    imports="scipy.optimize",
    call="landscape.polish",
)
