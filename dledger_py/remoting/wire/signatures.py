"""Computes request signatures: an HMAC-SHA1 of the field values, sorted by name, and the body.

The signature covers neither the request code nor a timestamp, so only TLS prevents an eavesdropper
from replaying a request.

Source: RocketMQ's AclUtils and AclSigner.
"""

import hashlib
from binascii import b2a_base64
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Final

ACCESS_KEY: Final = "AccessKey"
SIGNATURE: Final = "Signature"

_SECRETS_MAX: Final = 4_096  # the number of cached HMAC states, each under 1 KiB
_SHA1_BLOCK_BYTES: Final = 64


def compute_signature(
    secret: bytes, fields: Mapping[str, str], body: bytes, unsigned: Collection[str] = (SIGNATURE,)
) -> str:
    """Return the signature of a request. `fields` must include `ACCESS_KEY`."""
    values = "".join([fields[name] for name in sorted(fields) if name not in unsigned])
    return sign(secret, values, body).decode()


def sign(secret: bytes, values: str, body: bytes) -> bytes:
    """Return the signature of a request whose field values have been sorted and joined."""
    inner, outer = hmac_states(secret)
    inner, outer = inner.copy(), outer.copy()
    inner.update(values.encode())
    inner.update(body)
    outer.update(inner.digest())
    return b2a_base64(outer.digest(), newline=False)


@lru_cache(maxsize=_SECRETS_MAX)
def hmac_states(secret: bytes) -> "tuple[hashlib._Hash, hashlib._Hash]":  # noqa: UP037
    """Return the SHA-1 states after hashing the inner and outer key pads (RFC 2104, section 4)."""
    if len(secret) > _SHA1_BLOCK_BYTES:
        secret = hashlib.sha1(secret).digest()
    key = secret.ljust(_SHA1_BLOCK_BYTES, b"\0")
    inner, outer = (hashlib.sha1(bytes(byte ^ pad for byte in key)) for pad in (0x36, 0x5C))
    return inner, outer
