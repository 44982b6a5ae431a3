"""Makes small random changes to valid bytes."""

from random import Random

import pytest

seeds = pytest.mark.parametrize("seed", range(20))

_TELLING = b'\x00\x01\x02\x17\x18\x1b\x7f\x80\xff"\\{}:,-019u '


def mutated(data: bytes, random: Random) -> bytes:
    """Replace, insert or remove one byte, repeat a range, or cut off the end."""
    at = random.randrange(len(data))
    byte = bytes([random.choice([random.choice(_TELLING), data[at] ^ 1 << random.randrange(8)])])
    return random.choice(
        [
            data[:at] + byte + data[at + 1 :],
            data[:at] + byte + data[at + 1 :],
            data[:at] + byte + data[at:],
            data[:at] + data[at + 1 :],
            data[: at + random.randrange(30)] + data[at:],
            data[:at],
        ]
    )
