"""FreeNet on Indian Pines where the labels and the tested pixels lie in separate blocks.

The scene is a checkerboard with squares of 16 × 16 pixels. Up to 50 labels of each class are drawn from the squares of
one color, and the map is tested on those of the other; then the colors change places. A class without a label is left
out. Beside the network is a support vector machine on means over 5 × 5 pixels.
"""

from __future__ import annotations

import numpy as np
from scipy.ndimage import uniform_filter
from sklearn.svm import SVC

from benchmarks.timing import report
from fallline.data.packaged import load_indian_pines_labels, load_indian_pines_scene
from fallline.networks import freenet
from fallline.problems.land_cover import subsample_labels


def main() -> None:
    image = load_indian_pines_scene()
    truth = load_indian_pines_labels()
    means = uniform_filter((image - image.mean(axis=(0, 1))) / image.std(axis=(0, 1)), (5, 5, 0))
    colors = np.sum(np.indices(truth.shape) // 16, axis=0) % 2
    for color in (0, 1):
        labels = subsample_labels(truth * (colors == color), 50, 0)
        classes, numbers = np.unique(labels, return_inverse=True)
        tested = (colors != color) & np.isin(truth, classes[1:])
        found = classes[freenet(image, numbers.reshape(labels.shape), held_out=0.0).labels]
        machine = SVC(C=100.0).fit(means[labels > 0], labels[labels > 0])
        figures = {
            "classes": len(classes) - 1,
            "freenet": float(np.mean(found[tested] == truth[tested])),
            "SVM on local means": machine.score(means[tested], truth[tested]),
        }
        report(f"accuracy, labels from color {color}", figures, "above the SVM")


if __name__ == "__main__":
    main()
