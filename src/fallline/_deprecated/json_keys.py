"""Keys that the command's JSON keeps for programs that read them."""

from typing import Any


def old_method_keys(entry: Any) -> dict[str, str]:
    """For `show METHOD --json`, from the method's catalog entry. The texts are paragraphs of its `description`."""
    paragraphs: list[str] = entry.description().split("\n\n")

    def beginning(words: str) -> str:
        return "\n\n".join(paragraph for paragraph in paragraphs if paragraph.startswith(words))

    guarantee = beginning("Guarantee")  # which states its assumptions
    texts = {"update": beginning(" "), "assumptions": guarantee, "guarantee": guarantee}
    return {"kind": entry.kind, "room": entry.room, **texts, "departures": beginning("Departure")}
