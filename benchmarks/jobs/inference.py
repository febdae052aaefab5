"""Predictions for new groups from a learned prior."""

import numpy as np

from benchmarks.jobs.data import draw_order, r_table, standardized
from benchmarks.jobs.registry import compare


def new_groups_job(groups, X, y, new, seed):
    """A line for each group. Of the `new` groups that were not seen, five rows are given and the others predicted."""
    draw = np.random.default_rng(seed)
    X = np.c_[np.ones(len(y)), X]
    members = [draw.permutation(np.flatnonzero(groups == g)) for g in draw.permutation(np.unique(groups))]
    unseen = [rows for rows in members[:new] if len(rows) > 5]
    known = members[new:]
    seen = np.concatenate(known)

    def ours(paper=False):
        from fallline.inference import niw_meta

        left = np.concatenate([y[rows] - X[rows] @ np.linalg.lstsq(X[rows], y[rows])[0] for rows in known])
        noise = float(left @ left / (len(left) - X.shape[1] * len(known)))

        def loss(w, task):
            return (task[0] @ w - task[1]) ** 2 / (2 * noise)

        prior = niw_meta(loss, np.zeros(X.shape[1]), [(X[rows], y[rows]) for rows in known], key=seed, paper=paper)
        return [np.asarray(prior.adapt((X[rows[:5]], y[rows[:5]])).x) for rows in unseen]

    def peer():
        from statsmodels.regression.mixed_linear_model import MixedLM

        fit = MixedLM(y[seen], X[seen], groups[seen], exog_re=X[seen]).fit()
        mean = fit.fe_params
        spread = np.asarray(fit.cov_re)
        found = []
        for rows in unseen:
            Z = X[rows[:5]]
            t = y[rows[:5]]
            found.append(mean + spread @ Z.T @ np.linalg.solve(Z @ spread @ Z.T + fit.scale * np.eye(5), t - Z @ mean))
        return found

    def rmse(found):
        return np.sqrt(
            np.mean(np.concatenate([X[r[5:]] @ w - y[r[5:]] for w, r in zip(found, unseen, strict=True)]) ** 2)
        )

    return ours, peer, rmse


def grouped_table_job(table, group, columns, outcome, new, seed):
    groups = table[group].to_numpy(int)
    return new_groups_job(groups, standardized(table[columns]), table[outcome].to_numpy(float), new, seed)


def wages_job(scale, seed):
    """The wages of 54 men times the scale, each over eight years. A third of the men are new."""
    table = r_table("plm", "Males")
    men = table["nr"].unique()
    sample = men[draw_order(len(men), seed)[: 54 * scale]]
    return grouped_table_job(table[table["nr"].isin(sample)], "nr", ["exper"], "wage", 18 * scale, seed)


compare(
    "niw-meta",
    "new groups from five rows",
    "held-out RMSE",
    "statsmodels' MixedLM",
    development=(
        "65 schools in London",
        lambda seed: grouped_table_job(r_table("mlmRev", "Exam"), "school", ["standLRT", "sex"], "normexam", 20, seed),
    ),
    new=("wages of 54 men", wages_job),
    size="groups",
    imports="statsmodels.regression.mixed_linear_model",
    has_paper_form=True,
)
