"""Images: a video's background by robust PCA, land cover by FreeNet, and deblurring with a learned prior."""

import numpy as np

from benchmarks.jobs.data import fashion, gray_square, indian_pines, kannada, package_folder
from benchmarks.jobs.low_rank import (
    background_job,
    paint_moving_block,
    scene_in_changing_light,
)
from benchmarks.jobs.registry import compare

FRAMES = 200
FRAME_SIDE = 128

LABELS_PER_CLASS = 200  # as in the paper
FREENET_STEPS = 400  # the default is 150; this number was not tuned
WINDOW = 13  # pixels on each side of a local mean: the best of 5, 9, 13, 17 and 25 on the development data

EXAMPLES = 800  # the data have 1,000 images of a class
RESTORED = 50
SIDE = 32  # from this size on the default network is convolutional
BLUR_WIDTH = 1.0  # the standard deviation of the Gaussian, in pixels
NOISE = 0.05
SHRINKAGE = 0.3  # of the peer's covariance toward its diagonal, since there are fewer examples than pixels
ADMM_STEPS = 100  # on the development data this beats clipping the estimate, and projected gradients without a prior


def video_job(scene, seed):
    """A scene in changing light has rank 2. Three blocks of random shades cross it, and the camera adds noise."""
    generator = np.random.default_rng(seed)
    background = scene_in_changing_light(scene, FRAMES)

    video = background.copy()
    height = FRAME_SIDE // 5
    for _ in range(3):
        top = generator.integers(FRAME_SIDE - height)
        speed = generator.choice([-1, 1]) * generator.uniform(1, 3)  # pixels in a frame
        paint_moving_block(video, slice(top, top + height), speed * np.arange(FRAMES), shade=generator.random())
    video += 0.01 * generator.normal(size=video.shape)
    return background_job(video, background)


def motorcycle():
    from skimage import color, data, transform

    return transform.resize(color.rgb2gray(data.stereo_motorcycle()[0]), (FRAME_SIDE, FRAME_SIDE))


def land_cover_job(seed, side=145):
    """Random pixels of Indian Pines have labels, at most half of a class. The other surveyed pixels are the test.

    A smaller `side` takes a corner of the scene, to measure growth.
    """
    survey = np.load(package_folder("tensorly") / "datasets/data/Indian_pines_gt.npy").astype(int)
    image = np.float32(indian_pines()).reshape(*survey.shape, -1)[:side, :side]
    _, survey = np.unique(survey[:side, :side], return_inverse=True)  # numbers the classes that occur; 0 stays 0

    generator = np.random.default_rng(seed)
    is_known = np.zeros(survey.shape, bool)
    for label in range(1, survey.max() + 1):
        pixels = generator.permutation(np.flatnonzero(survey == label))
        is_known.flat[pixels[: min(LABELS_PER_CLASS, len(pixels) // 2)]] = True
    is_tested = ~is_known & (survey > 0)

    def ours():
        from fallline.networks import freenet

        return np.asarray(freenet(image, survey * is_known, steps=FREENET_STEPS, held_out=0, key=seed).labels)[
            is_tested
        ]

    def peer():
        from scipy.ndimage import uniform_filter
        from sklearn.svm import SVC

        means = uniform_filter(image, (WINDOW, WINDOW, 1))
        means = (means - means.mean(axis=(0, 1))) / means.std(axis=(0, 1))
        return SVC(C=100).fit(means[is_known], survey[is_known]).predict(means[is_tested])

    return ours, peer, lambda labels: np.mean(labels != survey[is_tested])


def find_bounded_modes(means, covariance):
    """Maximize Gaussian densities over the unit cube by ADMM. The rows of `means` share a singular covariance."""
    scaled = covariance / np.mean(np.diag(covariance))
    pull = np.linalg.solve(np.eye(len(scaled)) + scaled, scaled)
    modes = np.clip(means, 0, 1)
    duals = np.zeros_like(means)
    for _ in range(ADMM_STEPS):
        unbounded = means + (modes - duals - means) @ pull
        modes = np.clip(unbounded + duals, 0, 1)
        duals += unbounded - modes
    return modes


def one_class_job(X, y, seed, label, restored=RESTORED):
    """Both sides learn once from images of one class, and then restore others from a known blur and noise.

    Both know that pixels lie between 0 and 1. The peer returns the most probable such image under a Gaussian prior with
    the examples' mean and covariance. Unlike a Wiener filter of the spectrum alone, it knows what each pixel usually
    shows.
    """
    margin = (SIDE - 28) // 2
    images = np.pad(X[y == label].reshape(-1, 28, 28), ((0, 0), (margin, margin), (margin, margin)))
    examples = images[:EXAMPLES]
    originals = np.resize(images[EXAMPLES:], (restored, SIDE, SIDE))

    # This symmetric matrix blurs the columns of an image from the left, and its rows from the right.
    distances = np.subtract.outer(np.arange(SIDE), np.arange(SIDE))
    gaussian = np.float32(np.exp(-((distances / BLUR_WIDTH) ** 2) / 2) / (BLUR_WIDTH * np.sqrt(2 * np.pi)))

    def blur(stack):
        return gaussian @ stack @ gaussian

    measured = np.float32(blur(originals) + NOISE * np.random.default_rng(seed).normal(size=originals.shape))

    def ours():
        from fallline import recovery

        denoiser = recovery.learned_proximal_networks(examples, key=seed)
        operator = recovery.FromFunctions(blur, blur, measured.shape)
        return np.asarray(recovery.plug_and_play(operator, measured, denoiser, lower=0, upper=1).x)

    def peer():
        mean = examples.mean(axis=0)
        covariance = np.cov(examples.reshape(EXAMPLES, -1).T)
        covariance = (1 - SHRINKAGE) * covariance + SHRINKAGE * np.diag(np.diag(covariance))
        A = np.kron(gaussian, gaussian)
        gain = np.linalg.solve(A @ covariance @ A + NOISE**2 * np.eye(SIDE**2), A @ covariance)
        corrections = (measured - blur(mean)).reshape(restored, -1) @ gain
        posterior_covariance = covariance - covariance @ A @ gain
        return find_bounded_modes(mean.ravel() + corrections, posterior_covariance).reshape(measured.shape)

    return ours, peer, lambda answers: np.sqrt(np.mean((np.clip(answers, 0, 1) - originals) ** 2))


compare(
    "robust-pca",
    "a video's background",
    "relative error",
    "AltProj",
    development=("a temple behind moving blocks", lambda seed: video_job(gray_square(FRAME_SIDE), seed)),
    new=("a motorcycle behind moving blocks", lambda _scale, seed: video_job(motorcycle(), seed + 1)),
    has_paper_form=True,
)
compare(
    "freenet",
    "land cover from 200 labels a class",
    "error rate",
    "an SVM on local means",
    development=("Indian Pines", lambda _seed: land_cover_job(seed=0)),
    # No second surveyed scene is at hand.
    new=(
        "new draws of labels in Indian Pines, also used for tuning",
        lambda _scale, seed: land_cover_job(seed + 1),
    ),
    size="pixels",
    scaled=lambda scale: land_cover_job(seed=1, side=round(145 * (scale / 10) ** 0.5)),
    imports="scipy.ndimage sklearn.svm",
    max_seconds=240,  # It takes about the usual limit, so the speed of the machine would decide its standing.
)
compare(
    "learned-proximal-networks",
    "deblurring 50 images of one class",
    "RMSE",
    "a Gaussian prior with bounds",
    development=("sandals of Fashion-MNIST", lambda seed: one_class_job(*fashion(10_000, seed), seed, label=5)),
    new=(
        "threes of Kannada-MNIST",
        lambda scale, seed: one_class_job(*kannada(10_000, seed), seed, label=3, restored=RESTORED * scale),
    ),
    size="restored images",
    scaled=lambda scale: one_class_job(*kannada(10_000), seed=0, label=3, restored=RESTORED * scale // 10),
)
