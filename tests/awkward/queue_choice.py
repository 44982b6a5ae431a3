"""Makes producers in the test process start with the last queue, instead of a random one.

With two broker groups, the first message then always goes to the second group and the next to the
first, so a test that assumes one group fails in every run.
"""

from itertools import count

import pytest

from dledger_py.client.produce import queue_choice
from dledger_py.client.produce.queue_choice import RoundRobin
from dledger_py.proxy import metadata
from tests.awkward.situations import SWITCH, Situation


def install(patch: pytest.MonkeyPatch) -> None:
    if Situation.GROUPS in SWITCH:
        patch.setattr(queue_choice, "RoundRobin", lambda _start: RoundRobin(-1))
        patch.setattr(metadata, "count", lambda _start: count(-1))
