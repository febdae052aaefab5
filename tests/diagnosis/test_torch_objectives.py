"""The sound trainings of `objectives` get no finding, while faults in such trainings still do."""

import pytest

import fallline as fl

torch = pytest.importorskip("torch")
objectives = pytest.importorskip("diagnosis.objectives")
F = torch.nn.functional
pytestmark = pytest.mark.slow

WITH_TRIALS = ["direct_preferences", "reward_model", "ranked_answers", "distillation", "diffusion"]
WITHOUT_TRIALS = ["group_advantages", "probability_ratios", "reinforce", "discriminator", "generator"]


@pytest.mark.extended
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


class ScaledGradient(torch.autograd.Function):
    @staticmethod
    def forward(context, x, factor):
        context.factor = factor
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return context.factor * gradient, None


@pytest.mark.parametrize("is_layer", [True, False])
def test_a_gan_with_a_reversed_gradient_is_not_judged_by_its_loss(is_layer):
    def loss(model, real):
        fake = model[0](torch.randn_like(real))
        fake = ScaledGradient.apply(fake, -0.5) if is_layer else 2 * fake.detach() - fake
        return (F.softplus(-model[1](real)) + F.softplus(model[1](fake))).mean()

    def objective():
        return (
            torch.nn.ModuleList([objectives.network(2, 2), objectives.network(1, 2)]),
            loss,
            objectives.two_clusters(),
        )

    seen, diagnosis = objectives.watch_and_diagnose(objective, epochs=1, steps=2)
    for result in [seen, diagnosis] if is_layer else [diagnosis]:
        assert result.verdict == "inconclusive"
        assert "reversed gradient" in str(result)


def test_a_step_that_overshoots_in_a_large_embedding_is_no_reversed_gradient():
    def loss(model, batch):
        return F.l1_loss(model(batch[0]), batch[1])

    def objective():
        model = torch.nn.Embedding(20_000, 4)
        tokens = torch.arange(16).reshape(4, 4)
        targets = model(tokens).detach() + 0.001 * torch.randn(4, 4, 4)
        return model, loss, list(zip(tokens, targets, strict=True))

    _, diagnosis = objectives.watch_and_diagnose(objective, epochs=1, rate=1e-5, steps=2)
    assert "reversed gradient" not in str(diagnosis)
    assert "2 steps, as it is" in str(diagnosis)


def test_q_learning_is_not_judged_by_its_loss():
    def loss(model, batch):
        targets = batch[0][:, 0] + 0.9 * model(batch[0].roll(1, 1)).amax(1).detach()
        return F.mse_loss(model(batch[0])[:, 0], targets)

    def objective():
        return objectives.network(4), loss, objectives.labeled_batches()

    _, diagnosis = objectives.watch_and_diagnose(objective, epochs=1, steps=2)
    assert diagnosis.verdict == "inconclusive"
    assert "its own targets" in str(diagnosis)


def divergence(scores, targets, **options):
    return F.kl_div(scores.log_softmax(1), targets, reduction="batchmean", **options)


@pytest.mark.parametrize(
    ("criterion", "names"),
    [
        (lambda z, x: F.mse_loss(ScaledGradient.apply(z, 1), x) + z.square().mean(), []),
        (lambda z, x: divergence(z.view(-1, 2, 2, 2), x.view(-1, 2, 2, 2).softmax(1)), []),
        (lambda z, x: divergence(z, x.log_softmax(1), log_target=True), []),
        (lambda z, x: divergence(z, x.softmax(1), log_target=True), ["targets out of range"]),
        (lambda z, x: divergence(z.softmax(1) / 2, x.softmax(1)), ["activation before the loss"]),
        (lambda z, x: -(z.sigmoid().sigmoid() * (x > 0)).mean(), ["activation before the loss"]),
        (lambda z, x: F.binary_cross_entropy(z.softmax(1), (x > 0).float()), ["targets out of reach"]),
        (lambda z, x: F.mse_loss(F.normalize(z, dim=0), x), ["examples mixed"]),
    ],
)
def test_the_operands_of_other_losses(criterion, names):
    torch.manual_seed(0)
    findings = fl.diagnosis.inspect(
        lambda model, x: criterion(model(x), x), objectives.network(8), [torch.randn(32, 8)]
    )
    assert [finding.name for finding in findings] == names


@pytest.mark.parametrize("is_task", [True, False])
def test_a_random_mask_is_no_dropout_if_the_loss_uses_it(is_task):
    class Masked(torch.nn.Sequential):
        def forward(self, x):
            is_hidden = torch.rand_like(x) < 0.4
            errors = self[1](F.dropout(self[0](x) * ~is_hidden, 0.0)) - x
            return (errors.square() * (is_hidden if is_task else 1)).mean()

    torch.manual_seed(0)
    model = Masked(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    findings = fl.diagnosis.inspect(lambda model, x: model(x), model, [torch.randn(32, 8)])
    assert ("dropout in evaluation" in [finding.name for finding in findings]) != is_task
