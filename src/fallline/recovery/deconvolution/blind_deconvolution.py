"""Blind deconvolution: a signal and the filter that blurred it, both unknown, from coded measurements.

Finds h and x from

    y = h ∗ (C x)

∗ the circular convolution, h a filter of K taps, and C known: masks in front of the signal, one for each exposure, or
a matrix with more rows than columns. With r = h ∗ (C x) − y, F the unitary Fourier transform, a hat for the plain one
and g the mean eigenvalue of C*C, gradient descent (Wirtinger flow) on ½ ‖r‖² is

    start:  h = √σ u,  x = √σ v̄,  from the leading singular triple (σ, u, v) of E = 𝒜*(y)/g, which is h xᵀ on average
    loop:   h ← h − (η/(g ‖x‖²)) ∇_h,   ∇_h = the first K entries of F*(conj(F C x) ⊙ r̂)
            x ← x − (η/(g ‖h‖²)) ∇_x,   ∇_x = C* F*(conj(ĥ) ⊙ F r),        both at the old point

𝒜 maps h xᵀ to y. E is never formed: its products are the two gradients at r = −y.

| paper                      | here                                                          |
|----------------------------|---------------------------------------------------------------|
| h, x, η                    | `filter`, `signal`, `step_size`                               |
| yⱼ, aⱼ, bⱼ                 | F `data`, the rows of F `codes`, of the first K columns of F  |
| μ² = m maxⱼ ‖bⱼᴴh‖² / ‖h‖² | `incoherence`                                                 |

Source: C. Ma, K. Wang, Y. Chi and Y. Chen, *Implicit Regularization in Nonconvex Statistical Estimation* (2018, arXiv
1711.10467), Algorithm 3; Y. Chi, Y. M. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization:
An Overview* (2019). `incoherence`: X. Li, S. Ling, T. Strohmer and K. Wei, *Rapid, Robust, and Reliable Blind
Deconvolution via Nonconvex Optimization* (2016). `loss="absolute"`: V. Charisopoulos, D. Davis, M. Díaz and D.
Drusvyatskiy, *Composite Optimization for Robust Blind Deconvolution* (2019), the subgradient method. Masks: S.
Bahmani and J. Romberg, *Lifting for Blind Deconvolution in Random Mask Imaging* (2015).

Guarantee: for Gaussian codes and m ≳ μ² max(K, N) log⁹ m the error falls like (1 − η/16)ᵗ with a constant η, and the
iterates stay incoherent without a regularizer.

Departures: the paper measures in the frequency domain and writes xᴴ a, so that its x is the conjugate of ours. A step
that would raise the misfit is undone and η halved, to grow back by 5 % a step: with few data the fixed η = 0.5
diverges. The steps of the subgradient method have the lengths η 0.98ᵗ, relative to the pair. The regularizer's d is
the largest size that the norm of the data allows, and the initial point is not projected. Without a `step_size` the
steps have momentum, which starts anew where it fails.

Use it where codes can be chosen: 12 masks of random signs determine a photograph and its blur, and 4 of them do in
twice as many steps. One photograph without masks has fewer data than unknowns. A blur with nearly all energy in one
frequency, such as a wide box, is not found, which `incoherence` shows. Masks may block light, from 4 exposures on; with
`loss="absolute"` they need the mean 0. For photographs use
`mode="same"`: the default, as in the papers, wraps around at the edges and has the blur's origin in its corner.
"""

from __future__ import annotations

from typing import Unpack

import equinox as eqx
import numpy.typing as npt
from jaxtyping import Array

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError
from ...core.running._job import accepts_run_options
from ...core.running.options import WatchOptions, check_options
from .bilinear import Pair, check_taps, is_sequence
from .nonconvex_demixing import Deconvolved, nonconvex_demixing

__all__ = ["blind_deconvolution"]


@accepts_run_options
def blind_deconvolution(
    codes: npt.ArrayLike,
    data: npt.ArrayLike,
    blur: int | tuple[int, ...],
    *,
    mode: str = "circular",
    loss: str = "squared",
    incoherence: float | None = None,
    x0: str | Pair = "spectral",
    step_size: float | None = None,
    noise: float = 0.1,
    steps: int = 2000,
    key: Array | int = 0,
    **options: Unpack[WatchOptions],
) -> Deconvolved:
    """Find a photograph, or any signal, together with the blur that all its exposures share.

    **Arguments:**
    - `codes`: the known masks of shape (L, *signal), one for each of L exposures. Alternatively, a known matrix of
      shape (m, n) that maps a signal of n entries to m samples before they are blurred.
    - `data`: the measurements. With masks, they are `blur ∗ (mask · signal)` for each mask, and have the shape (L,
      *signal). With a matrix, they have the shape (m,).
    - `blur`: the shape of the unknown blur kernel, such as (15, 15). A single number is the size along each axis.
    - `mode`: `"circular"`, or `"same"` for a centered kernel and a signal that is 0 outside its borders, as in
      `scipy.signal.convolve(mask * signal, blur, mode="same")`.
    - `loss`: `"squared"`, or `"absolute"` for data with outliers.
    - `incoherence`: a bound on μ², the energy of the kernel's strongest frequency divided by the average energy. If it
      is given, a penalty for exceeding the bound is added to the loss.
    - `x0`, `step_size`, `noise`, `steps`, `key`: as for `nonconvex_demixing`.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** a `Deconvolved` with the `signal`, and with the blur kernel as `filter`. `print` it to read how well
    they explain the data.

    **Raises:** `InputError` where an argument cannot be used. A warning is issued if there are fewer data than
    unknowns. Another warning is issued if all masks block some pixels. The result's `undetermined` lists those pixels.

    **Example:** Recover a blur of three taps from eight masked exposures of an unknown signal.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rng = np.random.default_rng(0)
    >>> signal, masks = rng.random(64), rng.choice([-1.0, 1.0], (8, 64))
    >>> data = sum(tap * np.roll(masks * signal, k, axis=1) for k, tap in enumerate([0.5, 0.25, 0.25]))
    >>> result = fl.recovery.blind_deconvolution(masks, data, blur=3)
    >>> print(result.filter.round(2), f"largest error of the signal {abs(result.signal - signal).max():.2f}")
    [0.5  0.25 0.25] largest error of the signal 0.00
    ```
    """
    check_options(options, WatchOptions)
    codes, data, kernel_shape = _read_exposures(codes, data, blur)

    # This is demixing with a single source, whose axis is added to the codes and removed from the result.
    result = nonconvex_demixing(
        codes[None],
        data,
        kernel_shape,
        mode=mode,
        loss=loss,
        incoherence=incoherence,
        x0=x0,
        step_size=step_size,
        noise=noise,
        steps=steps,
        key=key,
        **options,
    )
    single_source = (result.signal[0], result.filter[0], result.incoherence[0])
    return eqx.tree_at(lambda result: (result.signal, result.filter, result.incoherence), result, single_source)


def _read_exposures(
    codes: npt.ArrayLike, data: npt.ArrayLike, blur: int | tuple[int, ...]
) -> tuple[Array, Array, tuple[int, ...]]:
    """Return the codes and the data as arrays, and the shape of the blur as a tuple.

    The codes are either masks of shape (exposures, *signal) with data of the same shape, or a matrix of shape (m, n)
    with data of shape (m,). A single mask and its data get a leading axis of exposures.
    """
    expected = "masks of shape (L, *signal), or a matrix of shape (m, n)"
    code_array = as_floats("codes", codes, expected, allows_complex=True)
    data_array = as_floats("data", data, "an array of numbers", allows_complex=True)

    # A single mask and its data have as many axes as the blur kernel, whose shape is `blur`.
    kernel_ndim = len(blur) if is_sequence(blur) else 1
    is_single_exposure = code_array.ndim == kernel_ndim and data_array.ndim == kernel_ndim
    if is_single_exposure:
        code_array = code_array[None]
        data_array = data_array[None]
    if code_array.ndim < 2:
        raise InputError("codes", got=trees.describe_array(code_array), expected=expected)

    # The kernel must fit into one exposure, which has the shape of a mask, or one sample for each row of the matrix.
    is_code_a_matrix = data_array.ndim <= 1  # only a matrix gives a vector of data
    exposure_shape = code_array.shape[:1] if is_code_a_matrix else code_array.shape[1:]
    kernel_shape = check_taps("blur", blur, exposure_shape)
    return code_array, data_array, kernel_shape
