"""Carries the tags of the group's other consumers from each pop response to the later pops.

A broker group that was down, or that another consumer has not reached yet, learns them in
this way before it skips a message. The brokers decide when a tag expires.

See also: docs/decisions/worker-consumers.md.
"""

from collections.abc import Sequence

from attrs import define, field

from dledger_py.client.errors import MalformedAnswer
from dledger_py.client.logs import escaping_logger
from dledger_py.client.pop.handles import PoppedMessage
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import Subscription
from dledger_py.remoting.commands.pop import IN_ORDER, Origin, format_group_tags, parse_group_tags
from dledger_py.remoting.wire.properties import RESEND_KEYS
from dledger_py.remoting.wire.schema import Malformed

logger = escaping_logger(__name__)


@define(eq=False)
class GroupTags:
    """The tags of one topic that are in force for a group, but not subscribed by this consumer."""

    _group: str
    _subscription: Subscription
    _until_ms: dict[str, int] = field(factory=dict, init=False)
    _returned_counts: dict[Queue, int] = field(factory=dict, init=False)

    def encoded(self) -> str | None:
        """Return the value of `PopMessage.group_tags`."""
        return format_group_tags(self._until_ms)

    def update(self, sent: str | None, received: str | None) -> None:
        """Apply the response to a pop. Other pops may have brought later times meanwhile."""
        try:
            named = parse_group_tags(received)
        except Malformed as error:
            raise MalformedAnswer("a broker", str(error)) from error
        for tag, until_ms in parse_group_tags(sent).items():
            if tag not in named and self._until_ms.get(tag) == until_ms:
                del self._until_ms[tag]
        for tag, until_ms in named.items():
            if tag not in self._until_ms:
                self._log(tag)
            self._until_ms[tag] = max(until_ms, self._until_ms.get(tag, 0))

    def extra_count(self, queue: Queue) -> int:
        """Return how many messages to add to the next pop, to get through other tags' backlog.

        This is as many as the previous pop did not want, or twice as many if it wanted none.
        """
        return self._returned_counts.pop(queue, 0)

    def mark(self, queue: Queue, messages: Sequence[PoppedMessage]) -> None:
        """Mark the messages that the subscription does not match, but that must not be skipped."""
        for popped in messages:
            message = popped.message
            if self._subscription.matches_tag(message.tag):
                continue
            if message.tag in self._until_ms or "*" in self._until_ms:
                popped.has_other_tag = True
            elif message.reconsume_times or (
                popped.handle.origin is not Origin.TOPIC
                # An ordered pop hides the count of an unordered one.
                and (RESEND_KEYS in message.properties or popped.handle.revive_qid == IN_ORDER)
            ):
                popped.has_other_tag = popped.has_removed_tag = True
        returned = {  # Popping more successors of an ordered message would not help.
            popped.order_key if popped.handle.revive_qid == IN_ORDER else popped
            for popped in messages
            if not self._subscription.matches_tag(popped.message.tag)
        }
        self._returned_counts[queue] = len(returned) * (2 if len(returned) == len(messages) else 1)

    def _log(self, tag: str) -> None:
        logger.warning(
            "this consumer leaves the messages with the tag %r in topic %r for the other "
            "consumers of group %s, until 5 minutes after the tag's last subscriber has left; "
            "if the group is ordered, later messages wait for them",
            tag,
            self._subscription.topic,
            self._group,
        )
