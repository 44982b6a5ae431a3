"""Fetches committed log and snapshots from another member, to repair or replace this member's log.

One connection, one request at a time. Every failure (no answer, a refusal, bytes that are no
answer, an answer to another request) is `FetchFailed`: the caller tries another member, or this one
again later, and goes on at the byte that it has reached.

See also: what is done with the bytes (`log_repairer`, `log_installer`), the answering side
(`fetch_server`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing

import trio
from attrs import define, field, frozen

from dledger_py.ledger import details
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.configured_peers import addresses_of, has_moved
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.fetch_frames import (
    PIECE_MAX_BYTES,
    Answer,
    DescribeLog,
    LogDescribed,
    LogRead,
    ReadLog,
    ReadSnapshot,
    Request,
    SnapshotRead,
    Unavailable,
    decode_answer,
    encode_request,
)
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.peer_frames import (
    CHANNEL_FETCH,
    FrameReader,
    Hello,
    PeerFrameError,
    encode_hello,
)
from dledger_py.ledger.peer_link import prepare
from dledger_py.raft import membership
from dledger_py.runtime.host import Host, Socket

DIAL_S = 5.0
ANSWER_S = 30.0
"""The other side limits its rate, and with a low setting an answer can take seconds."""

ANSWER_LIMIT_BYTES = PIECE_MAX_BYTES + (64 << 10)
"""Largest answer: a piece, or a configuration, and the numbers before it."""


class FetchFailed(Exception):
    """Refused: this member gave nothing. Another one may have it, or this one later."""


@define(eq=False)
class Fetch:
    """A connection to one member's fetch channel. Made by `open_fetch`."""

    peer: str
    _stream: FrameStream

    async def describe(self) -> LogDescribed:
        """What the member can send. **Raises** FetchFailed."""
        answer = await self._ask(DescribeLog())
        if isinstance(answer, LogDescribed):
            return answer
        raise self._wrong(answer)

    async def read_log(self, position: int) -> bytes:
        """Committed log bytes from `position` on, at least one. **Raises** FetchFailed."""
        answer = await self._ask(ReadLog(position=position, max_bytes=PIECE_MAX_BYTES))
        if isinstance(answer, LogRead) and answer.position == position:
            return answer.raw
        raise self._wrong(answer)

    async def read_snapshot(self, index: int, offset: int) -> bytes:
        """A piece of a snapshot's body, at least one byte. **Raises** FetchFailed."""
        answer = await self._ask(
            ReadSnapshot(index=index, offset=offset, max_bytes=PIECE_MAX_BYTES)
        )
        if isinstance(answer, SnapshotRead) and (answer.index, answer.offset) == (index, offset):
            return answer.piece
        raise self._wrong(answer)

    async def _ask(self, request: Request) -> Answer:
        try:
            with trio.fail_after(ANSWER_S):
                await self._stream.send(encode_request(request))
                frame = await self._stream.receive()
            if frame is None:
                raise FetchFailed(f"{self.peer} closed the connection")
            return decode_answer(*frame)
        except trio.TooSlowError as error:
            raise FetchFailed(f"{self.peer} did not answer within {ANSWER_S:g} s") from error
        except (PeerFrameError, OSError) as error:
            raise FetchFailed(f"{self.peer}: {error}") from error

    def _wrong(self, answer: Answer) -> FetchFailed:
        if isinstance(answer, Unavailable):
            return FetchFailed(f"{self.peer}: {answer.reason}")
        return FetchFailed(f"{self.peer} answered another request")


@asynccontextmanager
async def open_fetch(
    hello: Hello,
    addresses: Iterable[tuple[str, int]],
    host: Host,
    credentials: PeerCredentials | None = None,
) -> AsyncIterator[Fetch]:
    """A connection to the fetch channel of `hello.receiver`, at the first of these addresses that
    answers. **Raises** FetchFailed."""
    with closing(await dial_channel(hello, addresses, host, credentials)) as stream:
        yield Fetch(hello.receiver, stream)


async def dial_channel(
    hello: Hello,
    addresses: Iterable[tuple[str, int]],
    host: Host,
    credentials: PeerCredentials | None,
) -> FrameStream:
    """Connect to the channel that the hello names. The caller closes the stream. **Raises**
    FetchFailed."""
    sock = await _dial(hello.receiver, addresses, host, credentials)
    stream = FrameStream(sock, host, FrameReader(ANSWER_LIMIT_BYTES, first=False))
    with ExitStack() as on_failure:
        on_failure.callback(stream.close)
        try:
            await stream.send(encode_hello(hello))
        except OSError as error:
            raise FetchFailed(f"{hello.receiver}: {error}") from error
        on_failure.pop_all()
    return stream


async def _dial(
    peer: str,
    addresses: Iterable[tuple[str, int]],
    host: Host,
    credentials: PeerCredentials | None,
) -> Socket:
    reasons = []
    for name, port in addresses:
        try:
            with trio.fail_after(DIAL_S):
                sock = await host.dial(name, port)
                prepare(sock)
                if credentials is None:
                    return sock
                return await credentials.meet(sock, peer, host)
        except (OSError, trio.TooSlowError) as error:
            reasons.append(f"{name}:{port}: {error}")
    raise FetchFailed(f"cannot reach {peer} at " + "; ".join(reasons))


@frozen(kw_only=True)
class FetchSources:
    """The members that can be asked before the ledger runs, and their addresses.

    While it runs, `members` knows the group from the log. Before that there is what can be read of
    the log, and the settings, which may be older.
    """

    config: LedgerConfig
    directory_id: int
    addresses: dict[str, tuple[str, ...]]
    """Of each member, best first: those of the settings before those of the log, as in
    `members`."""
    credentials: PeerCredentials | None = field(init=False)

    @credentials.default
    def _own(self) -> PeerCredentials | None:
        return PeerCredentials.of(self.config)

    @classmethod
    def of(
        cls, config: LedgerConfig, directory_id: int, configuration: bytes | None
    ) -> FetchSources:
        """The members in `configuration`, as it is in the log; without one, those of the settings.
        `directory_id` is that of this member's data directory."""
        names: tuple[str, ...] = tuple(config.peers)
        written: dict[str, str] = {}
        if configuration is not None:
            members = membership.decode(configuration)
            names = members.members
            written = {node: details.decode(raw).address for node, raw in members.details}
        moved = has_moved(config.node, config.peers, written)
        found = {
            name: addresses_of(name, config.peers, written, moved=moved)
            for name in names
            if name != config.node
        }
        addresses = {name: of_name for name, of_name in found.items() if of_name}
        return cls(config=config, directory_id=directory_id, addresses=addresses)

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self.addresses)

    def fetch_from(self, peer: str, host: Host) -> AbstractAsyncContextManager[Fetch]:
        """A connection to this member's fetch channel. **Raises** FetchFailed."""
        config = self.config
        hello = Hello(
            cluster=config.cluster,
            group=config.group,
            channel=CHANNEL_FETCH,
            sender=config.node,
            receiver=peer,
            incarnation=host.random.getrandbits(62),
            directory_id=self.directory_id,
        )
        addresses = [split_address(each, of=peer) for each in self.addresses[peer]]
        return open_fetch(hello, addresses, host, self.credentials)
