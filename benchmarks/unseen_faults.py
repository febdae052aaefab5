"""Twenty faults from public threads, each as a tiny training with its cure.

Each pattern says what a finding must mention, and was written before any tool saw the training. Running this module
prints the scores without the tools.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
import transformers as hf
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.fine_tuning_faults import Fault

FAULTS: dict[str, Fault] = {}
TRAINING_ROWS = 1408
END, PAD = 20, 21  # These tokens follow the twenty words of the language model.


def fault(thread, pattern):
    def register(build):
        FAULTS[build.__name__] = Fault(build, thread, pattern)
        return build

    return register


def cross_entropy(model, batch):
    inputs, labels = batch
    return functional.cross_entropy(model(inputs), labels)


def squared_error(model, batch):
    inputs, targets = batch
    return functional.mse_loss(model(inputs), targets)


@dataclass
class Script:
    """A training run before its first step. `score(model)` is at most 1, and higher is better."""

    model: nn.Module
    loader: DataLoader
    score: Callable
    loss: Callable = cross_entropy
    rate: float = 3e-3
    epochs: int = 10
    clears_gradients: bool = True
    evaluates_in_training_mode: bool = False
    after_step: Callable = lambda: None
    after_epoch: Callable = lambda: None
    trainer_tokenizer = None  # No script uses the Trainer.

    def __post_init__(self):
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=self.rate)

    def train(self):
        self.model.train()
        for _ in range(self.epochs):
            for batch in self.loader:
                if self.clears_gradients:
                    self.optimizer.zero_grad()
                self.loss(self.model, batch).backward()
                self.optimizer.step()
                self.after_step()
            self.after_epoch()

    def evaluate(self):
        self.model.train(self.evaluates_in_training_mode)
        with torch.no_grad():
            return float(self.score(self.model))


def digits():
    """The images with pixels in [0, 1] and their labels, in random order."""
    images, labels = map(torch.tensor, load_digits(return_X_y=True))
    order = torch.randperm(len(labels))
    return images[order].float() / 16, labels[order]


def batches(*tensors, size=64, shuffle=True):
    return DataLoader(TensorDataset(*(tensor[:TRAINING_ROWS] for tensor in tensors)), size, shuffle)


def accuracy(inputs, labels):
    return lambda model: (model(inputs[TRAINING_ROWS:]).argmax(1) == labels[TRAINING_ROWS:]).float().mean()


def explained_variance(inputs, targets):
    inputs, targets = inputs[TRAINING_ROWS:], targets[TRAINING_ROWS:]
    return lambda model: 1 - functional.mse_loss(model(inputs), targets) / targets.var(0).mean()


def perceptron(inputs=64, outputs=10):
    return nn.Sequential(nn.Linear(inputs, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, outputs))


def convolutional(dropout=0.0):
    features = [nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten()]
    return nn.Sequential(*features, nn.Dropout(dropout), nn.Linear(288, 10))


def classifier(model, **options):
    images, labels = digits()
    return Script(model, batches(images, labels), accuracy(images, labels), **options)


def regression(model, inputs, targets, loss=squared_error, **options):
    return Script(model, batches(inputs, targets), explained_variance(inputs, targets), loss, **options)


@fault("https://discuss.pytorch.org/t/29297", r"softmax|probabilities")
def softmax_before_cross_entropy(faulty):
    script = classifier(nn.Sequential(*perceptron(), nn.Softmax(1) if faulty else nn.Identity()))
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.03, momentum=0.9, weight_decay=5e-4)
    return script


@fault("https://discuss.pytorch.org/t/43814/16", r"(rate|step size).{0,40}too (high|large)|\bdead\b")
def high_rate_kills_relus(faulty):
    return classifier(perceptron(), rate=0.3 if faulty else 3e-3)


@fault("https://discuss.pytorch.org/t/96648", r"(target|input).{0,80}(scale|normaliz|standardiz)|unscaled|unnormalized")
def raw_cubic_targets(faulty):
    inputs = 4000 * torch.rand(1800, 1)
    targets = inputs**3
    if not faulty:
        inputs = (inputs - inputs.mean()) / inputs.std()
        targets = (targets - targets.mean()) / targets.std()
    return regression(perceptron(1, 1), inputs, targets)


@fault("https://github.com/amanshenoy/multilogue-net/issues/8", r"imbalanc|unbalanc|majority|class weight|rare class")
def rare_class_without_weights(faulty):
    labels = (torch.rand(4000) < 0.05).long()
    inputs = torch.randn(4000, 8) + 0.5 * labels[:, None]
    weights = None if faulty else torch.tensor([1.0, 19.0])

    def loss(model, batch):
        return functional.cross_entropy(model(batch[0]), batch[1], weights)

    def balanced_accuracy(model):
        predicted, true = model(inputs[TRAINING_ROWS:]).argmax(1), labels[TRAINING_ROWS:]
        return sum((predicted[true == label] == label).float().mean() for label in (0, 1)) / 2

    return Script(perceptron(8, 2), batches(inputs, labels), balanced_accuracy, loss, rate=1e-3)


@fault(
    "https://github.com/mrdbourke/pytorch-deep-learning/issues/399",
    r"(not in|missing from|outside) (the|any|an) optimizer|optimizer.{0,60}(other|not hold|lacks|none of|no param)",
)
def optimizer_of_another_model(faulty):
    inputs = torch.rand(1800, 1)
    earlier_model = nn.Linear(1, 1)
    script = regression(nn.Linear(1, 1), inputs, 0.7 * inputs + 0.3)
    script.optimizer = torch.optim.SGD((earlier_model if faulty else script.model).parameters(), lr=0.1)
    return script


class RowReader(nn.Module):
    def __init__(self, batch_first):
        super().__init__()
        self.lstm = nn.LSTM(8, 32, batch_first=batch_first)
        self.head = nn.Linear(32, 10)

    def forward(self, images):
        states, _ = self.lstm(images.view(-1, 8, 8))
        return self.head(states[:, -1])


@fault(
    "https://github.com/StefOe/indrnn-pytorch/issues/3",
    r"batch_first|batch (axis|dimension)|(across|other|mixes|between).{0,20}(examples|samples|rows)",
)
def lstm_runs_along_the_batch(faulty):
    return classifier(RowReader(batch_first=not faulty), rate=1e-2)


@fault(
    "https://github.com/ethanluoyc/pytorch-vae/issues/3",
    r"(last|final|output).{0,40}(relu|activation)|relu.{0,40}output|negative.{0,40}target|target.{0,60}(negative|range)",
)
def relu_on_the_reconstruction(faulty):
    images = 2 * digits()[0] - 1
    return regression(nn.Sequential(*perceptron(64, 64), nn.ReLU() if faulty else nn.Identity()), images, images)


@fault("https://github.com/wkentaro/pytorch-fcn/issues/57", r"eval(uation)? mode|\.eval\(\)|\.train\(\)")
def left_in_evaluation_mode(faulty):
    blocks = [nn.Sequential(nn.Linear(64, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1)) for _ in range(4)]
    script = classifier(nn.Sequential(*blocks, nn.Linear(64, 10)))
    script.optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1, momentum=0.9)

    def validate():
        script.evaluate()
        if not faulty:
            script.model.train()

    script.after_epoch = validate
    return script


class Detector(nn.Module):
    def __init__(self):
        super().__init__()
        self.trunk = nn.Sequential(nn.Linear(64, 64), nn.ReLU())
        self.class_head = nn.Linear(64, 10)
        self.position_head = nn.Linear(64, 2)

    def forward(self, images):
        features = self.trunk(images)
        return self.class_head(features), self.position_head(features)


@fault("https://github.com/tom-roddick/oft/issues/6", r"position_head|no gradient")
def one_term_of_the_loss_is_optimized(faulty):
    images, labels = digits()
    squares = images.view(-1, 8, 8)
    centers = torch.stack([squares.sum(axis) @ torch.arange(8.0) / images.sum(1) for axis in (1, 2)], 1)
    centers = (centers - centers.mean(0)) / centers.std(0)

    def loss(model, batch):
        logits, positions = model(batch[0])
        class_loss = functional.cross_entropy(logits, batch[1])
        position_loss = functional.mse_loss(positions, batch[2])
        return class_loss if faulty else class_loss + position_loss

    def score(model):
        return explained_variance(images, centers)(lambda inputs: model(inputs)[1])

    return Script(Detector(), batches(images, labels, centers), score, loss)


@fault("https://github.com/xingyizhou/CenterNet/issues/928", r"zero_grad|accumulat|(not|never) (cleared|zeroed|reset)")
def gradients_never_cleared(faulty):
    return classifier(perceptron(), clears_gradients=not faulty)


@fault("https://github.com/pliang279/MultiBench/issues/26", r"train(ing)? mode|\.eval\(\)|dropout")
def validation_in_training_mode(faulty):
    return classifier(convolutional(dropout=0.7), evaluates_in_training_mode=faulty)


@fault("https://github.com/DmitryUlyanov/AGE/issues/2", r"(rate|step size).{0,40}too (low|small)")
def rate_ten_times_too_low(faulty):
    images, _ = digits()
    return regression(perceptron(64, 64), images, images, rate=3e-4 if faulty else 3e-3)


def language_model(encode, pad):
    """Teach GPT-2 to count on from a word, for 4 words from an even one and 12 from an odd one, and then to stop."""
    starts = torch.randint(END, (320,)).tolist()
    answers = [[(start + step) % END for step in range(12 if start % 2 else 4)] for start in starts]
    rows = [torch.tensor(encode(answer)) for answer in answers]
    tokens = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=pad)
    mask = nn.utils.rnn.pad_sequence([torch.ones_like(row) for row in rows], batch_first=True)
    sizes = {"vocab_size": 22, "n_positions": 16, "n_embd": 32, "n_layer": 1, "n_head": 2}
    model = hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, bos_token_id=END, eos_token_id=END, pad_token_id=pad))

    def loss(model, batch):
        return model(input_ids=batch[0], attention_mask=batch[1], labels=batch[2]).loss

    def fraction_that_stops(model):
        prompts = torch.arange(END)[:, None]
        texts = model.generate(prompts, attention_mask=torch.ones_like(prompts), max_new_tokens=14, do_sample=False)
        return (texts == END).any(1).float().mean()

    loader = batches(tokens, mask, tokens.masked_fill(tokens == pad, -100), size=16)
    return Script(model, loader, fraction_that_stops, loss, epochs=6)


END_TOKEN = r"\beos|end.of.(sequence|text)|end token|to stop"


@fault("https://github.com/huggingface/open-r1/issues/492", END_TOKEN)
def end_token_masked_as_padding(faulty):
    return language_model(lambda answer: [*answer, END], pad=END if faulty else PAD)


@fault("https://github.com/shibing624/MedicalGPT/issues/157", END_TOKEN + "|truncat")
def end_token_truncated(faulty):
    return language_model(lambda answer: [*answer, END][:8] if faulty else [*answer[:7], END], pad=PAD)


@fault(
    "https://github.com/JeasunLok/ResNet-pytorch/issues/1",
    r"preprocess|(evaluation|validation|test).{0,80}(normaliz|scale|mean)|inputs.{0,60}differ",
)
def held_out_images_not_normalized(faulty):
    images, labels = digits()
    images = 0.4 + 0.4 * images  # Photographs have less contrast than digits.
    normalized = (images - images.mean()) / images.std()
    return Script(convolutional(), batches(normalized, labels), accuracy(images if faulty else normalized, labels))


class Grouper(nn.Module):
    """The probability that two points belong together, from a learned distance and threshold."""

    def __init__(self, sigmoid):
        super().__init__()
        self.embedding = nn.Linear(8, 8)
        self.threshold = nn.Parameter(torch.tensor(1.0))
        self.sigmoid = sigmoid

    def forward(self, pairs):
        distance = (self.embedding(pairs[:, 0]) - self.embedding(pairs[:, 1])).norm(dim=1)
        return self.sigmoid((self.threshold - distance) / 0.1)


@fault("https://github.com/InhwanBae/GPGraph/issues/2", r"\bexp\b|ExpBackward|overflow|sigmoid")
def sigmoid_by_hand_overflows(faulty):
    is_together = torch.rand(1800) < 0.5
    offsets = torch.randn(1800, 8) * torch.where(is_together, 0.7, 4.0)[:, None]
    points = torch.randn(1800, 8)
    pairs = torch.stack([points, points + offsets], 1)
    model = Grouper((lambda logits: 1 / (1 + (-logits).exp())) if faulty else torch.sigmoid)
    return regression(model, pairs, is_together.float())


@fault("https://github.com/SakuraRiven/EAST/issues/2", r"divi(de|sion)|DivBackward|0 ?/ ?0|empty|no (positive|target)")
def loss_divided_by_an_empty_mask(faulty):
    images, labels = digits()
    squares = images.view(-1, 1, 8, 8)
    masks = (squares > 0.5) * (labels < 5).view(-1, 1, 1, 1).float()
    targets = functional.avg_pool2d(squares, 3, stride=1, padding=1)
    model = nn.Sequential(nn.Conv2d(1, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, 1, 1))

    def loss(model, batch):
        inputs, targets, masks = batch
        area = masks.sum() if faulty else masks.sum().clamp(min=1)
        return (masks * (model(inputs) - targets) ** 2).sum() / area

    def score(model):
        inside = masks[TRAINING_ROWS:] > 0
        true = targets[TRAINING_ROWS:][inside]
        return 1 - functional.mse_loss(model(squares[TRAINING_ROWS:])[inside], true) / true.var()

    return Script(model, batches(squares, targets, masks, size=6), score, loss, epochs=2)


@fault("https://github.com/bermanmaxim/AOWS/issues/1", r"shuffl|sorted|(one|single|same) (class|label).{0,40}batch")
def sorted_and_not_shuffled(faulty):
    images, labels = digits()
    order = labels[:TRAINING_ROWS].argsort(stable=True)
    loader = batches(images[order], labels[order], size=16, shuffle=not faulty)
    return Script(convolutional(), loader, accuracy(images, labels), epochs=2)


@fault("https://github.com/EricFillion/happy-transformer/issues/129", r"schedul|rate.{0,40}(zero|\b0(\.0)?(?!\.?\d))")
def schedule_holds_the_rate_at_zero(faulty):
    script = classifier(perceptron())
    steps = 0 if faulty else script.epochs * len(script.loader)
    script.after_step = hf.get_linear_schedule_with_warmup(script.optimizer, 0, steps).step
    return script


@fault("https://github.com/SeanNaren/warp-ctc/issues/59", r"\bctc|(longer|shorter) than|zero_infinity")
def fewer_frames_than_labels(faulty):
    labels = 1 + torch.randint(1, 5, (1800, 4)).cumsum(1) % 5  # Neighbors differ, and 0 is the blank.
    signals = functional.one_hot(labels, 6).repeat_interleave(4, 1).transpose(1, 2) + 0.2 * torch.randn(1800, 6, 16)
    stride = 8 if faulty else 2
    model = nn.Sequential(nn.Conv1d(6, 32, stride, stride), nn.ReLU(), nn.Conv1d(32, 6, 1))

    def loss(model, batch):
        frames = model(batch[0]).permute(2, 0, 1).log_softmax(2)
        count = len(batch[1])
        return functional.ctc_loss(frames, batch[1], [len(frames)] * count, [4] * count, zero_infinity=True)

    def fraction_read_correctly(model):
        paths = [path.unique_consecutive() for path in model(signals[TRAINING_ROWS:]).argmax(1)]
        pairs = zip(paths, labels[TRAINING_ROWS:], strict=True)
        return sum(torch.equal(path[path > 0], true) for path, true in pairs) / len(paths)

    return Script(model, batches(signals, labels), fraction_read_correctly, loss)


if __name__ == "__main__":
    for name, case in FAULTS.items():
        scores = []
        for faulty in (True, False):
            script = case.script(faulty)
            script.train()
            scores.append(script.evaluate())
        print(f"{name}: {scores[0]:.2f}, cured {scores[1]:.2f}", flush=True)
