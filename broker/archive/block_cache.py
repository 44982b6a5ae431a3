"""Caches blocks of the objects in the bucket, and downloads each missing block only once.

Invariants: Blocks leave in the order in which they arrived, whether or not they are read. A block
therefore stays until `blocks_max` later blocks have arrived, which lets `read_ahead` calculate how
far it may fetch ahead. A *guess* is a block that no consumer is known to need. Guesses are paid for
with credit that useful downloads earn, which bounds the waste. The blocks are not verified. All
methods are thread-safe.
"""

import errno
import threading
from collections import OrderedDict
from itertools import takewhile
from typing import Final

from attrs import define, field

from dledger_py.archive.chunk_format import BLOCK_BYTES
from dledger_py.archive.chunks import ObjectSource

INITIAL_CREDIT: Final = 2 * 1024 * 1024 // BLOCK_BYTES
CREDIT_PER_DOWNLOAD: Final = 1 / 32
"""What a block earns that is not a guess. Guesses that keep failing waste only this share."""
CREDIT_PER_GOOD_GUESS: Final = 1 + 1 / 16
"""What a guess earns when it is read. It has cost 1, so guessing grows while it succeeds."""
GUESSES_SHARE: Final = 4  # Unread guesses may fill a quarter of the cache.

Blocks = dict[int, bytes]
"""Some blocks of one object, by number."""


@define(eq=False)
class BlockCache:
    """The blocks that were downloaded most recently."""

    blocks_max: int
    arrivals: int = field(default=0, init=False)
    """The number of blocks that have ever been added. It is the clock by which blocks age."""
    _blocks: OrderedDict[tuple[str, int], bytes] = field(factory=OrderedDict, init=False)
    _downloading: set[tuple[str, int]] = field(factory=set, init=False)
    _guesses: set[tuple[str, int]] = field(factory=set, init=False)
    """The guesses that have not been read."""
    _credit: float = field(default=INITIAL_CREDIT, init=False)
    _changed: threading.Condition = field(factory=threading.Condition, init=False)

    def lacks(self, name: str, number: int) -> bool:
        """Check that a block is neither cached nor being downloaded."""
        return (name, number) not in self._blocks and (name, number) not in self._downloading

    def load(
        self,
        source: ObjectSource,
        numbers: range,
        found: Blocks,
        *,
        nowait: bool,
        until: int = 0,
        guess_until: int = 0,
    ) -> None:
        """Add the blocks with these numbers to `found`.

        A download continues up to block `until`, and up to `guess_until` if there is credit.

        **Blocks** on the bucket. With `nowait`, it raises `BlockingIOError` instead.
        """
        name = source.name
        while True:
            with self._changed:
                for number in numbers:
                    if (block := self._blocks.get((name, number))) is not None:
                        found[number] = block
                        if (name, number) in self._guesses:
                            self._guesses.remove((name, number))
                            self._credit += CREDIT_PER_GOOD_GUESS
                first = next((number for number in numbers if number not in found), None)
                if first is None:
                    return
                if nowait:
                    raise BlockingIOError(errno.EAGAIN, "the data must be fetched from the bucket")
                reserved = self._reserve(name, range(first, max(numbers.stop, until)), guess_until)
                if not reserved:
                    self._changed.wait()
                    continue
            found.update(self._download(source, reserved))

    def discard(self, name: str, numbers: range) -> None:
        with self._changed:
            for number in numbers:
                self._blocks.pop((name, number), None)
                self._guesses.discard((name, number))

    def _reserve(self, name: str, wanted: range, guess_until: int) -> list[int]:
        """Return the leading blocks that this thread has to download, followed by its guesses."""
        affordable = min(int(self._credit), self.blocks_max // GUESSES_SHARE - len(self._guesses))
        end = max(wanted.stop, min(guess_until, wanted.stop + affordable))
        reserved = list(
            takewhile(lambda number: self.lacks(name, number), range(wanted.start, end))
        )
        guesses = reserved[len(wanted) :]
        earned = (len(reserved) - len(guesses)) * CREDIT_PER_DOWNLOAD
        self._credit = min(self._credit + earned - len(guesses), self.blocks_max)
        self._guesses.update((name, number) for number in guesses)
        self._downloading.update((name, number) for number in reserved)
        return reserved

    def _download(self, source: ObjectSource, numbers: list[int]) -> Blocks:
        blocks: Blocks = {}
        try:
            content = source.read(numbers[0] * BLOCK_BYTES, len(numbers) * BLOCK_BYTES)
            for index, number in enumerate(numbers):
                blocks[number] = content[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
            return blocks
        finally:
            with self._changed:
                for number in numbers:
                    self._downloading.remove(key := (source.name, number))
                    if blocks.get(number):
                        self._blocks[key] = blocks[number]
                    else:  # The request failed, or the object is truncated.
                        self._guesses.discard(key)
                self.arrivals += len(blocks)
                while len(self._blocks) > self.blocks_max:
                    self._guesses.discard(self._blocks.popitem(last=False)[0])
                self._changed.notify_all()
