"""The races of each group, with their rules for "level". A race returns its problem's row in each table."""

from benchmarks.learning import constrained
from benchmarks.learning.sides import Outcome, measure, run_ours, run_ours_on_closure, run_peer, run_tight_peer

SMALL_PEER_SECONDS = 20
ROWS_PEER_SECONDS = 40
CONSTRAINED_SECONDS = 45
MAX_SECONDS = 60  # Our side may overrun its budget up to here, so that a table shows how much too slow it is.
RETURN_SECONDS = 2  # A call that is stopped must return within this time.
MAX_VIOLATION = 1e-5

# For each form in which we get many rows: our side, and the multiple of the peer's time that it may take.
ROW_FORMS = {"FiniteSum": (run_ours, 1.25), "closure": (run_ours_on_closure, 2.5)}


def measure_peer(problem, max_seconds, precision="float64") -> Outcome:
    """Measure the peer, without which there is no race."""
    peer = measure(problem, run_peer, max_seconds, precision)
    if peer.algorithm == Outcome().algorithm:
        raise RuntimeError(f"The peer gave no answer on {problem.__name__}.")
    return peer


def make_row(ours: Outcome, peer: Outcome, is_level: bool, digits: int) -> dict:
    return {
        "level": "yes" if is_level else "no",
        "algorithm": ours.algorithm,
        "value": f"{ours.value:.{digits}g}",
        "CPU s": ours.seconds,
        "success": ours.success,
        "memory / peer's": ours.megabytes / peer.megabytes,
        "peer": f"{peer.value:.{digits}g}",
        "peer, s": peer.seconds,
    }


def is_within_a_percent(ours: Outcome, peer: Outcome, budget: float) -> bool:
    """Whether our value is at most 1% above the peer's, within the budget of time and with twice its memory."""
    is_low = ours.value <= peer.value + 0.01 * abs(peer.value)
    is_lean = ours.megabytes <= 2 * peer.megabytes
    if peer.is_open_ended:
        return is_low and is_lean and ours.seconds <= budget + RETURN_SECONDS
    return is_low and is_lean and ours.seconds <= budget and ours.success


def race_small(problem, precisions, with_tight_peer):
    rows = {}
    for precision in precisions:
        peer = measure_peer(problem, SMALL_PEER_SECONDS, precision)
        budget = peer.seconds + 2 if peer.is_open_ended else 2 * peer.seconds + 1.5
        ours = measure(problem, run_ours, budget if peer.is_open_ended else min(3 * budget, MAX_SECONDS), precision)
        rows[precision] = make_row(ours, peer, is_within_a_percent(ours, peer, budget), digits=4)
        if with_tight_peer:
            tight = measure(problem, run_tight_peer, SMALL_PEER_SECONDS, precision)
            rows[precision] |= {"tight peer": f"{tight.value:.4g}", "tight peer, s": tight.seconds}
    return rows


def race_many_rows(problem, forms):
    peer = measure_peer(problem, ROWS_PEER_SECONDS)
    max_value = peer.value + 0.002 * (peer.initial_value - peer.value)
    rows = {}
    for form in forms:
        side, time_factor = ROW_FORMS[form]
        ours = measure(problem, side, 3 * peer.seconds + 3)
        is_cheap = ours.seconds <= time_factor * peer.seconds + 2 and ours.megabytes <= 1.5 * peer.megabytes
        is_level = ours.value <= max_value and ours.success and is_cheap
        rows[f"many rows, as a {form}"] = make_row(ours, peer, is_level, digits=6)
    return rows


def race_constrained(problem):
    precision = "float32" if problem in constrained.IN_FLOAT32 else "float64"
    peer = measure_peer(problem, CONSTRAINED_SECONDS, precision)
    time_factor = 1 if peer.is_open_ended else 3
    budget = min(time_factor * peer.seconds + 5, CONSTRAINED_SECONDS)
    ours = measure(problem, run_ours, budget, precision)

    is_level = is_within_a_percent(ours, peer, budget) and ours.violation <= MAX_VIOLATION
    details = {
        "peer's algorithm": peer.algorithm,
        "precision": precision,
        "violation": f"{ours.violation:.0e}",
        "peer's violation": f"{peer.violation:.0e}",
    }
    return {"constraints": make_row(ours, peer, is_level, digits=4) | details}


def race_to_the_peers_end(problem):
    """Return a row for each side, where ours is stopped after the peer's time."""
    peer = measure_peer(problem, SMALL_PEER_SECONDS)
    ours = measure(problem, run_ours, peer.seconds)
    return {side.algorithm: {"loss": f"{side.value:.2g}", "CPU s": side.seconds} for side in (ours, peer)}


def measure_growth(problem):
    """Return the row of our times on a `FiniteSum` of a random tenth of the rows, and of all. Both must succeed."""
    tenth = measure(problem, run_ours, MAX_SECONDS, row_fraction=0.1)
    whole = measure(problem, run_ours, MAX_SECONDS)
    success = tenth.success and whole.success
    return {
        "at most tenfold": "yes" if success and whole.seconds <= 10 * tenth.seconds else "no",
        "a tenth, s": tenth.seconds,
        "all rows, s": whole.seconds,
        "ratio": whole.seconds / tenth.seconds,
        "success": success,
    }
