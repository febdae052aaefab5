"""The noisy cone, 5,000 steps of 64 samples: `fit` beside a hand-written loop, NumPyro and GenJAX; and how costs grow.

    python -m benchmarks.inference.programmable_vi [--peers] [--genjax PYTHON] [--growth]

GenJAX 1.0.14 needs Python 3.12, so it runs in an environment of its own. Times are of the processor, the least of
several, taken in turn. They are of whole calls: `fit` traces the programs again at each one.
"""

from __future__ import annotations

import sys
import time
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
from jax.scipy.stats import norm

from benchmarks.timing import Peer, interleaved, profile, report

STEPS, SAMPLES, RATE = 5000, 64, 1e-3
START = np.array([0, 0, 1, 1], np.float32)


def bound(phi, key, samples=SAMPLES):
    point = phi[:2] + jnp.exp(phi[2:]) * jax.random.normal(key, (samples, 2))
    r = jnp.sum(point**2, axis=1)
    ratio = norm.logpdf(point, 0, 10) - norm.logpdf(point, phi[:2], jnp.exp(phi[2:]))
    return jnp.mean(ratio.sum(axis=1) + norm.logpdf(5.0, r, 0.1 + r / 100))


def sample_by_sample(phi, key):
    return jax.vmap(lambda key: bound(phi, key, 1))(jax.random.split(key, SAMPLES)).mean()


def noise_alone(phi, key):
    """The draws of `fit`, with a key for each sample and site, in place of a gradient."""

    def one(key):
        return sum(jax.random.normal(jax.random.fold_in(key, site)) for site in (1, 2))

    return jax.vmap(one)(jax.random.split(key, SAMPLES)).mean()


def ascent(gradient):
    def run(key):
        return jax.lax.scan(lambda p, key: (p + RATE * gradient(p, key), None), START, jax.random.split(key, STEPS))[0]

    return partial(jax.jit(run), jax.random.key(0))


def timed(run) -> float:
    began = time.process_time()
    phi = jax.block_until_ready(run())
    seconds = time.process_time() - began
    assert abs(bound(phi, jax.random.key(1), 100_000) + 8.08) < 0.1, "this run did not reach the paper's bound"
    return seconds


def serve_genjax() -> None:
    import genjax
    from genjax.adev import normal_reparam
    from genjax.inference.vi import elbo_factory

    @genjax.gen
    def model():
        r = (genjax.normal(0.0, 10.0) @ "x") ** 2 + (genjax.normal(0.0, 10.0) @ "y") ** 2
        return genjax.normal(r, 0.1 + r / 100) @ "z"

    @genjax.gen
    def guide(_, phi):
        return normal_reparam(phi[0], jnp.exp(phi[2])) @ "x", normal_reparam(phi[1], jnp.exp(phi[3])) @ "y"

    objective = elbo_factory(model, guide, {"z": 5.0})
    gradients = jax.vmap(genjax.seed(lambda phi: objective.grad_estimate(phi)), (0, None))
    run = ascent(lambda phi, key: gradients(jax.random.split(key, SAMPLES), phi).mean(axis=0))
    print("ready", flush=True)
    for _ in sys.stdin:
        print(timed(run), flush=True)


def noisy_cone() -> None:
    import optax
    from numpyro.infer import SVI, Trace_ELBO

    from fallline import optimizer
    from fallline.claims.inference.programmable_vi import blob, cone
    from fallline.inference import fit

    solver, svi = optimizer(optax.sgd, learning_rate=RATE), SVI(cone, blob, optax.sgd(RATE), Trace_ELBO(SAMPLES))
    runs = {
        "fit": lambda: fit(cone, blob, samples=SAMPLES, solver=solver, steps=STEPS).params["phi"],
        "by hand": ascent(jax.grad(bound)),
        "by hand, a key for each sample": ascent(jax.grad(sample_by_sample)),
    }
    if "--peers" in sys.argv:
        runs["NumPyro's SVI.run"] = lambda: svi.run(jax.random.key(0), STEPS, progress_bar=False).params["phi"]
    runs = {name: partial(timed, run) for name, run in runs.items()}
    peer = Peer(sys.argv[sys.argv.index("--genjax") + 1], __file__) if "--genjax" in sys.argv else None
    runs |= {"GenJAX": peer.seconds} if peer else {}
    first, *later = [{name: run() for name, run in runs.items()} for _ in range(5)]
    if peer:
        peer.close()
    least = {name: min(times[name] for times in later) for name in runs}
    report("noisy cone, seconds of the first call", first)
    report("later calls", least | {"fit / by hand": least["fit"] / least["by hand"]}, "at most 2")
    noise = ascent(noise_alone)
    parts = {
        "one step, which is nearly all tracing": lambda: fit(cone, blob, samples=SAMPLES, solver=solver, steps=1),
        "its keys and normal numbers alone": lambda: noise().block_until_ready(),
    }
    report("parts of fit, seconds", interleaved(parts, 6, 0, min, time.process_time))
    profile("fit", lambda: fit(cone, blob, samples=SAMPLES, solver=solver, steps=200))


def growth() -> None:
    import numpyro
    from numpyro.distributions import Categorical, Normal

    from fallline.inference import elbo, expectation, iwelbo

    def gradient(how, samples=16, rows=64, particles=1, sites=1):
        y = np.linspace(-2, 2, rows, dtype=np.float32)

        def program(t, is_model):
            with numpyro.plate("rows", rows):
                x = numpyro.sample("x", Normal(t[0]))
                for i in range(sites):
                    x = jnp.sin(x + numpyro.sample(f"z{i}", Categorical(logits=x[:, None] * (t + is_model))))
                if is_model:
                    numpyro.sample("y", Normal(x), obs=y)

        def one(t, key):
            objective = iwelbo(particles) if particles > 1 else elbo()
            whole = partial(objective, partial(program, t, True), partial(program, t, False))
            return expectation(whole, key, {f"z{i}": how for i in range(sites)})

        run = jax.jit(jax.grad(lambda t, keys: jax.vmap(one, (None, 0))(t, keys).mean()))
        given = jnp.arange(4.0), jax.random.split(jax.random.key(0), samples)
        return lambda: run(*given).block_until_ready()

    cases = (
        ("samples", "reinforce", (64, 256, 1024)),
        ("particles", "reinforce", (4, 16, 64)),
        ("rows", "enum", (256, 1024, 4096)),
        ("sites", "enum", (2, 3, 4)),
    )
    for name, how, sizes in cases:
        times = interleaved({str(n): gradient(how, **{name: n}) for n in sizes}, 7, 1, min, time.process_time)
        slope = float(np.polyfit(sizes if name == "sites" else np.log(sizes), np.log(list(times.values())), 1)[0])
        law = {"factor for a site of 4 values": float(np.exp(slope))} if name == "sites" else {"exponent": slope}
        report(f"seconds of a gradient by {name}, with {how}", times | law)


if __name__ == "__main__":
    (serve_genjax if "--serve" in sys.argv else growth if "--growth" in sys.argv else noisy_cone)()
