"""What stands for a user's function in a loaded result. Pickles of such results name this module."""

import dataclasses
from typing import NoReturn

from ..core.errors import InputError
from ..core.results._outcome import StandIn


@dataclasses.dataclass(frozen=True)
class MissingCode(StandIn):
    """Stands for a function that the file could not hold, and asks for it when it is called."""

    name: str
    remedy: str = "the result itself, or a pickle of it"

    def __call__(self, *_: object, **__: object) -> NoReturn:
        raise InputError("result", got=f"one that was loaded without its {self.name}", expected=self.remedy)
