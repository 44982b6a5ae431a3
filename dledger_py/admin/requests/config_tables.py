"""Reads a broker's topics, consumer groups and request modes, in pages if they exceed a frame."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    ask_for_optional,
    decode_response,
    map_concurrently,
    preferred_address,
)
from dledger_py.client.errors import Refused
from dledger_py.remoting.commands.assignments import GetRequestModes, RequestMode, RequestModes
from dledger_py.remoting.commands.groups import GetAllGroups, GroupConfig, GroupTable
from dledger_py.remoting.commands.topics import GetAllTopics, TopicConfig, TopicTable
from dledger_py.remoting.wire.codes import ResponseCode

ATTEMPTS_MAX: Final = 5
PAGE_SIZE: Final = 1_000_000  # This lets each broker send as many entries as it can.

type _Page[ConfigT] = tuple[Mapping[str, ConfigT], object, int | None]
"""The entries, the table's version, and the size of the whole table if this is only a part."""


async def read_topics(requester: Requester, address: str) -> dict[str, TopicConfig]:
    """Return the settings of all topics of a broker."""

    async def page(first: int) -> _Page[TopicConfig]:
        reply = await ask(
            requester, address, GetAllTopics(topic_seq=first, max_topic_num=PAGE_SIZE)
        )
        table = decode_response(TopicTable, reply.body, address)
        return table.topic_config_table, table.data_version, reply.header.total_topic_num

    return await _read_pages(page, f"the topics of {address}")


async def read_groups(requester: Requester, address: str) -> dict[str, GroupConfig]:
    """Return the settings of all consumer groups of a broker."""

    async def page(first: int) -> _Page[GroupConfig]:
        reply = await ask(
            requester, address, GetAllGroups(group_seq=first, max_group_num=PAGE_SIZE)
        )
        table = decode_response(GroupTable, reply.body, address)
        return table.subscription_group_table, table.data_version, reply.header.total_group_num

    return await _read_pages(page, f"the consumer groups of {address}")


async def read_group_names(requester: Requester) -> set[str]:
    """Return the consumer groups that have settings in any broker group."""
    addresses = map(preferred_address, await requester.broker_groups())
    tables = await map_concurrently(addresses, partial(read_groups, requester))
    return {name for table in tables for name in table}


async def read_request_modes(
    requester: Requester, address: str
) -> dict[tuple[str, str], RequestMode] | None:
    """Return the modes by topic and consumer group, or None for RocketMQ 4, which has none."""
    none_code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
    table = await ask_for_optional(requester, address, GetRequestModes(), RequestModes, none_code)
    if table is None:
        return None
    return {
        (topic, group): mode
        for topic, by_group in table.message_request_mode_map.items()
        for group, mode in by_group.items()
    }


async def _read_pages[ConfigT](
    page: Callable[[int], Awaitable[_Page[ConfigT]]], subject: str
) -> dict[str, ConfigT]:
    for _ in range(ATTEMPTS_MAX):
        entries, first_version, total = await page(0)
        table, version = dict(entries), first_version
        while entries and len(table) < (total or 0) and version == first_version:
            entries, version, total = await page(len(table))
            table.update(entries)
        if version == first_version:
            return table
    raise Refused(f"{subject} kept changing while they were being read; try again")
