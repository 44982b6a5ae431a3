"""The documented argument names of `Ledger`, and the older names that must keep working."""

from __future__ import annotations

import pytest
import trio

from dledger_py.ledger import Ledger, LedgerConfig, NotLeader
from dledger_py.ledger.consensus.pending_proposals import Waiter
from dledger_py.ledger.peers.peer_acceptor import PeerAcceptor
from dledger_py.ledger.peers.peer_listener import open_listener
from dledger_py.runtime.host import RealHost
from tests.ledger.conftest import TIMEOUT_S, Recorder

CALLBACK_STYLES = ["positional", "on_complete", "settle"]


@pytest.fixture
def config(tmp_path):
    return LedgerConfig(node="n0", peers={"n0": "127.0.0.1:0"}, data_dir=str(tmp_path))


@pytest.fixture
def acceptor():
    with open_listener("127.0.0.1", 0) as listener:
        yield PeerAcceptor(listener, RealHost())


async def outcome_of(method, *args, style):
    """Call `method` with a callback that is passed in `style`, and wait for the outcome."""
    waiter = Waiter()
    if style == "positional":
        method(*args, waiter.complete)
    else:
        method(*args, **{style: waiter.complete})
    with trio.fail_after(TIMEOUT_S):
        return await waiter.wait()


@pytest.mark.parametrize("style", CALLBACK_STYLES)
async def test_the_callback_receives_the_result(open_group, style):
    async with open_group(1) as group:
        await group.start()
        ledger = (await group.wait_leader()).ledger

        assert await outcome_of(ledger.propose, b"command", style=style) == 1
        assert await outcome_of(ledger.read_barrier_nowait, style=style) is None


@pytest.mark.parametrize("style", CALLBACK_STYLES)
async def test_the_callback_receives_the_error(config, style):
    ledger = Ledger(config, Recorder())

    with pytest.raises(NotLeader):
        await outcome_of(ledger.propose, b"command", style=style)
    with pytest.raises(NotLeader):
        await outcome_of(ledger.read_barrier_nowait, style=style)


@pytest.mark.parametrize(
    ("callbacks", "message"),
    [
        ({}, "requires a callback; pass it as on_complete"),
        ({"on_complete": print, "settle": print}, "received two callbacks"),
    ],
)
def test_exactly_one_callback_is_required(config, callbacks, message):
    ledger = Ledger(config, Recorder())

    with pytest.raises(TypeError, match=rf"propose\(\) {message}"):
        ledger.propose(b"command", **callbacks)
    with pytest.raises(TypeError, match=rf"read_barrier_nowait\(\) {message}"):
        ledger.read_barrier_nowait(**callbacks)


@pytest.mark.parametrize("name", ["peer_acceptor", "reception"])
def test_the_group_is_registered_with_the_acceptor(config, acceptor, name):
    Ledger(config, Recorder(), **{name: acceptor})

    with pytest.raises(ValueError, match="already has a group named"):
        acceptor.expect(config.group)


def test_passing_the_acceptor_under_both_names_is_an_error(config, acceptor):
    with pytest.raises(TypeError, match="received both peer_acceptor and reception"):
        Ledger(config, Recorder(), peer_acceptor=acceptor, reception=acceptor)

    acceptor.expect(config.group)  # The failed call did not register the group.
