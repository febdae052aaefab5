"""Plans and maps between point clouds."""

import numpy as np

from benchmarks.jobs.data import TEST_SIZE, on_images, photograph, r_table, standardized
from benchmarks.jobs.registry import compare


def transport_job(x, y, eta=None):
    """The entropic plan for the same regularization. Marginal errors below a thousandth count as equal."""
    weights = np.full(len(x), 1 / len(x))

    def ours(paper=False):
        from fallline.transport import sinkhorn_newton_sparse

        plan = sinkhorn_newton_sparse(x, y, eta=eta, paper=paper)
        return float(plan.cost), float(plan.marginal_error)

    def peer():
        import ot

        costs = ot.dist(x, y)
        regularization = np.ptp(costs) / (eta or 1200)
        plan = ot.sinkhorn(weights, weights, costs, regularization, stopThr=5e-4 / np.sqrt(len(x)), numItermax=10_000)
        return np.vdot(plan, costs), np.abs(plan.sum(0) - weights).sum() + np.abs(plan.sum(1) - weights).sum()

    def error(answer):
        return max(answer[1], 1e-3)

    return ours, peer, error


def colors(*pictures, seed):
    draw = np.random.default_rng(seed)
    return [draw.choice(picture.reshape(-1, 3), 5000, replace=False) for picture in pictures]


def new_points_job(x, y, new_x, new_y, seed):
    """The map is learned from x and y. It is judged by the exact plan between other points of the same kinds."""

    def ours(paper=False):
        from fallline.transport import monge_gap

        return np.asarray(monge_gap(x, y, key=seed, paper=paper)(new_x))

    def peer():
        import ot.da

        # On the development data this is better than `EMDTransport`, than `reg_e=1`, and than 0.1 after 200 iterations.
        # More iterations do not lower its error there.
        transport = ot.da.SinkhornTransport(reg_e=0.3, max_iter=60, out_of_sample_map="continuous")
        return transport.fit(Xs=x, Xt=y).transform(Xs=new_x)

    def error(moved):
        import ot

        exact = len(new_x) * ot.emd([], [], ot.dist(new_x, new_y), numItermax=10**7) @ new_y
        return np.sqrt(np.mean(np.sum((moved - exact) ** 2, axis=1)))

    return ours, peer, error


def few_partners_job(x, y, k):
    """Each y has at most k partners. Mass that misses a marginal is charged the largest cost."""
    cost = np.sum(x**2, axis=1)[:, None] + np.sum(y**2, axis=1) - 2 * x @ y.T
    cost = (cost - cost.min()) / np.ptp(cost)
    a = np.full(len(x), 1 / len(x))
    b = np.full(len(y), 1 / len(y))

    def ours():
        from fallline.transport import sparsity_constrained_ot

        return np.float64(sparsity_constrained_ot(x, y, k).dense())

    def peer():
        from ot.smooth import smooth_ot_semi_dual

        return smooth_ot_semi_dual(a, b, cost, 1.0, reg_type="sparsity_constrained", max_nz=k)

    def objective(plan):
        missed = abs(plan.sum(axis=1) - a).sum() + abs(plan.sum(axis=0) - b).sum()
        return np.sum(plan * cost) + np.sum(plan**2) / 2 + missed / 2

    return ours, peer, objective


def map_job(sources, targets, seed, count=2000):
    """The map is learned from `count` points of each kind, and judged on 2,000 more."""
    draw = np.random.default_rng(seed)
    x = draw.choice(sources, count + 2000)
    y = draw.choice(targets, count + 2000)
    return new_points_job(x[:count], y[:count], x[count:], y[count:], seed)


def diamonds_job(seed):
    table = r_table("ggplot2", "diamonds")
    points = standardized(table[["carat", "depth", "table", "price"]])
    return map_job(points[table["cut"] == "Premium"], points[table["cut"] == "Ideal"], seed)


def films_job(scale, seed):
    table = r_table("ggplot2movies", "movies")
    points = standardized(np.log(table[["year", "length", "rating", "votes"]]))
    return map_job(points[table["Comedy"] == 1], points[table["Drama"] == 1], seed, 2000 * scale)


def compare_transport(task, eta):
    def on_new_colors(_scale, seed):
        from skimage.data import immunohistochemistry, stereo_motorcycle

        return transport_job(*colors(immunohistochemistry() / 255, stereo_motorcycle()[0] / 255, seed=seed), eta)

    compare(
        "sinkhorn-newton-sparse",
        task,
        "marginal error",
        "POT",
        development=(
            "5,000 colors of a temple and a flower",
            lambda seed: transport_job(*colors(photograph("china"), photograph("flower"), seed=seed), eta),
        ),
        new=("5,000 colors of a tissue and a motorcycle", on_new_colors),
        repetitions=1,
        imports="ot",
        has_paper_form=True,
    )


compare_transport("transport", None)
compare_transport("transport at η = 100", 100)
compare(
    "monge-gap",
    "a map for new points",
    "distance from the exact map",
    "POT's SinkhornTransport",
    development=("2,000 diamonds of two cuts", diamonds_job),
    new=("2,000 comedies and dramas", films_job),
    size="points",
    imports="ot.da",
    has_paper_form=True,
)
compare(
    "sparsity-constrained-ot",
    "4,000 images to 32 prototypes",
    "objective",
    "POT's smooth_ot_semi_dual",
    **on_images(lambda X, *_: few_partners_job(np.float64(X[-32:]), np.float64(X[:-TEST_SIZE]), 2)),
    size="images",
    imports="ot.smooth",
)
