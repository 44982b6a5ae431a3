"""Lets a waiting pop lease a message in the replication round that stores the message.

A pop that is woken by a stored message needs a second round for its lease. If the pop already waits
when the message's round starts, it proposes a lease for the queue's next offset instead, which
follows the message in the same round. The state machine checks this *early lease* like any other.

Invariant: A pop leases early only if it would accept any message, and then it leases only one. The
lease is therefore correct even if the send is declined or another message receives its offset.

See also: `selection` creates the lease request, and docs/decisions/replication-rounds.md has the
reasons for the limits.
"""

from collections import Counter
from itertools import islice
from operator import itemgetter
from typing import Final

from attrs import define

from dledger_py.broker.consume.long_polls import ANY_QUEUE, RESUME_BATCH_MAX, LongPolls
from dledger_py.broker.produce.put_batch import PutBatch
from dledger_py.ledger import Ledger

_TOPIC: Final = itemgetter(0)


@define(eq=False)
class EarlyLeases:
    """Offers the messages of a round to the pops that wait for them."""

    _ledger: Ledger
    _put_batch: PutBatch
    _polls: LongPolls

    def offer(self) -> None:
        """Offer each message that is its topic's only one. Call this when a round starts.

        Nothing is offered while entries are in flight, because their messages must go first.
        """
        if not self._polls.busy or self._ledger.has_pending_proposals:
            return
        messages = self._put_batch.messages
        counts = Counter(map(_TOPIC, messages))
        if 1 in counts.values():
            for topic, queue_id, *_ in [message for message in messages if counts[message[0]] == 1]:
                self._offer_to_each_group(topic, queue_id)

    def _offer_to_each_group(self, topic: str, queue_id: int) -> None:
        """Offer a message to the pop of each consumer group that its arrival would wake first."""
        groups: set[str] = set()
        for waited_id in (queue_id, ANY_QUEUE):
            for pull in [*islice(self._polls.waiters(topic, waited_id), RESUME_BATCH_MAX)]:
                if pull.group not in groups and pull.expect_message is not None:
                    groups.add(pull.group)
                    pull.expect_message(queue_id)
