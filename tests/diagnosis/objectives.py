"""Sound trainings without ordinary labels: preferences, policy gradients, distillation, diffusion and adversaries.

Each function returns a model, its loss, its batches, and then the model and the loss of any opponent.
"""

import torch
from torch import nn
from torch.nn import functional as F

import fallline as fl

BATCHES = 24


def network(outputs, inputs=8):
    return nn.Sequential(nn.Linear(inputs, 32), nn.ReLU(), nn.Linear(32, outputs))


def labeled_batches():
    return [(x, x[:, :4].argmax(1)) for x in torch.randn(BATCHES, 32, 8)]


def two_clusters():
    return list(torch.randn(BATCHES, 64, 1).sign() + 0.2 * torch.randn(BATCHES, 64, 2))


def direct_preferences():
    """Any chosen answer beats any rejected one, so shuffling the pairs changes nothing."""
    model = nn.Sequential(nn.Embedding(24, 8), nn.Linear(8, 24))
    reference = model(torch.arange(24)).log_softmax(1).detach()

    def reward(model, tokens):
        ratios = model(tokens[:, :-1]).log_softmax(2) - reference[tokens[:, :-1]]
        return 0.1 * ratios.gather(2, tokens[:, 1:, None]).sum((1, 2))

    def loss(model, batch):
        return -F.logsigmoid(reward(model, batch["chosen"]) - reward(model, batch["rejected"])).mean()

    pairs = [{"chosen": torch.randint(13, (16, 7)), "rejected": torch.randint(11, 24, (16, 7))} for _ in range(BATCHES)]
    return model, loss, pairs


def reward_model():
    """The margin of each pair is classified, with targets that are all 1."""

    def loss(model, batch):
        chosen, rejected = model(torch.cat(batch)).chunk(2)
        return F.binary_cross_entropy_with_logits(chosen - rejected, torch.ones_like(chosen))

    return network(1), loss, [(better + 0.5, worse) for better, worse in torch.randn(BATCHES, 2, 32, 8)]


def ranked_answers():
    """The best of three answers always comes first."""

    def loss(model, batch):
        scores = torch.stack([model(answers)[:, 0] for answers in batch], 1)
        return F.cross_entropy(scores, torch.zeros(32, dtype=torch.long))

    return network(1), loss, [(best + 1, *others) for best, *others in torch.randn(BATCHES, 3, 32, 8)]


def sample_groups(model, batch):
    policy = torch.distributions.Categorical(logits=model(batch[0]))
    actions = policy.sample((8,))
    rewards = (actions == batch[1]).float()
    return policy, actions, (rewards - rewards.mean(0)) / (rewards.std(0) + 1e-4)


def group_advantages():
    """The loss returns to 0 as the policy improves."""

    def loss(model, batch):
        policy, actions, advantages = sample_groups(model, batch)
        return -(policy.log_prob(actions) * advantages).mean() - 0.02 * policy.entropy().mean()

    return network(4), loss, labeled_batches()


def probability_ratios():
    """As in GRPO on fresh samples, each ratio is 1, so the loss is 0 but for rounding."""

    def loss(model, batch):
        policy, actions, advantages = sample_groups(model, batch)
        log_probabilities = policy.log_prob(actions)
        return -((log_probabilities - log_probabilities.detach()).exp() * advantages).mean()

    return network(4), loss, labeled_batches()


def reinforce():
    """The sampled actions are the labels of a cross entropy, and the rewards are computed outside PyTorch."""

    def loss(model, batch):
        logits = model(batch[0])
        actions = logits.softmax(1).multinomial(1)[:, 0]
        rewards = torch.tensor(actions.numpy() == batch[1].numpy()).float()
        return (F.cross_entropy(logits, actions, reduction="none") * (rewards - rewards.mean())).mean()

    return network(4), loss, labeled_batches()


def actor_critic():
    def loss(model, batch):
        outputs = model(batch[0])
        policy = torch.distributions.Categorical(logits=outputs[:, :4])
        actions = policy.sample()
        rewards = (actions == batch[1]).float()
        advantages = rewards - outputs[:, 4].detach()
        return -(policy.log_prob(actions) * advantages).mean() + 0.5 * F.mse_loss(outputs[:, 4], rewards)

    return network(5), loss, labeled_batches()


def distillation():
    teacher = nn.Linear(8, 4).requires_grad_(False)

    def loss(model, batch):
        targets = (2 * teacher(batch[0])).softmax(1)
        return 4 * F.kl_div((model(batch[0]) / 2).log_softmax(1), targets, reduction="batchmean")

    return network(4), loss, labeled_batches()


def distillation_of_features():
    """The teacher is a frozen part of the model."""
    model = nn.ModuleDict({"student": network(6), "teacher": network(6).requires_grad_(False)})
    return model, lambda model, batch: F.mse_loss(model.student(batch[0]), model.teacher(batch[0])), labeled_batches()


def diffusion():
    """The labels only condition the model, and say little about the noise that it predicts."""

    def loss(model, batch):
        points, labels = batch
        levels, noise = torch.rand(64, 1), torch.randn_like(points)
        noisy = (1 - levels).sqrt() * points + levels.sqrt() * noise
        return F.mse_loss(model(torch.cat([noisy, levels, labels[:, None]], 1)), noise)

    return network(2, 4), loss, [(x, (x[:, 0] > x[:, 1]).long()) for x in two_clusters()]


def flow_matching():
    """The model draws its own noise, also in evaluation mode, and returns its loss."""

    class Flow(nn.Sequential):
        def forward(self, points):
            times, noise = torch.rand(64, 1), torch.randn_like(points)
            return F.mse_loss(super().forward(torch.cat([noise.lerp(points, times), times], 1)), points - noise)

    return Flow(*network(2, 3)), lambda model, batch: model(batch), two_clusters()


def adversarial_examples():
    def loss(model, batch):
        x = batch[0].clone().requires_grad_()
        (gradient,) = torch.autograd.grad(F.cross_entropy(model(x), batch[1]), x)
        return F.cross_entropy(model(batch[0] + 0.05 * gradient.sign()), batch[1])

    return network(4), loss, labeled_batches()


def domain_adversary():
    """A reversed gradient hides the domain from a second head, whose loss rests at that of guessing."""

    def loss(model, batch):
        domains = (torch.arange(32) < 16).float()[:, None]
        features = model.body(batch[0] + 0.3 * domains)
        scores = model.adversary(1.3 * features.detach() - 0.3 * features)
        return F.cross_entropy(model.head(features), batch[1]) + F.binary_cross_entropy_with_logits(scores, domains)

    model = nn.ModuleDict({"body": network(8), "head": nn.Linear(8, 4), "adversary": nn.Linear(8, 1)})
    return model, loss, labeled_batches()


def discriminator():
    generator, critic = network(2, 2), network(1, 2)

    def loss(critic, real):
        scores = critic(torch.cat([real, generator(torch.randn(64, 2)).detach()]))[:, 0]
        return F.binary_cross_entropy_with_logits(scores, (torch.arange(128) < 64).float())

    def generator_loss(generator, real):
        return F.softplus(-critic(generator(torch.randn_like(real)))).mean()

    return critic, loss, two_clusters(), (generator, generator_loss)


def generator():
    critic, loss, batches, player = discriminator()
    return *player, batches, (critic, loss)


OBJECTIVES = [
    direct_preferences,
    reward_model,
    ranked_answers,
    group_advantages,
    probability_ratios,
    reinforce,
    actor_critic,
    distillation,
    distillation_of_features,
    diffusion,
    flow_matching,
    adversarial_examples,
    domain_adversary,
    discriminator,
    generator,
]


def watch_and_diagnose(objective, seed=0, epochs=8, rate=0.01, **options):
    """What `watch` saw of a training, and the diagnosis after it."""
    torch.manual_seed(seed)
    model, loss, batches, *opponents = objective()
    players = [(model, loss), *opponents]
    optimizers = [torch.optim.Adam(player.parameters(), rate, fused=True) for player, _ in players]
    with fl.watch(log=None) as seen:
        for batch in batches * epochs:
            for (player, player_loss), optimizer in zip(players, optimizers, strict=True):
                optimizer.zero_grad()
                player_loss(player, batch).backward()
                optimizer.step()
    return seen, fl.diagnose(loss, model, batches, optimizers[0], **options)
