"""Rejects messages whose properties request a feature that this broker does not support.

If the broker stored such a message, the send would succeed and the feature would be silently
ignored.

Source: RocketMQ's MessageConst.java, SendMessageProcessor.java and MultiDispatch.java.
"""

from collections.abc import Mapping
from typing import Final

from dledger_py.broker.errors import IllegalMessage

UNSUPPORTED_PROPERTIES: Final = {
    "INNER_MULTI_DISPATCH": "light message queues; use lite topics instead",
    "TIMER_DEL_UNIQKEY": "deleting a delayed message by sending another message; recall it instead",
}
"""For each property, the unsupported feature and a suggested alternative."""


def check_supported(properties: Mapping[str, str]) -> None:
    """Check that the broker supports all of a message's properties.

    **Raises** `IllegalMessage` if a property would be ignored.
    """
    for key, feature in UNSUPPORTED_PROPERTIES.items():
        if key in properties:
            raise IllegalMessage(
                f"property {key} is {properties[key][:40]!r}, but this broker does not support"
                f" {feature}"
            )
