"""Records whether an operator has closed the broker group to producers, with `wipeWritePerm`.

A closed group registers all its topics as read-only, so producers stop sending when they refresh
their routes. It rejects only the sends to ordered topics, because Apache's producers ignore the
permissions of those (see `remoting.commands.queue_lists`).
"""

from attrs import define

from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.queue_lists import declares_order


@define
class Closure:
    """Whether the broker group is closed."""

    is_closed: bool = False

    def rejects(self, topic: TopicConfig) -> bool:
        """Check whether sends to a topic must be rejected."""
        return self.is_closed and declares_order(topic.order, dict(topic.attributes))
