"""Read the arguments `codec`, `aggregator` and `attack` of a federated rule."""

from __future__ import annotations

from ..core.errors import InputError
from ..distributed.aggregators import Aggregator, IterativeFiltering, Majority, Mean, Total
from ..distributed.attacks import Attack, LargeNoise, SaddlePoint
from ..distributed.codecs import Codec, Plain, RandomK, Signs, Split, TopK
from ..distributed.feedback import ErrorFeedback
from ..distributed.protocol.uplink import Uplink
from ..distributed.round import Link, check_part, get_codec

_MAX_SPARSE_DENSITY = 0.5  # below it, most clients send 0 in a typical coordinate


def read_uplink(link: Link | None, aggregator: Aggregator | None, attack: Attack | None) -> Uplink | None:
    """Check the three parts, and join them. Return None if they change nothing."""
    check_part("codec", link, Link | None, "a codec such as TopK(density=0.05), ErrorFeedback of one, or None")
    check_part("aggregator", aggregator, Aggregator | None, "an aggregator such as ClippedMean(), or None")
    check_part("attack", attack, Attack | None, "an attack such as SignFlip(1), or None")
    if isinstance(aggregator, Total):
        raise InputError("aggregator", got="Total", expected="one that averages; server_step_size scales the result")

    codec = None if link is None else get_codec(link)
    if codec is not None and codec.sent_fraction < 1:
        raise InputError("codec", got="RandomK with k below 1", expected="one that sends something in every round")
    if type(codec) is Plain:
        codec = None
    if type(aggregator) is Mean:
        aggregator = None
    if attack is not None and attack.byzantine == 0:
        attack = None
    if codec is None and aggregator is None and attack is None:
        return None
    return Uplink(codec, aggregator, attack, has_feedback=codec is not None and isinstance(link, ErrorFeedback))


def find_vote(uplink: Uplink) -> tuple[str, str] | None:
    """Return the argument and the name of a part that keeps only the signs of the changes, if there is one."""
    codec = _unsplit(uplink.codec)
    if isinstance(uplink.aggregator, Majority):
        return "aggregator", "Majority"
    if isinstance(codec, Signs) and codec.scale == "none":
        return "codec", 'Signs("none")'
    return None


def has_units(uplink: Uplink) -> bool:
    """Whether a part has a setting in the units of the model, which a change of variables would reinterpret."""
    has_lengths = isinstance(uplink.aggregator, IterativeFiltering) or isinstance(
        uplink.attack, LargeNoise | SaddlePoint
    )
    return has_lengths or find_vote(uplink) is not None


def describe_poor_pair(uplink: Uplink | None) -> tuple[str, ...]:
    """Return a warning if the aggregator loses most of the codec's messages."""
    if uplink is None or uplink.aggregator is None:
        return ()
    codec = _unsplit(uplink.codec)
    is_sparse = isinstance(codec, TopK | RandomK) and (codec.density or 0) < _MAX_SPARSE_DENSITY
    if not (is_sparse and uplink.aggregator.robust and uplink.aggregator.coordinatewise):
        return ()
    return (
        f"{type(uplink.aggregator).__name__} works coordinate by coordinate, where most of the sparse messages of "
        f"{type(codec).__name__} are 0, so it loses most of what is sent; use aggregator=ClippedMean()",
    )


def _unsplit(codec: Codec | None) -> Codec | None:
    return _unsplit(codec.codec) if isinstance(codec, Split) else codec
