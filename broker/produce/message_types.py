"""Message types: which type a message has by its properties, and whether its topic takes that type.

The topic attribute `message.type` names the type; without it a topic takes normal messages. In
RocketMQ the proxies check this, unless `enableTopicMessageTypeCheck` is off; here the broker does,
if that setting is on.

**Source**: RocketMQ's `TopicMessageType.java`, `DefaultTopicMessageTypeValidator.java`; its proxy's
`AbstractRemotingActivity.java` for the code.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.produce.half_records import claims_half
from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.wire import properties as props

ATTRIBUTE: Final = "message.type"

NORMAL: Final = "NORMAL"
FIFO: Final = "FIFO"
DELAY: Final = "DELAY"
TRANSACTION: Final = "TRANSACTION"
MIXED: Final = "MIXED"

_DELAYS: Final = (
    props.DELAY,
    props.TIMER_DELIVER_MS,
    props.TIMER_DELAY_SEC,
    props.TIMER_DELAY_MS,
)


def type_of(properties: Mapping[str, str]) -> str:
    """The type of a message. If its properties name several, the order is: transaction, delay,
    FIFO."""
    if claims_half(properties):
        return TRANSACTION
    if any(key in properties for key in _DELAYS):
        return DELAY
    return FIFO if props.SHARDING_KEY in properties else NORMAL


def takes_all(topic: TopicConfig) -> bool:
    """Whether the topic takes messages of any type. Retry and dead-letter topics do, as consumers
    send messages of all types back."""
    return (
        names.is_retry_topic(topic.name)
        or names.is_dead_letter_topic(topic.name)
        or dict(topic.attributes).get(ATTRIBUTE) == MIXED
    )


def check_type(topic: TopicConfig, properties: Mapping[str, str]) -> None:
    """**Raises** `IllegalMessage` if the topic does not take this type."""
    if takes_all(topic):
        return
    expected = dict(topic.attributes).get(ATTRIBUTE, NORMAL)
    actual = type_of(properties)
    if actual != expected:
        raise IllegalMessage(
            f"TopicMessageType validate failed, the expected type is {expected}, but actual type"
            f" is {actual}: topic '{topic.name}' has {ATTRIBUTE} {expected}"
        )


def is_fifo(topic: TopicConfig | None) -> bool:
    """Whether the topic exists and has the message type FIFO."""
    return topic is not None and (ATTRIBUTE, FIFO) in topic.attributes
