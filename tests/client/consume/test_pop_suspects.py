"""A process isolates the suspects that its brokers have marked."""

from math import inf
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dledger_py.client.pop.suspects import CHECK_S, SuspectGuard
from dledger_py.remoting.commands.pop import (
    ALONE_DEATHS,
    SUSPECT_ALONE_MS_MAX,
    SUSPECT_DEATHS,
    SUSPECT_DRAIN_MS_MAX,
)


@pytest.fixture
def offer(nursery):
    """A function that passes a message to a guard, and returns that message."""
    outcomes, waiting = Mock(tasks=nursery, invisible_s=30), []
    guard = SuspectGuard(extender=AsyncMock(), outcomes=outcomes, prefetch=waiting, in_progress={})

    def offer_message(deaths):
        popped = Mock(is_reported=False, expires_at=inf)
        popped.message.properties = {"CONSUMER_DEATHS": str(deaths)}
        popped.accept.side_effect = lambda: waiting.append(popped)
        guard.screen([popped], popped.accept, is_suspect=deaths >= ALONE_DEATHS)
        return popped

    yield offer_message
    guard.close()


async def test_other_messages_get_a_turn_before_the_next_suspect(offer, autojump_clock):
    offer(ALONE_DEATHS).is_reported = True
    await trio.sleep(CHECK_S)
    suspect, other = offer(ALONE_DEATHS), offer(0)
    await trio.sleep(1)

    assert (False, True) == (suspect.accept.called, other.accept.called)


@pytest.mark.parametrize("deaths", [(ALONE_DEATHS, SUSPECT_DEATHS), (SUSPECT_DEATHS, ALONE_DEATHS)])
async def test_a_marked_suspect_and_a_cohort_never_overlap(offer, autojump_clock, deaths):
    first = offer(deaths[0])
    await trio.sleep(SUSPECT_ALONE_MS_MAX / 1000 + 1)
    early = offer(deaths[1])
    first.is_reported = True
    await trio.sleep(1)
    late = offer(deaths[1])
    await trio.sleep(SUSPECT_DRAIN_MS_MAX / 1000 + 1)

    assert [True, False, True] == [popped.accept.called for popped in (first, early, late)]
