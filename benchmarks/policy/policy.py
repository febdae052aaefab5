"""Policies: speed beside stable-baselines3, the schedules, growth, and teams in Aloha and SMAX.

    taskset -c 1 python -m benchmarks.policy.policy peer | schedules | growth | aloha | smax

`peer` needs `stable-baselines3`. Times are those of the processor.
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
GOAL = 195  # of 200 steps of CartPole


def rounded(numbers):
    return np.round(np.asarray(numbers, float), 2).tolist()


def cart_pole():
    problem = policy.PolicyProblem(policy.as_environment("CartPole-v1", 200))
    return problem, policy.Policy(problem.environment)


def peer():
    """Steps of the environment a second while training, and the steps until 32 episodes have a mean of 195."""
    import torch
    from stable_baselines3 import PPO
    from stable_baselines3.common.env_util import make_vec_env
    from stable_baselines3.common.evaluation import evaluate_policy

    torch.set_num_threads(1)
    (problem, linear), solver, counts = cart_pole(), policy.policy_gradient(0.2), {}
    wide = policy.Policy(problem.environment, (64, 64))
    made = functools.partial(make_vec_env, "CartPole-v1", env_kwargs={"max_episode_steps": 200})
    model = PPO("MlpPolicy", made(1), seed=0)
    seeds = functools.partial(
        fl.sweep, problem, linear, solver, range(16), record=("total_reward", "calls.environment_step")
    )
    budget = {"steps": 1000, "every": 100}
    runs = {
        "stable-baselines3 PPO, 64 × 64": lambda: model.learn(2048).num_timesteps,
        "N-PG-IGT, 64 × 64": lambda: fl.minimize(problem, wide, solver, key=0, **budget).calls.environment_step,
        "N-PG-IGT, linear": lambda: fl.minimize(problem, linear, solver, key=0, **budget).calls.environment_step,
        "N-PG-IGT, linear, 16 seeds": lambda: seeds(**budget).calls.environment_step.sum(),
    }
    seconds = least({name: lambda name=name: counts.update({name: int(runs[name]())}) for name in runs})
    report("CartPole: steps a second", {name: counts[name] / seconds[name] for name in runs}, "100 times the peer")

    history, theirs = seeds(steps=1000, every=10).history, []
    ours = np.where(history["total_reward"] >= GOAL, history["calls.environment_step"], np.inf).min(axis=1)
    for seed in range(3):
        model, judge = PPO("MlpPolicy", made(1), seed=seed), made(32, seed=100)
        while evaluate_policy(model, judge, 32, deterministic=False)[0] < GOAL and model.num_timesteps < 40_000:
            model.learn(2048, reset_num_timesteps=False)
        theirs.append(model.num_timesteps)
    report("CartPole: steps until 195", {"N-PG-IGT, linear": sorted(ours.tolist()), "PPO (at most 40,960)": theirs})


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
    {run.__name__: run for run in (peer, schedules, growth, aloha, smax)}[sys.argv[1]]()
