"""What the assessment of a training takes for class labels."""

import numpy as np
import pytest

from fallline.federated._training.assessment import has_class_targets


@pytest.mark.parametrize(
    ("targets", "expected"), [(np.arange(60) % 3, True), (np.arange(60), False), (np.arange(60) % 2 + 0.5, False)]
)
def test_a_few_whole_numbers_are_classes(targets, expected):
    assert has_class_targets((np.zeros((60, 2)), targets)) is expected
