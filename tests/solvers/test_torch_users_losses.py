"""Losses in PyTorch that reach their parameters indirectly, or have a state. The result is what was measured."""

import copy

import optax
import pytest

import fallline as fl
from devices.models import F, nn, torch

pytestmark = pytest.mark.slow

X = torch.randn(40, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
WEIGHTS = X.new_tensor([[1, 2, 3]])
Y = X @ WEIGHTS.T + 0.1 * X[:, :1].sin()
SGD = fl.optimizer(optax.sgd, learning_rate=0.2)


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def squares(model):
    return F.mse_loss(model(X), Y)


def losses(model, batch):
    return (model(batch[0]) - batch[1]).square().sum(1)


def train(loss, model, kind):
    """Minimize per-row losses as a plain function or as a `FiniteSum`, with the default solver or with SGD."""
    problem = fl.FiniteSum(loss, (X, Y)) if "rows" in kind else lambda model: loss(model, (X, Y)).mean()
    return fl.minimize(problem, model, SGD if "SGD" in kind else None, steps=300)


KINDS = pytest.mark.parametrize("kind", ["plain", "rows", "plain by SGD", "rows by SGD"])


# ---- the returned model is what was measured


def test_dropout_that_zero_weights_hide_is_no_success():
    model = nn.Sequential(nn.Dropout(0.3), nn.Linear(3, 1)).double()
    nn.init.zeros_(model[1].weight)
    solution = fl.minimize(squares, model)
    assert not solution.success and not solution.certificate.is_minimum and "dropout" in solution.warnings[0]
    with pytest.raises(fl.RunError, match="not repeatable"):
        fl.minimize(squares, model, throw=True)
    assert fl.minimize(squares, model, starts=1).minima == ()


def test_a_state_that_changes_the_next_call_is_no_success():
    model = nn.Linear(3, 1).double()
    model.register_buffer("calls", torch.zeros(()))
    solution = fl.minimize(lambda model: squares(model) + model.calls.add_(1), model)
    assert not solution.success and solution.x.calls == 0


class Centered(nn.Linear):
    """Sets its bias in its first call, and keeps its last output in a cache, as GPyTorch's variational models do."""

    is_initialized = False

    def forward(self, inputs):
        if not self.is_initialized:
            self.bias.data.fill_(5)
            self.is_initialized = True
        self.cache = {"outputs": [super().forward(inputs)]}
        return self.cache["outputs"][0]


def test_a_module_that_initializes_itself_must_have_been_run():
    model = Centered(3, 1).double()
    with pytest.raises(fl.InputError, match="call the loss on it once"):
        fl.minimize(lambda _: squares(model), model)
    assert not model.is_initialized and model.bias < 5
    squares(model)
    assert fl.minimize(squares, model).x.bias.abs() < 0.1


def test_an_exact_fit_is_a_success():
    assert fl.minimize(
        lambda model: F.mse_loss(model(X.float()), X.float() @ WEIGHTS.T.float()), nn.Linear(3, 1)
    ).success


@pytest.mark.parametrize("kind", ["plain", "rows by SGD"])
def test_a_loss_that_calls_eval_keeps_the_running_statistics(kind):
    model = nn.Sequential(nn.BatchNorm1d(3).requires_grad_(False), nn.Linear(3, 1)).double()
    model(5 + 3 * X)
    solution = train(lambda model, batch: losses(model.eval(), batch), model, kind)
    assert solution.x.training and solution.x[0].running_mean.equal(model[0].running_mean)
    assert squares(solution.x.eval()).item() == pytest.approx(float(solution.value))


class Square(torch.autograd.Function):
    """Saves its derivative without a graph, as GPyTorch's kernels do, so that its second derivative is 0."""

    @staticmethod
    def forward(context, x):
        context.save_for_backward(2 * x)
        return x**2

    @staticmethod
    def backward(context, cotangent):
        return cotangent * context.saved_tensors[0]


def test_a_wrong_second_derivative_of_one_parameter_does_not_prevent_success():
    model = nn.Linear(3, 1).double()
    model.scale = nn.Parameter(X.new_ones(()))
    assert fl.minimize(lambda model: 10 * squares(model) + Square.apply(model.scale - 1), model).certificate.is_minimum


# ---- every parameter is reached


@KINDS
def test_a_coefficient_that_the_loss_reads_from_the_original_is_fitted(kind):
    model = nn.Linear(3, 1, bias=False).double()
    offset = model.offset = nn.Parameter(X.new_zeros(()))
    before = copy.deepcopy(model.state_dict())
    solution = train(lambda model, batch: losses(model, (batch[0], batch[1] + 1.5 - offset)), model, kind)
    assert solution.success and solution.x.offset.item() == pytest.approx(1.5, abs=0.05)
    assert "offset from x0 itself" in solution.warnings[0]
    torch.testing.assert_close(model.state_dict(), before, atol=0, rtol=0)


def test_a_penalty_on_the_original_is_no_constant():
    model = nn.Linear(3, 1, bias=False).double()
    solution = fl.minimize(lambda copy: squares(copy) + model.weight.square().sum(), model)
    torch.testing.assert_close(solution.x.weight.T, torch.linalg.solve(X.T @ X + 40 * torch.eye(3), X.T @ Y))


def test_a_loss_of_the_original_alone_gets_statistics_and_aux_and_survives_an_error():
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1)).double()
    before = copy.deepcopy(model.state_dict())
    solution = fl.minimize(lambda _: (squares(model), model(X)), model, has_aux=True)
    assert solution.success
    torch.testing.assert_close(solution.aux, solution.x(X))
    torch.testing.assert_close(solution.x[0].running_var, X.var(0), atol=0.05, rtol=0)

    with pytest.raises(KeyError):
        fl.minimize(lambda _: squares(model) if squares(model) > 1 else {}[0], model)
    torch.testing.assert_close(model.state_dict(), before, atol=0, rtol=0)


def test_a_list_of_parameters_may_be_read_through_its_module():
    model = nn.Linear(3, 1, bias=False).double()
    (weight,) = fl.minimize(lambda _: squares(model), list(model.parameters())).x
    torch.testing.assert_close(weight.T, torch.linalg.lstsq(X, Y).solution)


@KINDS
def test_parameters_without_a_gradient_stay_and_are_named(kind):
    model = nn.Linear(3, 1).double()
    outside = nn.Parameter(X.new_ones(1, 1))

    def loss(model, batch):
        return (batch[0] @ model.weight.T * outside + model.bias.detach() - batch[1])[:, 0] ** 2

    solution = train(loss, model, kind)
    assert solution.success and solution.x.bias.equal(model.bias)
    assert "outside x0, of shapes (1, 1)" in solution.warnings[0] and "no gradient for bias" in solution.warnings[1]


@KINDS
def test_weights_that_share_memory_stay_tied(kind):
    model = nn.Sequential(nn.Linear(3, 1, bias=False), nn.Linear(1, 3, bias=False)).double()
    model[1].weight = nn.Parameter(model[0].weight.t())
    scales = X.new_tensor([1, 0.5, 0.3])
    solution = train(lambda model, batch: (model(scales * batch[0]) - scales * batch[0]).square().mean(1), model, kind)
    encoder, decoder = solution.x.parameters()
    assert solution.success and encoder.data_ptr() == decoder.data_ptr() != model[0].weight.data_ptr()
    torch.testing.assert_close(encoder[0].abs(), torch.linalg.svd(scales * X).Vh[0].abs(), atol=1e-4, rtol=0)


@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_stored_view_of_a_parameter_is_named_unless_each_call_renews_it(is_renewed):
    model = nn.Linear(3, 1, bias=False).double()
    model.last = model.weight[:, 2:]

    def loss(model):
        if is_renewed:
            model.last = model.weight[:, 2:]
        return F.mse_loss(X[:, :2] @ model.weight[:, :2].T + X[:, 2:] * model.last, Y)

    warnings = fl.minimize(loss, model).warnings
    assert any("the views last" in warning for warning in warnings) != is_renewed


def test_the_padding_vector_of_an_embedding_stays():
    embedding = nn.Embedding(4, 1, padding_idx=0).double()
    solution = fl.minimize(lambda table: F.mse_loss(table(torch.arange(3)), X.new_tensor([[3], [1], [2]])), embedding)
    assert solution.success
    assert solution.x.weight[:, 0].tolist() == [0, pytest.approx(1), pytest.approx(2), embedding.weight[3].item()]


def test_an_unused_row_stays_when_a_saddle_is_left():
    table = nn.Embedding.from_pretrained(torch.zeros(3, 1).double(), freeze=False)
    solution = fl.minimize(lambda table: (table(torch.arange(2)) ** 2 - 1).square().sum(), table)
    assert solution.x.weight[:, 0].abs().tolist() == [pytest.approx(1), pytest.approx(1), 0]


@KINDS
def test_a_hook_that_masks_the_gradient_keeps_its_weights(kind):
    model = nn.Linear(3, 1).double()
    model.weight.register_hook(lambda gradient: gradient * torch.tensor([0, 1, 1]))
    solution = train(losses, model, kind)
    assert solution.success and solution.x.weight[0, 0] == model.weight[0, 0]


@KINDS
def test_inference_mode_works_with_its_own_modules_and_data(kind):
    with torch.inference_mode():
        scales = X.new_ones(1)
        solution = train(lambda model, batch: losses(model, batch) * scales, nn.Linear(3, 1).double(), kind)
        assert fl.minimize(lambda x: torch.sum((x - 2).cosh() * scales), torch.zeros(2)).success
    torch.testing.assert_close(solution.x.weight, WEIGHTS, atol=0.1, rtol=0)
    squares(solution.x).backward()


class Regressor(nn.Linear):
    """Has dropout as a function, and rounds its predictions in evaluation mode."""

    def forward(self, inputs):
        predictions = super().forward(F.dropout(inputs, 0.5, self.training))
        return predictions if self.training else predictions.round()


@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_a_chosen_solver_turns_off_dropout_and_nothing_else(is_checkpointed):
    def checkpointed(model, batch):
        return torch.utils.checkpoint.checkpoint(losses, model, batch, use_reentrant=False)

    solution = train(checkpointed if is_checkpointed else losses, Regressor(3, 1, bias=False).double(), "rows by SGD")
    torch.testing.assert_close(solution.x.weight.T, torch.linalg.lstsq(X, Y).solution, atol=1e-5, rtol=0)


def test_an_orthogonal_layer_of_pytorch_stays_orthogonal():
    """A rectangular one stores signs among its parameters. Entries without a gradient are promised to stay."""
    layer = nn.utils.parametrizations.orthogonal(nn.Linear(6, 2, bias=False))
    target = 3 * torch.eye(2, 6) + torch.randn(2, 6)

    solution = fl.minimize(lambda layer: (layer.weight - target).square().sum(), layer)

    assert solution.success
    torch.testing.assert_close(solution.x.weight @ solution.x.weight.T, torch.eye(2), atol=1e-4, rtol=0)
    assert solution.value == pytest.approx((torch.linalg.svdvals(target) - 1).square().sum().item(), rel=1e-4)


@pytest.mark.parametrize("has_rows", [False, True])
def test_a_loss_that_would_take_arrays_has_the_meaning_of_pytorch(has_rows):
    """The variance of a tensor divides by n − 1, and that of an array by n."""

    def loss(x, target=1.0):
        return (x.var() - target) ** 2 + x.sum() ** 2

    solution = fl.minimize(fl.FiniteSum(loss, X.new_ones(2)) if has_rows else loss, X[0, :2])
    assert solution.x.var().item() == pytest.approx(1, abs=1e-5)
