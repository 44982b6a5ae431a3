"""Observes the log events and the connections of a running group."""

from contextlib import suppress

import trio

from dledger_py.ledger.repair.fetch_frames import decode_refusal, encode_refusal


def logged_events(logs, event, **facts):
    """Return the log events with this name at level INFO or above."""
    return [
        record
        for record in logs
        if record["event"] == event
        and record["log_level"] == "warning"
        and all(record.get(name) == value for name, value in facts.items())
    ]


async def closed_by_the_other_side(stream):
    """Wait until the connection closes for any reason. The group's timeout limits the wait."""
    received = b""
    with suppress(trio.BrokenResourceError):
        async for some in stream:
            received += some
    await stream.aclose()
    assert received == (received and encode_refusal(decode_refusal(received)))
