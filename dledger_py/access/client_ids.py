"""Tracks the users that have registered each producer client id.

Replies are addressed to a client id, and clients choose their own ids. A user who claims the id of
another user's producer must not receive that producer's replies.
"""

from functools import partial
from typing import Final

from attrs import define, field

from dledger_py.remoting.router import Connection

IDS_MAX: Final = 64
"""The maximum number of client ids that are tracked per connection.

A normal client has only one id. Ids beyond the limit are not protected.
"""

_ANNOUNCED: Final = "announced client ids"


@define(eq=False)
class ClientIds:
    """The client ids that were announced on open connections."""

    _users: dict[str, dict[int, str]] = field(factory=dict)
    """The user names, keyed by client id and then by connection id."""

    def announce(self, client_id: str, connection: Connection, user: str) -> None:
        announced_ids: set[str] = connection.attributes.setdefault(_ANNOUNCED, set())
        if client_id not in announced_ids and len(announced_ids) < IDS_MAX:
            announced_ids.add(client_id)
            self._users.setdefault(client_id, {})[connection.id] = user
            connection.on_close(partial(self._forget, client_id, connection.id))

    def users_of(self, client_id: str) -> set[str]:
        return set(self._users.get(client_id, {}).values())

    def _forget(self, client_id: str, connection_id: int) -> None:
        del self._users[client_id][connection_id]
        if not self._users[client_id]:
            del self._users[client_id]
