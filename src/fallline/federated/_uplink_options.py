"""Read the arguments `codec`, `aggregator` and `attack` of a federated rule."""

from __future__ import annotations

from ..core.errors import InputError
from ..distributed.aggregators import Aggregator, IterativeFiltering, Majority, Mean, Total
from ..distributed.attacks import Attack, LargeNoise, SaddlePoint
from ..distributed.codecs import Plain, Signs
from ..distributed.feedback import ErrorFeedback
from ..distributed.protocol.uplink import Uplink
from ..distributed.round import Link, check_part, get_codec, unsplit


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
    codec = unsplit(uplink.codec)
    if isinstance(uplink.aggregator, Majority):
        return "aggregator", "Majority"
    if isinstance(codec, Signs) and codec.scale == "none":
        return "codec", 'Signs("none")'
    return None


def has_units(uplink: Uplink) -> bool:
    """Whether a part has a setting in the units of the model, which a change of variables would reinterpret."""
    has_length = isinstance(uplink.attack, LargeNoise | SaddlePoint)
    return has_length or isinstance(uplink.aggregator, IterativeFiltering) or find_vote(uplink) is not None
