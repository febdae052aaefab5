"""Methods for neural networks beside their authors' code."""

from types import SimpleNamespace

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import torch

import fallline as fl
from fallline.networks.segmentation.scene_network import FreeNet
from fallline.parts.attack import worst_inputs
from fallline.recovery.learned.convex_potentials import ConvexPotential
from fallline.recovery.learned.learned_proximal_networks import ProximalMatching

from .checkouts import Repository
from .comparison import FEATURES, STEPS, TARGETS, Comparison, tensor

CONVOLUTIONS = Repository("brain-research/conv-sv", "adbd25b341ed673c8297b8306a33f4b0d61506a9")
DIRECTIONS = Repository("ayano721/2023_DCDM", "8cee1c5c0f55399990c0f73113564eda31a68264")
ATTACK = Repository("MadryLab/mnist_challenge", "3ee3643c4a8c59458d8c191b84027f4a6cbd9580")
FREENET = Repository("Z-Zheng/FreeNet", "ac0f5a35262ec867529d279a6d9c53074348767b")
FREENET_LAYERS = Repository("Z-Zheng/SimpleCV", "4fa67581441ad150e82b3aa2c394a921f74e4ecd")
PROXIMAL = Repository("ZhenghanFang/learned-proximal-networks", "cbc3cfaffb401c1491dc0edeee360fc8e760d43f")

_rng = np.random.default_rng(3)
KERNEL = _rng.normal(size=(3, 2, 2, 3))
PIXELS = _rng.uniform(size=(3, 4))
SCENE = _rng.normal(size=(3, 16, 8))
LAPLACIAN = 2 * np.eye(12) - np.eye(12, k=1) - np.eye(12, k=-1)


def our_clipped_spectra():
    for steps in (1, 2, 3):
        kernel = fl.networks.clip_conv_norm(KERNEL, (4, 5), 3.0, steps=steps)
        yield fl.networks.conv_singular_values(kernel, (4, 5))


def their_clipped_spectra(repository):
    code = repository.load("conv2d_singular_values.py", "SVD_Conv_Tensor_NP Clip_OperatorNorm_NP")
    kernel = KERNEL
    for _ in range(3):
        kernel = code.Clip_OperatorNorm_NP(kernel, (4, 5), 3.0)
        yield np.sort(code.SVD_Conv_Tensor_NP(kernel, (4, 5)), axis=None)[::-1]


def propose_direction(residual):
    """Stand in for a trained network. It is not linear, so that the scaling and the orthogonalization both matter."""
    return residual + 2 * residual**3


def our_conjugate_directions():
    for steps in range(1, STEPS + 1):
        yield fl.networks.deep_conjugate_direction(
            lambda v: LAPLACIAN @ v, TARGETS[:12], propose_direction, steps=steps
        ).x


def their_conjugate_directions(repository):
    system = repository.load("lib/conjugate_gradient.py", "ConjugateGradientSparse").ConjugateGradientSparse(LAPLACIAN)
    return [system.dcdm(TARGETS[:12], np.zeros(12), propose_direction, steps)[0] for steps in range(1, STEPS + 1)]


def attacked_losses(inputs):
    """These are convex, so that the last point of an attack, which they return, is its worst, which we return."""
    return jax.nn.logsumexp(3 * inputs @ FEATURES.T, axis=1)


def our_attack():
    for steps in range(1, 6):
        yield worst_inputs(attacked_losses, PIXELS, 0.25, steps=steps, step_size=0.07, lower=0, upper=1)[0]


def their_attack(repository):
    code = repository.load("pgd_attack.py", "LinfPGDAttack.perturb")
    gradient = jax.grad(lambda inputs: attacked_losses(inputs).sum())
    session = SimpleNamespace(run=lambda function, feed_dict: np.asarray(function(feed_dict["x"])))
    model = SimpleNamespace(x_input="x", y_input="y")
    for steps in range(1, 6):
        attack = SimpleNamespace(model=model, grad=gradient, epsilon=0.25, k=steps, a=0.07, rand=False)
        yield code.perturb(attack, PIXELS, None, session)


def copy_weights(arrays, parameters):
    for array, parameter in zip(jax.tree.leaves(arrays), parameters, strict=True):
        parameter.data = tensor(array).double().reshape(parameter.shape)


def make_freenet():
    return FreeNet(np.random.default_rng(0), bands=3, classes=3, width=12)


def our_freenet():
    return jax.nn.softmax(eqx.filter_jit(make_freenet())(jnp.asarray(SCENE)))[::5, ::7]


def their_freenet(repository):
    class Configured(torch.nn.Module):
        def __init__(self, config):
            super().__init__()
            defaults = self.config = {}
            self.set_defalut_config()  # their spelling
            self.config = SimpleNamespace(**defaults | config)

    layers = FREENET_LAYERS.load(
        "simplecv/module/se_block.py", "SEBlock", GlobalAvgPool2D=lambda: torch.nn.AdaptiveAvgPool2d(1)
    )
    names = "conv3x3_gn_relu downsample2x repeat_block FreeNet"
    code = repository.load("module/freenet.py", names, CVModule=Configured, SEBlock=layers.SEBlock)
    model = code.FreeNet({"in_channels": 3, "num_classes": 3, "reduction_ratio": 12 / 96}).eval()

    ours = make_freenet()
    encoder = list(zip([ours.stem, *ours.down], ours.attention, ours.stages, strict=True))
    copy_weights([encoder, ours.lateral, ours.smooth[::-1], ours.head], model.parameters())
    return model(tensor(SCENE[None]))[0].permute(1, 2, 0)[::5, ::7].tolist()


CLEAN = FEATURES[:STEPS]
NOISY = CLEAN + 0.3 * FEATURES[-STEPS:]


def make_potential():
    potential = ConvexPotential(np.random.default_rng(0), (4,), hidden=5, layers=2, sharpness=2.0, convexity=0.0)
    potential.biases[0][:] = 0  # Their first layer has no bias.
    return potential


def our_proximal_matching():
    return ProximalMatching(CLEAN, 0.3, 1 / 4.0, STEPS, NOISY).losses(make_potential(), (CLEAN, NOISY))


def their_proximal_matching(repository):
    model = repository.load("exps/laplacian/network.py", "LPN").LPN(4, 5, layers=1, beta=2.0)
    loss = repository.load("lpn/utils/utils.py", "exp_func ExpDiracSrgt").ExpDiracSrgt(4.0)
    ours = make_potential()
    copy_weights([ours.skips[0].T, ours.mixing[0].T, ours.mixing[1]], model.lin.parameters())
    copy_weights([ours.skips[1].T, ours.biases[1], np.zeros(4), np.zeros(1)], model.res.parameters())
    return [loss(model(tensor([noisy])), tensor([clean])).item() for noisy, clean in zip(NOISY, CLEAN, strict=True)]


COMPARISONS = [
    Comparison(
        "conv-singular-values", "spectra after each clip", CONVOLUTIONS, our_clipped_spectra, their_clipped_spectra
    ),
    Comparison(
        "deep-conjugate-direction", "iterates", DIRECTIONS, our_conjugate_directions, their_conjugate_directions
    ),
    Comparison("robust-training", "an attack with constant steps", ATTACK, our_attack, their_attack),
    Comparison("freenet", "the network's output", FREENET, our_freenet, their_freenet),
    Comparison(
        "learned-proximal-networks", "a dense network's loss", PROXIMAL, our_proximal_matching, their_proximal_matching
    ),
]
