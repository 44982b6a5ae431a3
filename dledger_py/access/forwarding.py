"""The fields that a member or a proxy adds to a request that it sends on behalf of a client.

The client's signature is left unchanged, so the receiver can verify it directly. The receiver
trusts the client's address only if the sender has signed that address with the cluster key.
"""

import hmac
from collections.abc import Mapping
from typing import Final

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.remoting.wire.codes import FORWARDED_BY as FORWARDED_BY
from dledger_py.remoting.wire.signatures import SIGNATURE

BORN_HOST: Final = "__bornHost"  # The host:port of the original client.
MEMBER_SIGNATURE: Final = "__memberSignature"

FIELDS: Final = frozenset({FORWARDED_BY, BORN_HOST, MEMBER_SIGNATURE})

CLIENT_USER: Final = "__clientUser"
"""The client's user, in a request that a proxy signs as the server. It grants no permissions, and
only determines whose share of a limit the request uses.
"""


def forwarded_fields(
    fields: dict[str, str], *, member: str, client: str, keys: ClusterKeys | None
) -> dict[str, str]:
    """Return the fields that a member adds when it forwards a request.

    If the request came through a proxy, the original client's address is preserved.
    """
    if BORN_HOST in fields and (keys is None or verified_client_address(fields, keys) is not None):
        client = fields[BORN_HOST]
    return proxied_fields(fields | {FORWARDED_BY: member}, client=client, keys=keys)


def proxied_fields(
    fields: dict[str, str], *, client: str, keys: ClusterKeys | None
) -> dict[str, str]:
    """Return the fields that a proxy adds to a client's request.

    The request is not marked as forwarded, so a follower may still forward it to the leader.
    """
    fields = fields | {BORN_HOST: client}
    if keys is not None:
        fields[MEMBER_SIGNATURE] = _signature(keys.forwarding_secrets[0], fields).decode()
    return fields


def verified_client_address(fields: Mapping[str, str], keys: ClusterKeys) -> str | None:
    """Return the client's address if a member has signed it, or else None."""
    signature = fields.get(MEMBER_SIGNATURE, "").encode()
    for secret in keys.forwarding_secrets:
        if hmac.compare_digest(_signature(secret, fields), signature):
            return fields[BORN_HOST].rpartition(":")[0]
    return None


def _signature(secret: bytes, fields: Mapping[str, str]) -> bytes:
    values = [fields.get(name, "") for name in (FORWARDED_BY, BORN_HOST, SIGNATURE)]
    content = "".join(f"{len(value)}:{value}" for value in values)
    return hmac.digest(secret, content.encode(), "sha256").hex().encode()
