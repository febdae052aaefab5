"""The default solver reads the rows of a loss in PyTorch in blocks: tensors, a `Dataset` or a `DataLoader`."""

import numpy as np
import pytest

import fallline as fl

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow
kinds = torch.utils.data

ROWS = torch.tensor(np.random.default_rng(0).standard_t(3, size=(1000, 3)) + np.linspace(0, 4, 1000)[:, None])
X, Y = ROWS[:, :2], ROWS[:, 2]
SOLUTION = np.linalg.lstsq(np.column_stack([X, np.ones(1000)]), Y.numpy())[0]


class Pairs(kinds.Dataset):
    def __init__(self, noise=0.0):
        self.noise = noise

    def __len__(self):
        return len(Y)

    def __getitem__(self, index):
        return X[index] + self.noise * torch.rand(()), Y[index]


def squares(module, batch):
    return (module(batch[0])[:, 0] - batch[1]) ** 2


def line():
    torch.manual_seed(0)
    return torch.nn.Linear(2, 1).double()


def coefficients(module):
    return torch.cat([module.weight[0], module.bias]).detach().numpy()


@pytest.mark.parametrize("data", [kinds.TensorDataset(ROWS), [ROWS]], ids=["dataset", "tensors"])
def test_the_batch_size_caps_every_block(data):
    sizes = []

    def counted(x, batch):
        sizes.append(len(batch[0]))
        return (batch[0] - x).square().sum(1)

    solution = fl.minimize(fl.FiniteSum(counted, data, batch_size=300), torch.zeros(3, dtype=torch.float64))
    assert solution.success and max(sizes) <= 300
    torch.testing.assert_close(solution.x, ROWS.mean(0))


def test_a_dataset_without_a_batch_size_is_read_in_blocks_unless_its_rows_interact(monkeypatch):
    monkeypatch.setattr("fallline.core.models._torch_blocks._MAX_BLOCK_ROWS", 250)
    sizes = []

    def counted(module, batch):
        sizes.append(len(batch[0]))
        return squares(module, batch)

    solution = fl.minimize(fl.FiniteSum(counted, kinds.Subset(kinds.TensorDataset(X, Y), range(1000))), line())
    assert solution.success and max(sizes) == 250
    np.testing.assert_allclose(coefficients(solution.x), SOLUTION, atol=1e-6)

    def differences(x, rows):
        return (rows - rows.roll(1) - x).square() + (rows.roll(1) * x - rows).square()

    solution = fl.minimize(fl.FiniteSum(differences, Y), torch.zeros((), dtype=torch.float64))
    assert solution.x == pytest.approx(Y.roll(1) @ Y / (1000 + Y @ Y))


@pytest.mark.parametrize("generator", [None, torch.Generator()], ids=["global", "own"])
def test_a_loader_that_shuffles_fits_a_module_and_keeps_its_generator(generator):
    loader = kinds.DataLoader(kinds.TensorDataset(X, Y), batch_size=300, shuffle=True, generator=generator)
    module = line()
    state = (generator or torch.default_generator).get_state()
    solution = fl.minimize(fl.Stream(lambda module, batch: squares(module, batch).mean(), loader), module)
    assert solution.success and not solution.warnings
    np.testing.assert_allclose(coefficients(solution.x), SOLUTION, atol=1e-6)
    assert torch.equal(state, (generator or torch.default_generator).get_state())
    assert fl.certify(fl.Stream(squares, loader), solution.x).is_minimum


def test_the_running_statistics_are_those_of_all_blocks():
    module = torch.nn.Sequential(torch.nn.BatchNorm1d(2).double(), line())
    solution = fl.minimize(fl.FiniteSum(squares, (X, Y), batch_size=250), module, steps=3)
    torch.testing.assert_close(solution.x[0].running_mean, X.mean(0))


def stream(dataset, **options):
    return fl.Stream(squares, kinds.DataLoader(dataset, batch_size=300, **options))


SAMPLING = {"shuffle": True, "drop_last": True, "generator": torch.Generator()}
REFUSALS = {
    "drop_last": lambda: fl.minimize(stream(Pairs(), **SAMPLING), line()),
    "other rows": lambda: fl.minimize(stream(Pairs(noise=1e-6)), line()),
    "dropout": lambda: fl.minimize(stream(Pairs()), torch.nn.Sequential(torch.nn.Dropout(), line())),
    "does not depend": lambda: fl.minimize(fl.FiniteSum(lambda _, batch: squares(line(), batch), (X, Y)), line()),
    "or their mean": lambda: fl.minimize(fl.FiniteSum(lambda *a: squares(*a)[:2], (X, Y)), line()),
    "process group": lambda: fl.FiniteSum(squares, (X, Y), group="world"),
}


@pytest.mark.parametrize("cause", REFUSALS)
def test_errors_name_their_cause(cause):
    with pytest.raises(fl.InputError, match=cause):
        REFUSALS[cause]()


@pytest.mark.parametrize("reduce", [torch.clone, torch.mean])
@pytest.mark.parametrize("time_axis", [0, 1])
def test_a_loader_may_shuffle_and_pad_along_either_axis(time_axis, reduce):
    def pad(rows):
        return torch.nn.utils.rnn.pad_sequence(rows, batch_first=time_axis == 1, padding_value=-100)

    def losses(x, labels):
        return reduce((x - (labels != -100).sum(time_axis)) ** 2)

    sequences = [torch.ones(length, dtype=torch.int64) for length in (1, 1, 2, 2, 4, 9, 9)]
    loader = kinds.DataLoader(sequences, 2, shuffle=True, collate_fn=pad)
    solution = fl.minimize(fl.Stream(losses, loader), torch.zeros(()))
    assert solution.success and solution.x.item() == pytest.approx(4, abs=1e-3)


def test_a_dataset_may_hold_only_text():
    def losses(x, batch):
        return (x - torch.tensor([len(text) for text in batch["text"]])) ** 2

    texts = kinds.Subset([{"text": "a" * length} for length in range(1, 6)], range(5))
    assert fl.minimize(fl.FiniteSum(losses, texts, 3), torch.zeros(())).x.item() == pytest.approx(3, abs=1e-3)
