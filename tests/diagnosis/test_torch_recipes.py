"""A seeded sample of the sound fine-tunings of `recipes`. A benchmark runs each with all of its options."""

import numpy as np
import pytest
from frozen_heap import frozen_heap  # noqa: F401

torch = pytest.importorskip("torch")
recipes = pytest.importorskip("diagnosis.recipes")
pytestmark = pytest.mark.slow

DRAWS = np.random.default_rng(0).permutation(len(recipes.ALL_OPTIONS))
SAMPLE = [(recipe, recipes.ALL_OPTIONS[draw]) for recipe, draw in zip(recipes.RECIPES, DRAWS, strict=False)]


@pytest.fixture(autouse=True)
def one_thread():
    """Accelerate keeps its settings in a state of the process."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)
    recipes.AcceleratorState._reset_state(reset_partial_state=True)
    recipes.GradientState._reset_state()


@pytest.mark.extended
@pytest.mark.parametrize(("recipe", "options"), SAMPLE)
def test_an_ordinary_recipe_has_no_finding_and_trains_to_the_same_bits(recipe, options):
    preflight, seen, weights = recipes.check_and_train(recipe, options)
    assert preflight.verdict == "ready", str(preflight)
    assert not seen.findings, str(seen)
    assert "left out" not in str(seen)
    torch.testing.assert_close(weights, recipes.train_plainly(recipe, options), rtol=0, atol=0)


def test_both_tools_show_an_example_with_its_ignored_tokens():
    preflight, seen, _ = recipes.check_and_train(recipes.instructions_with_lora, recipes.ALL_OPTIONS[0])
    for result in (preflight, seen):
        assert_marks_the_prompt(dict(result.table())["example"])


def assert_marks_the_prompt(example):
    prompt, reply = example.split("⟧ ")
    assert prompt.startswith("⟦<s> ") and prompt.endswith(" says")
    assert reply.startswith("answer") and reply.endswith("</s>")
