"""A state machine that takes snapshots, and helpers for the groups that run it."""

import json

from attrs import define, field

from dledger_py.actors import fail_stop_in
from tests.ledger.conftest import Recorder


@define(eq=False)
class CapturedState:
    """A captured state of a `SnapshotRecorder`, which records the methods that are called on it."""

    body: bytes
    calls: list[str]
    slices: int = 2

    def prepare(self):
        self.calls.append("prepare")
        self.slices -= 1
        return self.slices > 0

    def sync(self):
        self.calls.append("sync")

    def chunks(self):
        self.calls.append("chunks")
        yield self.body[:10]
        yield self.body[10:]

    def release(self):
        self.calls.append("release")

    def end(self):
        self.calls.append("end")


@define(eq=False)
class SnapshotRecorder(Recorder):
    """A `Recorder` that supports snapshots."""

    willing: bool = True
    restored: int = 0
    """The number of commands that were restored from the snapshot."""
    calls: list[str] = field(factory=list)

    def capture(self, place):
        texts = [command.decode() for command in self.commands]
        return CapturedState(json.dumps([texts, self.positions]).encode(), self.calls)

    def restore(self, body):
        assert not self.commands
        if not self.willing:
            return False
        texts, self.positions = json.loads(body)
        self.commands = [text.encode() for text in texts]
        self.restored = len(texts)
        return True

    def rebuild(self, body, commands):
        self.willing = True
        self.restore(body)
        self.calls.append(f"rebuilt from {[bytes(command.payload) for command in commands()]}")
        assert list(commands()), "they can be had again and again"


async def failed_start(group):
    """Start n0, which is expected to fail, and return the error."""
    member = group.make("n0")
    await group.nursery.start(member.run)
    await member.ended.wait()
    failure = fail_stop_in(member.error)
    assert failure is not None
    return failure
