"""Tuning on a pilot seed."""

import math

from fallline.claims.seeds import OFFSET, fresh_seeds
from fallline.claims.tuning import PILOT, tuned


def test_the_pilot_seed_alone_picks_the_setting_and_a_nan_is_worst():
    def run(setting, seed):
        return {"diverges": math.nan, "best": 1.0, "lucky": 2.0}[setting] if seed == PILOT else seed - len(setting)

    assert tuned(run, ("diverges", "lucky", "best"), 2, float) == {"setting": "best", "runs": [-4, -3]}


def test_a_confirmation_tunes_again_on_fresh_seeds_and_one_setting_needs_no_pilot():
    seen = []
    with fresh_seeds():
        tuned(lambda setting, seed: seen.append(seed), (1, 2), 1, lambda run: 0.0)
    tuned(lambda setting, seed: seen.append(seed), (1,), 1, lambda run: 0.0)
    assert seen == [OFFSET + PILOT, OFFSET + PILOT, OFFSET, 0]
