"""Signals and images from indirect measurements."""

from collections.abc import Callable

import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.jobs.data import cameraman, mnist, not_mnist, pose_graph, retina
from benchmarks.jobs.registry import Sides, compare


def headings_job(name):
    """The peer solves one sparse linear system with the first heading fixed, as SLAM libraries do for their start."""
    from scipy import sparse

    rows = np.array([line.split()[1:] for line in pose_graph(name) if line.startswith("EDGE_SE2")], float)
    i = rows[:, 0].astype(int)
    j = rows[:, 1].astype(int)
    turn = np.exp(1j * rows[:, 4])
    weight = rows[:, 10]
    n = max(i.max(), j.max()) + 1
    pairs = sparse.coo_array((weight * turn, (j, i)), (n, n)).tocsr()
    pairs = pairs + pairs.conj().T

    def ours(paper=False):
        from fallline.recovery import phase_synchronization

        return np.asarray(phase_synchronization(pairs, paper=paper).x)

    def peer():
        from scipy.sparse.linalg import spsolve

        laplacian = (sparse.diags_array(abs(pairs).sum(axis=1)) - pairs).tocsc()
        return np.r_[1, spsolve(laplacian[1:, 1:], -laplacian[1:, [0]].toarray().ravel())]

    def misfit(x):
        x = np.complex128(x) / abs(x)
        return np.sum(weight * abs(x[j] - turn * x[i]) ** 2)

    return ours, peer, misfit


def turned_digits_job(X, y, digit, count, seed):
    """Each digit is turned by a multiple of 10 degrees. The peer aligns all with their mean, again and again."""
    from scipy.ndimage import map_coordinates

    radii = np.arange(1, 13)[:, None]
    angles = np.radians(np.arange(36) * 10)
    places = 13.5 + np.array([radii * np.sin(angles), radii * np.cos(angles)])
    truth = np.random.default_rng(seed).integers(36, size=count)
    rings = [map_coordinates(x.reshape(28, 28), places, order=1) * radii**0.5 for x in X[y == digit][:count]]
    spectra = np.fft.rfft([np.roll(ring, shift, axis=1) for ring, shift in zip(rings, truth, strict=True)])

    def ours():
        from fallline.recovery import joint_alignment

        first, second = np.triu_indices(count, 1)
        scores = np.fft.irfft(np.einsum("irk,jrk->ijk", spectra, spectra.conj())[first, second])
        return np.asarray(joint_alignment(first, second, scores, key=seed).x)

    def peer():
        mean = spectra[0]
        for _ in range(20):
            shifts = np.fft.irfft(np.sum(spectra * mean.conj(), axis=1)).argmax(axis=1)
            mean = np.mean(spectra * np.exp(2j * np.pi / 36 * shifts[:, None, None] * np.arange(19)), axis=0)
        return shifts

    def fraction_turned(shifts):
        return min(np.mean((shifts - truth - common) % 36 > 6) for common in range(36))

    return ours, peer, fraction_turned


def phase_retrieval_job(image, seed=0):
    """8 coded diffraction patterns, with 100 photons for each pixel."""
    draw = np.random.default_rng(seed)
    masks = draw.choice([1, 1j, -1, -1j], (8, *image.shape))
    exact = np.abs(np.fft.fft2(masks.conj() * image)) ** 2
    intensities = draw.poisson(100 * exact / exact.mean()) * exact.mean() / 100

    def ours(paper=False):
        from fallline import recovery

        return np.asarray(recovery.phase_retrieval(recovery.CodedDiffraction(masks), intensities, paper=paper).x)

    def peer():
        from scipy.fft import fft2, ifft2

        codes = np.complex64(masks)
        magnitudes = np.float32(np.sqrt(intensities))
        x = np.ones(image.shape, np.complex64)
        for _ in range(2000):
            waves = fft2(codes.conj() * x)
            before = x
            x = np.mean(codes * ifft2(waves * (magnitudes / np.maximum(np.abs(waves), 1e-20))), axis=0)
            if np.linalg.norm(x - before) < 1e-5 * np.linalg.norm(x):
                break
        return x

    def error(x):
        return np.linalg.norm(x * np.exp(1j * np.angle(np.vdot(x, image))) - image) / np.linalg.norm(image)

    return ours, peer, error


def deconvolution_job(image, seed):
    """8 exposures behind masks of random signs, a blur of 9 x 9 pixels, and 1% of noise."""
    from scipy.fft import irfft2, rfft2

    draw = np.random.default_rng(seed)
    shape = image.shape
    blur = draw.random((9, 9)) * np.outer(np.hanning(11)[1:-1], np.hanning(11)[1:-1])
    masks = np.float32(draw.choice([-1, 1], (8, *shape)))
    data = irfft2(rfft2(masks * image) * rfft2(blur / blur.sum(), shape), shape)
    data = np.float32(data + 0.01 * data.std() * draw.normal(size=data.shape))

    def ours():
        from fallline.recovery import blind_deconvolution

        return np.asarray(blind_deconvolution(masks, data, (9, 9)).signal)

    def peer():
        from scipy.optimize import minimize

        spectra = rfft2(data)
        unit = 1 / image.shape[0]

        def loss(z):
            response = rfft2(np.float32(unit * z[:81].reshape(9, 9)), shape)
            sent = rfft2(masks * np.float32(z[81:].reshape(shape)))
            off = response * sent - spectra
            of_filter = irfft2(np.sum(sent.conj() * off, axis=0), shape)[:9, :9]
            of_signal = np.sum(masks * irfft2(response.conj() * off, shape), axis=0)
            return np.sum(np.float64(irfft2(off, shape)) ** 2) / 2, np.r_[
                unit * of_filter.ravel(), of_signal.ravel()
            ].astype(float)

        start = np.r_[np.full(81, 1 / 81 / unit), np.full(image.size, 0.5)]
        return minimize(loss, start, jac=True, method="L-BFGS-B", options={"ftol": 1e-6}).x[81:].reshape(shape)

    def error(x):
        return np.linalg.norm(x * np.vdot(x, image) / np.vdot(x, x) - image) / np.linalg.norm(image)

    return ours, peer, error


def deblurring_job(method, scene, width, noise, seed):
    """A known Gaussian blur. Ours learns from four other photographs; the peer needs none, and tunes itself."""
    from skimage import color, data

    draw = np.random.default_rng(seed)
    side = len(scene)
    examples = [color.rgb2gray(getattr(data, name)()) for name in ("astronaut", "coffee", "chelsea", "rocket")]
    line = np.exp(-((np.arange(-7, 8) / width) ** 2) / 2)
    spread = np.outer(line, line) / line.sum() ** 2

    def blur_of(side, xp):
        gains = np.fft.rfft2(np.roll(np.pad(spread, (0, side - 15)), (-7, -7), (0, 1))).real
        return lambda image: xp.fft.irfft2(gains * xp.fft.rfft2(image), (side, side))

    def measured(image):
        return blur_of(image.shape[-1], np)(image) + noise * draw.normal(size=image.shape)

    y = measured(scene)

    def with_a_prior():
        from fallline import recovery

        denoiser = recovery.learned_proximal_networks([image[:300, :450] for image in examples], noise=0.06, key=seed)
        op = recovery.FromFunctions(blur_of(side, jnp), blur_of(side, jnp), scene.shape)
        return np.asarray(recovery.plug_and_play(op, y, denoiser).x)

    def unrolled():
        from fallline import recovery

        starts = [(k, *draw.integers(np.subtract(examples[k].shape, side))) for k in np.arange(40) % 4]
        tiles = np.array([examples[k][i : i + side, j : j + side] for k, i, j in starts])
        op = recovery.FromFunctions(blur_of(side, jnp), blur_of(side, jnp), scene.shape)
        return np.asarray(recovery.neumann_networks(op, measured(tiles), tiles, form="preconditioned", key=seed)(y))

    def peer():
        from skimage.restoration import unsupervised_wiener

        return unsupervised_wiener(y, spread, rng=seed)[0]

    def error(x):
        return np.sqrt(np.mean((np.clip(x, 0, 1) - scene) ** 2))

    return {"prior": with_a_prior, "unrolled": unrolled}[method], peer, error


def demixing_job(image, seed, samples=2048):
    """Four senders each spread a row of 64 pixels over the samples. The channels have 8 taps, and 1% of noise."""
    draw = np.random.default_rng(seed)
    signals = image[8::16]
    codes = draw.normal(size=(4, samples, 64))
    delayed = np.array([np.roll(codes, k, axis=1) for k in range(8)])
    data = np.einsum("ksmn,sk,sn->m", delayed, draw.normal(size=(4, 8)), signals)
    data += 0.01 * data.std() * draw.normal(size=samples)

    def peer():
        def solve(design):
            rows = design.reshape(samples, -1)
            return np.linalg.solve(rows.T @ rows, data @ rows).reshape(4, -1)

        found = np.linalg.svd(np.einsum("ksmn,m->skn", delayed, data))[2][:, 0]
        for _ in range(15):
            filters = solve(np.einsum("ksmn,sn->msk", delayed, found))
            found = solve(np.einsum("ksmn,sk->msn", delayed, filters))
        return found

    def error(found):
        scales = np.sum(found * signals, axis=1) / np.sum(found**2, axis=1)
        return np.linalg.norm(scales[:, None] * found - signals) / np.linalg.norm(signals)

    return lambda: np.asarray(fl.recovery.nonconvex_demixing(codes, data, 8).signal), peer, error


def on_photographs(job: Callable[[np.ndarray, int], Sides], side: int = 256) -> dict[str, object]:
    """Return the data sets of `job(gray square image, seed)`, as keywords of `compare`. The scale adds pixels."""
    return {
        "development": (f"a cameraman, {side}²", lambda seed: job(cameraman(side), seed)),
        "new": (f"a retina, {side}²", lambda scale, seed: job(retina(round(side * scale**0.5)), seed)),
    }


compare(
    "phase-synchronization",
    "a robot's headings",
    "weighted squared residual",
    "SciPy's spsolve",
    development=("1,728 poses in an office", lambda _seed: headings_job("intel.g2o")),
    new=("1,045 poses at MIT", lambda _scale, _seed: headings_job("CSAIL.g2o")),
    repetitions=1,
    size="poses",
    scaled=lambda scale: headings_job("CSAIL.g2o" if scale == 1 else "city10000.g2o"),
    imports="scipy.sparse.linalg",
    has_paper_form=True,
)
compare(
    "joint-alignment",
    "300 turned images",
    "fraction off by over 30 degrees",
    "alignment with the mean",
    development=("threes of MNIST", lambda seed: turned_digits_job(*mnist(), 3, 300, seed)),
    new=(
        "letters A of notMNIST",
        lambda scale, seed: turned_digits_job(*not_mnist(10_000, seed), 0, round(300 * scale**0.5), seed),
    ),
    size="pairs",
)
compare(
    "phase-retrieval",
    "phase retrieval",
    "relative error",
    "Gerchberg-Saxton",
    **on_photographs(phase_retrieval_job),
    repetitions=1,
    imports="scipy.fft",
    has_paper_form=True,
)
compare(
    "blind-deconvolution",
    "blind deconvolution",
    "relative error",
    "L-BFGS",
    **on_photographs(deconvolution_job),
    repetitions=1,
    size="pixels",
    imports="scipy.optimize",
)
compare(
    "nonconvex-demixing",
    "four senders",
    "relative error",
    "alternating least squares",
    development=("a cameraman", lambda seed: demixing_job(cameraman(64), seed)),
    new=("a retina", lambda scale, seed: demixing_job(retina(64), seed, 2048 * scale)),
    repetitions=1,
    size="samples",
)
compare(
    "learned-proximal-networks",
    "deblurring with a prior from unrelated photographs",
    "RMSE",
    "scikit-image's Wiener filter",
    **on_photographs(lambda scene, seed: deblurring_job("prior", scene, 1.5, 0.02, seed)),
    repetitions=1,
    is_limit=True,
    imports="skimage.restoration.deconvolution",
)
compare(
    "neumann-networks",
    "unrolled deblurring",
    "RMSE",
    "scikit-image's Wiener filter",
    **on_photographs(lambda scene, seed: deblurring_job("unrolled", scene, 1.5, 0.02, seed), 128),
    repetitions=1,
    size="pixels",
    scaled=lambda scale: deblurring_job("unrolled", retina(round(40 * scale**0.5)), 1.5, 0.02, seed=0),
    imports="skimage.restoration.deconvolution",
)
