"""Renews the leases of the messages that the application has received and not yet settled.

Invariants:

* One periodic task renews them all, so a quick job needs neither a timer nor a request.
* No renewal waits for another, so a silent broker group affects only its own messages.

See also: docs/decisions/prefetch-limit.md.
"""

import math
from collections.abc import Mapping
from typing import Final

import anyio
from attrs import define

from dledger_py.client.errors import ClientError
from dledger_py.client.logs import escaping_logger
from dledger_py.client.pop.extensions import Extender
from dledger_py.client.pop.handles import PoppedMessage

logger = escaping_logger(__name__)

RENEWAL_FRACTION: Final = 0.2
"""How often leases are renewed, as a fraction of the invisible time.

A lease is first renewed after one to two intervals. The remaining time is enough to repeat a
renewal that fails during a leader election.
"""

HOLD_S_MAX: Final = 12 * 3600.0
"""The longest time for which brokers hold the leases of a silent consumer."""


@define(eq=False, kw_only=True)
class LeaseKeeper:
    """Renews the leases of one consumer's delivered messages."""

    extender: Extender
    invisible_s: float
    in_progress: Mapping[int, PoppedMessage]
    """The messages without an outcome, by the `id` of each `Message`."""

    async def run(self) -> None:
        """Renew leases until cancelled."""
        async with anyio.create_task_group() as renewals:
            while True:
                earlier = set(self.in_progress.values())
                await anyio.sleep(self.invisible_s * RENEWAL_FRACTION)
                for popped in self.in_progress.values():
                    remaining_s = popped.until - anyio.current_time()
                    # The lease may have been lost, or extended further by the application.
                    if popped in earlier and -math.inf < remaining_s < self.invisible_s:
                        renewals.start_soon(self._renew, popped)

    async def _renew(self, popped: PoppedMessage) -> None:
        if popped.is_renewing or id(popped.message) not in self.in_progress:
            return
        try:
            await self.extender.extend(popped, self.invisible_s)
        except ClientError as error:
            logger.warning(
                "consumer group %s could not extend the invisible time of message %s, so another "
                "consumer may receive it too: %s",
                self.extender.group,
                popped.message.message_id,
                error,
            )
