"""Adapts a message to the release of an Apache broker, or refuses to send it there.

Apache's brokers store properties that they do not know like any other property. An old release
would therefore deliver a delayed message immediately, and ignore a priority or a lite topic.
"""

import re
from contextlib import suppress
from typing import Final

import msgspec
from attrs import evolve

from dledger_py.client.errors import ClientClosed, ClientError, ResponseError, Unreachable
from dledger_py.client.produce.encoded_send import EncodedSend
from dledger_py.client.transport.connection import Connection
from dledger_py.client.transport.software import APACHE_5_1, APACHE_5_4, APACHE_5_5, Software
from dledger_py.remoting.commands.capabilities import GetBrokerConfig
from dledger_py.remoting.wire import properties as property_text
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.properties import (
    DELAY,
    LITE_TOPIC,
    PRIORITY,
    TIMER_DELAY_MS,
    TIMER_DELIVER_MS,
    TRANSACTION_PREPARED,
)

_FEATURES: Final = re.compile(
    "|".join((TIMER_DELAY_MS, TIMER_DELIVER_MS, PRIORITY, LITE_TOPIC)).encode()
)
_LEVELS_SETTING: Final = re.compile(rb"^messageDelayLevel=(.*)$", re.MULTILINE)


class UnsupportedFeature(Exception):
    """The broker cannot handle the message as requested. Nothing was sent."""


def depends_on_release(properties: bytes) -> bool:
    """Check whether a message may use a feature that some of Apache's releases lack."""
    return _FEATURES.search(properties) is not None


class FeatureAdapter:
    """Adapts the messages of one producer."""

    def __init__(self) -> None:
        self._levels: dict[str, tuple[Connection, list[str]]] = {}
        """Each broker's delay levels, and the connection that they were read from."""

    async def adapt(
        self, encoded: EncodedSend, software: Software, connection: Connection, timeout_s: float
    ) -> EncodedSend:
        """Return the request to send to an Apache broker.

        **Raises** UnsupportedFeature, or Unreachable if the delay levels could not be fetched.
        """
        values = property_text.decode(msgspec.json.decode(encoded.properties, type=str))
        if LITE_TOPIC in values and software.version < APACHE_5_5:
            raise UnsupportedFeature("lite topics require RocketMQ 5.5 or later")
        if LITE_TOPIC in values and encoded.code == RequestCode.SEND_BATCH_MESSAGE:
            raise UnsupportedFeature("only dledger-py accepts lite messages in a batch")
        if PRIORITY in values and software.version < APACHE_5_4:
            raise UnsupportedFeature("priorities require RocketMQ 5.4 or later")
        if TIMER_DELAY_MS not in values and TIMER_DELIVER_MS not in values:
            return encoded
        if TRANSACTION_PREPARED in values:
            raise UnsupportedFeature("RocketMQ cannot delay a transactional message")
        if software.version >= APACHE_5_1:
            return encoded
        if TIMER_DELIVER_MS in values:
            raise UnsupportedFeature("delivery at a given time requires RocketMQ 5.1 or later")
        delay_ms = values.pop(TIMER_DELAY_MS)
        if delay_ms != "0":
            levels = await self._delay_levels(connection, timeout_s)
            values[DELAY] = str(_exact_level(delay_ms, levels))
        return evolve(encoded, properties=msgspec.json.encode(property_text.encode(values)))

    async def _delay_levels(self, connection: Connection, timeout_s: float) -> list[str]:
        """Return the broker's delay levels, which can change only when the broker restarts."""
        source, levels = self._levels.get(connection.address, (None, []))
        if source is connection:
            return levels
        try:
            reply = await connection.call(GetBrokerConfig(), timeout_s=timeout_s)
        except ClientClosed:
            raise
        except ResponseError as error:
            raise UnsupportedFeature(
                f"this release has only delay levels, and they could not be read ({error}); to "
                f"choose a level yourself, pass properties={{{DELAY!r}: '3'}} instead of delay="
            ) from error
        except ClientError as error:
            raise Unreachable(connection.address, str(error)) from error
        setting = _LEVELS_SETTING.search(reply.body)
        levels = setting[1].decode(errors="replace").split() if setting else []
        self._levels[connection.address] = (connection, levels)
        return levels


def _exact_level(delay_ms: str, levels: list[str]) -> int:
    from dledger_py.values.durations import parse_duration  # Only RocketMQ 4 and 5.0 need it.

    for number, level in enumerate(levels, 1):
        with suppress(ValueError):
            if str(parse_duration(level, "ms")) == delay_ms:
                return number
    raise UnsupportedFeature(
        f"a delay of {delay_ms} ms requires RocketMQ 5.1 or later; this release supports only the "
        f"delays {' '.join(levels)}"
    )
