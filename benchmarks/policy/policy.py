"""Policies: the schedules, scaling, and cooperative agents in Aloha and SMAX.

    taskset -c 1 python -m benchmarks.policy.policy [schedules] [growth] [aloha] [smax]

Times are CPU times.
"""

import functools
import sys
import time

import jax
import numpy as np

import fallline as fl
from benchmarks.timing import interleaved, report
from fallline import policy

least = functools.partial(interleaved, rounds=3, warm=1, pick=min, clock=time.process_time)


def rounded(numbers):
    return np.round(np.asarray(numbers, float), 2).tolist()


def cart_pole():
    problem = policy.PolicyProblem(policy.as_environment("CartPole-v1", 200))
    return problem, policy.Policy(problem.environment)


def schedules():
    """The mean total reward of 8 seeds after 1,000 episodes, for four step sizes of each method."""
    rows = {}
    for method, schedule, baseline, sizes in (
        ("n-pg-igt", "paper", False, (0.3, 1, 3, 10)),
        ("n-pg-igt", "slow", False, (0.03, 0.1, 0.2, 0.5)),
        ("plain", "slow", False, (0.001, 0.003, 0.01, 0.03)),
        ("n-pg-igt", "slow", True, (0.03, 0.1, 0.2, 0.5)),
    ):
        solvers = [policy.policy_gradient(size, method, schedule, baseline=baseline) for size in sizes]
        rewards = fl.sweep(*cart_pole(), solvers, range(8), steps=1000, every=1000).measures["total_reward"]
        rows[f"{method}, {schedule}, {baseline=}"] = dict(zip(sizes, rounded(rewards.mean(axis=1)), strict=True))
    report("CartPole: total reward by step size", rows)


def growth():
    """The exponent of the time of one step in each size."""

    def step(problem, start, solver):
        key = jax.random.key(0)
        state, compiled = solver.init(problem, start, key=key), jax.jit(lambda s, k: solver.step(problem, s, key=k))
        return lambda: jax.block_until_ready(compiled(state, key))

    def alone(episodes=64, horizon=40):
        mass = policy.as_environment(policy.point_mass(), horizon)
        return step(policy.PolicyProblem(mass), policy.Policy(mass), policy.policy_gradient(episodes=episodes))

    def team(agents):
        seen = np.ones((agents, 4), np.float32)
        game = policy.Environment(lambda k: (seen, ()), lambda k, s, a: (seen, s, a.sum(), False), 2, 20, agents=agents)
        return step(policy.TeamProblem(game), policy.TeamPolicy(game), policy.team_ppo())

    for name, make, sizes in (
        ("episodes", alone, (64, 256, 1024)),
        ("horizon", functools.partial(alone, 64), (40, 160, 640)),
        ("agents", team, (5, 20)),
    ):
        seconds = least({str(size): make(size) for size in sizes}, rounds=7)
        report(name, {**seconds, "exponent": float(np.polyfit(np.log(sizes), np.log(list(seconds.values())), 1)[0])})


def aloha():
    """Three seeds of 200 steps. Annealing with a weight of 0 is none, and shares the compiled code."""
    for name, graph, solver in (
        ("independent", "empty", policy.team_ppo()),
        ("learnt", "learnt", policy.team_ppo(anneal=140, sparsity=0)),
        ("annealed", "learnt", policy.team_ppo(anneal=140)),
    ):
        runs = [policy.bayesian_network_actor_critic(policy.aloha(), graph, solver, key=seed) for seed in range(3)]
        report(f"Aloha, {name}", {of: rounded([run.measures[of] for run in runs]) for of in runs[0].measures})


def smax():
    """Two minutes of `6h_vs_8z`, compiling included. The reward is the share of damage done, and 1 for a win."""
    from jaxmarl import make
    from jaxmarl.environments.smax import map_name_to_scenario

    battle = make("HeuristicEnemySMAX", scenario=map_name_to_scenario("6h_vs_8z"))
    solver = policy.team_ppo(1e-3, episodes=32)
    run = policy.bayesian_network_actor_critic(
        battle, solver=solver, steps=10_000, every=25, callback=lambda _: time.process_time() > 120
    )
    print(run)
    report("6h_vs_8z", {name: rounded(run.history[name]) for name in ("step", "total_reward", "density")})


if __name__ == "__main__":
    parts = {run.__name__: run for run in (schedules, growth, aloha, smax)}
    for part in sys.argv[1:] or parts:
        parts[part]()
