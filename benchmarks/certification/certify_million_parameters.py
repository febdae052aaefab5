"""`certify` on a million-parameter tanh network: k = 60 Lanczos steps, both passes, after compilation."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.timing import interleaved, report


def main() -> None:
    sizes, rng = (64, 970, 960, 10), np.random.default_rng(0)
    params = [
        jnp.asarray(rng.standard_normal((a, b)) / np.sqrt(a), jnp.float32)
        for a, b in zip(sizes[:-1], sizes[1:], strict=True)
    ]
    data = jnp.asarray(rng.standard_normal((64, 64)), jnp.float32)

    def loss(params, data):
        for w in params[:-1]:
            data = jnp.tanh(data @ w)
        return jnp.mean((data @ params[-1]) ** 2)

    def certify() -> fl.Certificate:
        # The tolerance lets the random network pass for stationary, so that both passes run.
        return fl.certify(loss, params, args=(data,), key=0, tolerance=10.0, max_hvp=138)

    certificate = certify()
    assert certificate.lanczos_steps == 60 and certificate.verdict is fl.Verdict.STRICT_SADDLE
    gradient = jax.jit(jax.grad(loss))
    times = interleaved(
        {"certify": certify, "gradient": lambda: jax.block_until_ready(gradient(params, data))}, rounds=7
    )
    products = int(certificate.calls.hvp)
    report(
        f"certify, {sum(p.size for p in params):,} parameters, k = 60, 64 rows",
        {
            "seconds": times["certify"],
            "Hessian-vector products": products,
            "one product / one gradient": times["certify"] / products / times["gradient"],
        },
        "at most 3 s",
    )


if __name__ == "__main__":
    main()
