"""The longest pauses that each of Apache's clients may show."""

from chaos.checkers.streams import Limit


def limit(client: str, fault: str, *, stable_address: bool) -> Limit:
    return Limit(send_s=35, consumer_s=65)


PAUSE_S = 5.0
from typing import Literal

Fault = Literal["kill", "stop", "pause"]
FAULTS = ("kill", "stop", "pause")
