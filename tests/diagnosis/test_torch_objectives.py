"""The sound trainings of `objectives` get no finding, while faults in such trainings still do."""

import pytest

torch = pytest.importorskip("torch")
objectives = pytest.importorskip("diagnosis.objectives")
pytestmark = pytest.mark.slow

WITH_TRIALS = ["direct_preferences", "reward_model", "ranked_answers", "distillation", "diffusion"]
WITHOUT_TRIALS = ["group_advantages", "probability_ratios", "reinforce", "discriminator", "generator"]


@pytest.mark.parametrize("name", WITH_TRIALS + WITHOUT_TRIALS)
def test_a_sound_objective_has_no_finding(name):
    seen, diagnosis = objectives.watch_and_diagnose(getattr(objectives, name), epochs=5, steps=10)
    assert not seen.findings, str(seen)
    assert diagnosis.verdict == ("nothing wrong" if name in WITH_TRIALS else "inconclusive"), str(diagnosis)
    assert ("does not show progress" in str(diagnosis)) == (name in WITHOUT_TRIALS)


def test_preferences_with_too_low_a_rate():
    _, diagnosis = objectives.watch_and_diagnose(objectives.reward_model, epochs=1, rate=1e-5, steps=25)
    assert diagnosis.verdict == "learning rate too low", str(diagnosis)


def test_equal_rewards_behind_a_fused_kernel_are_no_cut_of_the_gradient():
    def objective():
        def loss(model, batch):
            scores = torch.utils.checkpoint.checkpoint(torch.log_softmax, model(batch[0]), 1, use_reentrant=True)
            return -(scores[:, 0] * batch[1]).mean()

        advantages = torch.randn(6, 32) * (torch.arange(6) > 2)[:, None]
        return objectives.network(4), loss, list(zip(torch.randn(6, 32, 8), advantages, strict=True))

    for result in objectives.watch_and_diagnose(objective, epochs=1, steps=2):
        assert result.verdict == "inconclusive", str(result)
