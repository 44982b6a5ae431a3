"""Tests of the order and the failures of sends that run in parallel."""

import pytest
import trio

from dledger_py.admin.messages.parallel_sends import IN_FLIGHT_MAX, ParallelSends
from dledger_py.client.errors import QuotaExceeded, SendRefused, SendUncertain


class Broker:
    """Stores messages such as "a1", whose key is the letter. "-" stands for no key."""

    def __init__(self, **errors):
        self.errors, self.stored, self.in_flight, self.peak = errors, [], [], 0
        self.sends = ParallelSends(lambda message: message[0].strip("-") or None)

    async def send(self, message):
        assert message[0] == "-" or message[0] not in self.in_flight
        self.in_flight.append(message[0])
        self.peak = max(self.peak, len(self.in_flight))
        try:
            await trio.sleep(1 if message in self.errors else 2)
        finally:
            self.in_flight.remove(message[0])
        if message in self.errors:
            raise self.errors.pop(message)
        self.stored.append(message)

    async def send_all(self, text):
        await self.sends.send_all(text.split(), self.send)


async def test_only_the_messages_of_one_key_wait_for_each_other(autojump_clock):
    await (broker := Broker()).send_all("a1 b1 a2 -1 -2 a3 b2")

    assert 4 == broker.peak
    assert ["a1", "a2", "a3"] == [message for message in broker.stored if message[0] == "a"]
    assert 7 == len(broker.stored)


async def test_the_sends_in_flight_are_limited(autojump_clock):
    await (broker := Broker()).send_all("-1 " * 2 * IN_FLIGHT_MAX)

    assert IN_FLIGHT_MAX == broker.peak


@pytest.mark.parametrize("error", [SendRefused("T", "1", "bad", retryable=False), ValueError()])
async def test_a_bad_message_holds_back_only_the_later_ones_of_its_key(error, autojump_clock):
    broker = Broker(a2=error)

    await broker.send_all("a1 a2 a3 b1 b2 b3")
    await broker.send_all("a4 b4")

    assert ["a1", "b1", "b2", "b3", "b4"] == sorted(broker.stored)
    assert (error, 3) == (broker.sends.refusal, broker.sends.left_out)


async def test_an_outage_awaits_the_sends_in_flight_and_reports_an_unknown_outcome(autojump_clock):
    refusal, unknown = SendRefused("T", "1", "down", retryable=True), SendUncertain("T", "2", "x")
    broker = Broker(a1=refusal, b1=unknown)

    with pytest.raises(SendUncertain):
        await broker.send_all("a1 a2 b1 c1 c2")

    assert ["c1"] == broker.stored


async def test_sends_that_exceed_a_quota_together_continue_in_turn(autojump_clock):
    broker = Broker(a1=QuotaExceeded("T", "1", "slow down"))

    await broker.send_all("a1 a2 b1 b2")
    broker.peak = 0
    await broker.send_all("c1 d1")

    assert (1, ["a1", "a2", "b1", "b2", "c1", "d1"]) == (broker.peak, sorted(broker.stored))
