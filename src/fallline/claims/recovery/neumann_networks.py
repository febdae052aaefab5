"""Neumann networks: the identity behind them, digits from few or missing pixels, and blurred photographs."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Float

from ...parts.nets import ConvNet
from ...problems.digits import IMAGE_SIDE, digits
from ...recovery.learned.gram import Gram
from ...recovery.learned.neumann_networks import Restorer, Unrolled, neumann_networks
from ...recovery.operators import Dense
from ..claim import Built, Check, Claim, Measured, Scale, Track
from ..effects import Effects, difference
from ..seeds import shifted
from . import photographs

__all__ = ["CLAIMS"]

ETA = 0.3
BLOCKS = 6


def _build_identity(scale: Scale, seeds: int) -> Built:
    """Build orthonormal rows X, and signals Uc of one subspace."""
    rng = np.random.default_rng(shifted(0))
    x = np.linalg.qr(rng.standard_normal((20, 10)))[0].T
    u = np.linalg.qr(rng.standard_normal((20, 3)))[0]
    signals = rng.standard_normal((seeds, 3)) @ u.T
    min_singular_value = float(np.linalg.svd(x @ u, compute_uv=False)[-1])
    error = float(np.max(np.abs(x @ x.T - np.eye(10))))
    return {"x": x, "u": u, "signals": signals}, [
        Check("XXᵀ − I", error, "<=", 1e-12),
        Check("smallest singular value of XU", min_singular_value, ">=", 0.01),
    ]


def _measure_identity(track: Track, x: Any, u: Any, signals: Any, with_map: bool) -> Measured:
    """Measure the largest distance of β̂ − β from −(1 − η)^{B+1} XᵀXβ."""
    remainder = (1 - ETA) ** (BLOCKS + 1)
    scale = with_map / (BLOCKS + 1 - (1 - remainder) / ETA)
    r = jnp.asarray(-scale * (np.eye(20) - x.T @ x) @ u @ np.linalg.pinv(x @ u) @ x)
    gram = Gram(Dense(x))
    model = Unrolled(lambda b: r @ b, np.log(ETA), "neumann", BLOCKS)
    errors = [
        model(gram, gram.back_project(Dense(x), jnp.asarray(x @ beta))) - beta for beta in track(signals, "signals")
    ]
    return {"off": float(np.max(np.abs(np.stack(errors) + remainder * signals @ x.T @ x)))}


IDENTITY = Claim(
    name="one-subspace",
    statement="For signals of one subspace and XXᵀ = I there is a linear R with which the error of the network is "
    "−(1 − η)^{B+1} XᵀXβ.",
    refuted_by="an entry of the error that differs from that by more than 1e-10.",
    kind="bound",
    source="the theorem on unions of subspaces, for one of them",
    tolerance="1e-10: an identity, up to rounding in float64.",
    seeds={Scale.SMOKE: 3, Scale.SMALL: 10, Scale.FULL: 100},
    build=_build_identity,
    measure=_measure_identity,
    method={"with_map": True},
    control={"with_map": False},
    differs="R = 0",
    judge=lambda measured: [Check("largest difference", measured["off"], "<=", 1e-10)],
)


TASKS = ("16 random sums", "center missing")
FORMS = {
    "neumann": ("neumann", 6),
    "preconditioned": ("preconditioned", 6),
    "gradient descent": ("gradient descent", 6),
    "direct network": ("gradient descent", 1),
}


def _measurement_matrix(task: str) -> Float[np.ndarray, "m 64"]:
    if task == TASKS[0]:
        return np.random.default_rng(shifted(0)).standard_normal((16, IMAGE_SIDE**2)) / 4
    inside = np.zeros((IMAGE_SIDE, IMAGE_SIDE), bool)
    inside[2:6, 2:6] = True
    return np.eye(IMAGE_SIDE**2)[~inside.ravel()]


@functools.cache
def _train_restorer(task: str, form: str, steps: int) -> tuple[Restorer, Any]:
    matrix = _measurement_matrix(task)
    (pixels, _) = digits()
    y = pixels @ matrix.T + 0.01 * np.random.default_rng(shifted(1)).standard_normal((len(pixels), len(matrix)))
    name, blocks = FORMS[form]
    restorer = neumann_networks(matrix, y, pixels, form=name, blocks=blocks, steps=steps, key=shifted(0))

    # The claims need the network from before the final steps, which see the held-out digits.
    training = dataclasses.replace(restorer.training, x=restorer.training.state.x)
    return dataclasses.replace(restorer, training=training), y


def _build_digits(scale: Scale, seeds: int) -> Built:
    is_smoke = scale == Scale.SMOKE
    forms = ("neumann", "gradient descent") if is_smoke else tuple(FORMS)
    return {"tasks": TASKS[:1] if is_smoke else TASKS, "forms": forms, "steps": 800 if is_smoke else 2000}, []


def _psnr(model: Restorer, y: Any, restore: Callable[[Any], Any]) -> float:
    """Return the mean PSNR of the held-out digits, whose brightest possible pixel is 1."""
    errors = np.asarray(restore(y[model.held_out])) - digits()[0][model.held_out]
    return float(np.mean(-10 * np.log10(np.mean(errors**2, axis=1))))


def _measure_gains(track: Track, tasks: Sequence[str], forms: Sequence[str], steps: int) -> Measured:
    """Measure the gain in PSNR over the Wiener filter on held-out digits, and keep three restored digits of both."""
    measured: dict[str, Any] = {}
    for task in track(tasks, "tasks"):
        models = {form: _train_restorer(task, form, steps) for form in forms}
        restorer, y = models["neumann"]
        shown = restorer.held_out[:3]
        pictures = (digits()[0][shown], restorer.wiener(y[shown]), np.asarray(restorer(y[shown])))
        gains = {form: _psnr(model, y, model) - _psnr(model, y, model.wiener) for form, (model, y) in models.items()}
        measured[task] = {"gains": gains, "pictures": [np.round(rows, 2).tolist() for rows in pictures]}
    return measured


def _judge_digits(measured: Measured) -> list[Check]:
    checks: list[Check] = []
    for task, row in measured.items():
        gains = row["gains"]
        checks.append(Check(f"{task}: decibels above the Wiener filter", gains["neumann"], ">=", 2.0))
        if "direct network" in gains:
            ahead = gains["neumann"] - gains["direct network"]
            checks.append(Check(f"{task}: decibels above one network applied once", ahead, ">=", -0.1))
    return checks


def _draw_digits(measured: Measured, axis: Any) -> None:
    """Draw rows of the digits, the Wiener filter's and the network's, with three columns for each task."""
    blocks = [
        np.vstack(
            [np.hstack([np.reshape(pixels, (IMAGE_SIDE, IMAGE_SIDE)) for pixels in rows]) for rows in row["pictures"]]
        )
        for row in measured.values()
    ]
    axis.imshow(np.hstack(blocks), cmap="gray_r", vmin=0, vmax=1)
    axis.set_yticks([3.5, 11.5, 19.5], ["digit", "Wiener filter", "Neumann network"])
    axis.set_xticks([11.5 + 24 * i for i in range(len(blocks))], list(measured))


DIGITS = Claim(
    name="digits",
    statement="Digits of 8 × 8 pixels are reconstructed better than by the best linear method, from 16 random linear "
    "measurements of their pixels and from the border around a missing center.",
    refuted_by="less than 2 dB above the Wiener filter on digits that training did not see, or 0.1 dB below the same "
    "network applied once.",
    kind="comparison",
    source="the table of experiments; scikit-learn's digits instead of CIFAR-10",
    tolerance="Regression baselines.",
    build=_build_digits,
    measure=_measure_gains,
    control={"steps": 0},
    differs="no training, which leaves R = 0",
    judge=_judge_digits,
    draw=_draw_digits,
    precision=32,
)


def _judge_descent(measured: Measured) -> list[Check]:
    return [
        Check(
            f"{task}: decibels above gradient descent",
            row["gains"]["neumann"] - row["gains"]["gradient descent"],
            ">=",
            1.0,
        )
        for task, row in measured.items()
    ]


DESCENT = Claim(
    name="better-than-gradient-descent",
    statement="Neumann networks reconstruct better than unrolled gradient descent with the same network.",
    refuted_by="less than 1 dB between them, on the same digits.",
    kind="comparison",
    source="the table of experiments",
    tolerance="1 dB: the paper has several for blurred images, as we recall it.",
    build=_build_digits,
    measure=_measure_gains,
    control={"steps": 0},
    differs="no training, which leaves R = 0, and the two the same",
    judge=_judge_descent,
    precision=32,
    finding="Gradient descent is {-1 * checks/0/value:.1f} dB ahead from 16 random measurements, and "
    "{-1 * checks/1/value:.1f} dB with the center missing.",
)


def _build_photograph(scale: Scale, seeds: int) -> Built:
    side, steps = {Scale.SMOKE: (64, 60), Scale.SMALL: (128, 300), Scale.FULL: (128, 5000)}[scale]
    return {"task": photographs.deblurring(side), "steps": steps}, []


def _measure_photograph(track: Track, task: photographs.Deblurring, steps: int) -> Measured:
    restore = neumann_networks(task.op, *task.training, form="preconditioned", steps=steps, key=shifted(0))
    return photographs.beside_wiener(task, restore(task.test[0]))


PHOTOGRAPH = Claim(
    name="photograph",
    statement="A preconditioned Neumann network restores blurred, noisy photographs of 128 × 128 pixels better than "
    "the Wiener filter.",
    refuted_by="a lower mean PSNR on twelve pieces that training did not see.",
    kind="comparison",
    source="the experiments on deblurring; here pieces of scikit-learn's two photographs",
    tolerance="None: the means are compared. The interval is over the test images, for one training run.",
    build=_build_photograph,
    measure=_measure_photograph,
    control={"steps": 0},
    differs="no training, which leaves R = 0",
    judge=photographs.above_wiener,
    draw=photographs.draw,
    precision=32,
    effects=photographs.gain,
)


def _build_convolutional(scale: Scale, seeds: int) -> Built:
    steps = {Scale.SMOKE: 30, Scale.SMALL: 150, Scale.FULL: 5000}[scale]
    task = photographs.deblurring(32)
    fewer = task._replace(training=(task.training[0][::4], task.training[1][::4]))
    return {"task": fewer, "steps": steps, "seeds": seeds}, []


def _measure_convolutional(track: Track, task: photographs.Deblurring, steps: int, seeds: int) -> Measured:
    def mean_psnr(form: str, seed: int) -> float:
        network = ConvNet(jax.random.key(seed), channels=8)
        restore = neumann_networks(task.op, *task.training, network, form=form, steps=steps, key=seed)
        return float(np.mean(photographs.psnr(restore(task.test[0]), task.test[1])))

    forms = track(("neumann", "gradient descent"), "forms")
    return {form: [mean_psnr(form, shifted(seed)) for seed in range(seeds)] for form in forms}


def _effects_of_convolutional(measured: Measured, seeds: int) -> Effects:
    yield difference("decibels above gradient descent", measured["neumann"], measured["gradient descent"], ">")


CONVOLUTIONAL = Claim(
    name="convolutional",
    statement="With the same convolutional network, a Neumann network deblurs images of 32 × 32 pixels better than "
    "unrolled gradient descent.",
    refuted_by="a lower mean PSNR on pieces that training did not see.",
    kind="comparison",
    source="the table of experiments; pieces of scikit-learn's two photographs instead of CIFAR-10",
    tolerance="None: the means are compared. Both have the default learning rate. This experiment was added after the "
    "one on digits had failed, because the paper's networks are convolutional.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    build=_build_convolutional,
    measure=_measure_convolutional,
    control={"steps": 0},
    differs="no training, which leaves R = 0, and the two the same",
    judge=lambda measured: [
        Check(lead.name, lead.value, ">=", 1e-3) for lead in _effects_of_convolutional(measured, 0)
    ],
    precision=32,
    effects=_effects_of_convolutional,
    finding="The two do not differ clearly: gradient descent is {-1 * effects/0/value:.1f} dB ahead, with an interval "
    "of ±0.4. With a linear R they are the same function, and so short a training run may not move them far apart.",
)

CLAIMS = (IDENTITY, DIGITS, DESCENT, PHOTOGRAPH, CONVOLUTIONAL)
