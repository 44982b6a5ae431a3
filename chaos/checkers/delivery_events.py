"""What applications and operators observe, as input for `chaos.checkers.deliveries`.

Times are in seconds on one clock. An operation takes effect at some time between its `began_s` and
its `ended_s`. Each consumer group reads one topic.
"""

from enum import Enum, auto

from attrs import frozen


@frozen(kw_only=True)
class Published:
    """A producer has finished sending a message, or has ended its transaction."""

    topic: str
    value: str
    key: str = ""
    broker: str = ""
    """The broker group that acknowledged the message, if that is known."""
    queue_id: int | None = None
    began_s: float
    ended_s: float
    is_stored: bool | None
    """True after an acknowledgement, False after a refusal or a rollback, and None if unknown."""
    is_repeated: bool = False
    """Whether the client repeats an unconfirmed commit, which may be stored after `ended_s`."""
    keeps_order: bool = False
    """Whether the message has a message group, and neither a delay nor a transaction."""
    keeps_queue: bool = False
    """Whether the topic still has its first queues, so that the key must not have moved."""
    supersedes: bool = False
    """Whether the topic is compacted, so that the message replaces older ones with its key."""


@frozen(kw_only=True)
class Subscribed:
    """A consumer has seen that its group is subscribed."""

    group: str
    topic: str
    began_s: float
    ended_s: float
    is_ordered: bool = False


@frozen(kw_only=True)
class Handled:
    """A consumer has received a message, and is about to acknowledge it or report a failure."""

    group: str
    topic: str
    value: str
    broker: str = ""
    queue_id: int | None = None
    succeeded: bool = True


class Action(Enum):
    """The actions of an operator that affect which messages must be delivered."""

    KEEP = auto()
    """The topic gets a rule that keeps every message until it has been consumed."""
    LIMIT = auto()
    """The topic gets another rule, or none."""
    DELETE_TOPIC = auto()
    """The topic is deleted and re-created."""
    ORDER_GROUP = auto()
    """The group is defined as ordered, for consumers that cannot ask for order themselves."""
    DELETE_GROUP = auto()
    RESET_OFFSETS = auto()


@frozen(kw_only=True)
class Decided:
    """An operator has acted on the topic or the consumer group `name`."""

    action: Action
    name: str
    began_s: float
    ended_s: float


@frozen(kw_only=True)
class Reported:
    """A broker has reported that retention deleted messages that the group had not consumed."""

    group: str
    count: int
    at_s: float


@frozen(kw_only=True)
class WritesLost:
    """A restore, a rescue or a power failure has undone a broker group's writes in this period."""

    broker: str = ""
    began_s: float
    ended_s: float
    survivors: tuple[str, ...] = ()
    """The values that a promoted site has stored, perhaps while the old site was still writing."""


@frozen(kw_only=True)
class Ruined:
    """Every copy of a chunk is damaged. Its queues may wait until it has been given up."""

    broker: str = ""
    topic: str
    queue_ids: tuple[int, ...]
    values: tuple[str, ...]


@frozen
class GaveUp:
    """An operator has given up all ruined chunks."""


@frozen(kw_only=True)
class Failing:
    """The group's handlers always fail the messages with this key."""

    group: str
    key: str


DeliveryEvent = (
    Published | Subscribed | Handled | Decided | Reported | WritesLost | Ruined | GaveUp | Failing
)
