"""The default `minimize` on non-convex problems of machine learning, beside the everyday solver for each.

    python -m benchmarks.suites.learning [--small] [--many-rows] [--constraints] [--many-minima] [--more-minima]
        [options] [NAME ...]

Each side runs once in a new process, from the same start. Times are CPU seconds with compiling. "Success" includes a
verdict of second order. An open-ended problem, such as a network, needs none: it is judged by its point when it is
stopped, and the call must return within 2 s more. We are level on these terms:

--small: 16 problems in both precisions, beside L-BFGS-B, `least_squares` or `torch.optim.LBFGS`. Our value is at most
  1% above the peer's, with at most twice its memory. We succeed within twice its time plus 1.5 s, or are stopped after
  its time plus 2 s if the problem is open-ended. A tight peer, with 30 pairs and small tolerances, runs for comparison.

--many-rows: 9 problems, beside L-BFGS-B with 30 pairs. Our value is above the peer's by at most 0.2% of its decrease,
  with at most 1.5 times its memory. We succeed within 1.25 times its time plus 2 s on a `FiniteSum`, and within 2.5
  times plus 2 s on a closure. The group also measures whether ten times the rows take at most ten times as long.

--constraints: 12 problems, beside SLSQP or an augmented Lagrangian around L-BFGS-B. No constraint is violated by over
  1e-5, and our value is at most 1% above the peer's, with at most twice its memory. We succeed within three times its
  time plus 5 s, or are stopped after its time plus 5 s if the problem is open-ended.

--many-minima: 14 problems, with `starts=20` beside 20 restarts of L-BFGS-B from the user's draws. Our value is above
  their lowest by at most 2% of its distance from their median, and we succeed within their time plus 3 s. We are ahead
  if it is lower by more than that. Basin hopping and restarted EM run for comparison. A peer is stopped after 120 s.

--more-minima: 8 problems, mostly without exchangeable components, by the same rule. The search was tuned on all.

The held-out problems were chosen apart from the solver's development. `selected_incomes`, `lectures` and `volatility`
were not level in their first run, and have each led to one change of the solver.

Without a group, all run. A group is recorded unless names or options restrict it; the others keep their tables.
"""

import argparse
import functools

from benchmarks.learning import constrained, many_minima, many_rows, more_minima, races, restarts, small
from benchmarks.recording import record_part

GROUPS = {
    "small": small,
    "many-rows": many_rows,
    "constraints": constrained,
    "many-minima": many_minima,
    "more-minima": more_minima,
}
PRECISIONS = ("float64", "float32")


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="run only these problems")
    for group in GROUPS:
        parser.add_argument(f"--{group}", dest="groups", action="append_const", const=group)
    parser.add_argument("--development", action="store_true", help="leave out the held-out problems")
    parser.add_argument("--precision", choices=PRECISIONS, help="run the small problems only in this precision")
    parser.add_argument("--default-peer", action="store_true", help="leave out the tight peer of the small problems")
    parser.add_argument("--form", choices=races.ROW_FORMS, help="pass many rows only in this form")
    parser.add_argument(
        "--only-restarts", action="store_true", help="race a search without basin hopping, EM and the run for memory"
    )
    parser.add_argument(
        "--seed", dest="seeds", action="append", type=int, help="race a search from this seed; may be repeated"
    )
    arguments = parser.parse_intermixed_args()

    arguments.groups = arguments.groups or list(GROUPS)
    known = [problem.__name__ for group in arguments.groups for problem in list_problems(group, arguments.development)]
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"There is no problem {', '.join(unknown)}. Choose from {', '.join(known)}.")
    return arguments


def list_problems(group, only_development):
    problems = GROUPS[group]
    return problems.DEVELOPMENT if only_development else problems.DEVELOPMENT + problems.HELD_OUT


def choose_race(group, arguments):
    if group == "small":
        precisions = [arguments.precision] if arguments.precision else PRECISIONS
        return functools.partial(races.race_small, precisions=precisions, with_tight_peer=not arguments.default_peer)
    if group == "many-rows":
        return functools.partial(races.race_many_rows, forms=[arguments.form] if arguments.form else races.ROW_FORMS)
    if group == "constraints":
        return races.race_constrained
    return functools.partial(
        restarts.race,
        title=group.replace("-", " "),
        seeds=arguments.seeds,
        with_comparisons=not arguments.only_restarts,
    )


def print_row(title, name, row):
    cells = [f"{column} {cell:.3g}" if isinstance(cell, float) else f"{column} {cell}" for column, cell in row.items()]
    print(f"{name} ({title}): {'; '.join(cells)}", flush=True)


def run_races(group, arguments):
    """Return the tables of a group's chosen problems, and print how many are level."""
    race = choose_race(group, arguments)
    tables = {}
    for problem in list_problems(group, arguments.development):
        if arguments.names and problem.__name__ not in arguments.names:
            continue
        is_held_out = problem in GROUPS[group].HELD_OUT
        for title, row in race(problem).items():
            print_row(title, problem.__name__, row)
            table = tables.setdefault(title, {})
            table[problem.__name__.replace("_", " ")] = {"held out": "yes" if is_held_out else "no"} | row

    for title, table in tables.items():
        for kind, mark in (("development", "no"), ("held-out", "yes")):
            if levels := [row["level"] for row in table.values() if row["held out"] == mark]:
                print(f"{title}: level on {levels.count('yes')} of {len(levels)} {kind} problems", flush=True)
    return tables


def run_further_measurements(group):
    """Return the tables that a whole group has beside its races."""
    if group == "small":
        title = "the physics-informed network, stopped at the peer's end"
        table = races.race_to_the_peers_end(small.physics_informed)
    elif group == "many-rows":
        title = "ten times the rows"
        table = {problem.__name__: races.measure_growth(problem) for problem in many_rows.LARGEST}
    else:
        return {}
    for name, row in table.items():
        print_row(title, name, row)
    return {title: table}


def main():
    arguments = parse_arguments()
    restrictions = (
        arguments.names,
        arguments.development,
        arguments.precision,
        arguments.default_peer,
        arguments.form,
        arguments.only_restarts,
        arguments.seeds,
    )
    for group in arguments.groups:
        tables = run_races(group, arguments)
        if not any(restrictions):
            record_part(tables | run_further_measurements(group))


if __name__ == "__main__":
    main()
