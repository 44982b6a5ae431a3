"""Requests with which broker groups learn about each other, or leave the cluster. They extend
RocketMQ's protocol.

See also: docs/decisions/peer-reports.md.
"""

from collections.abc import Mapping
from enum import IntEnum

from attrs import Factory, frozen

from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Int32, Reply, Request


@frozen(kw_only=True)
class ReportReply(Reply):
    sequence: int
    """The number of the sender's latest report that the receiver has applied."""


@frozen(kw_only=True)
class ReportTopics(Request[ReportReply]):
    """Report a broker group's topics to another group. The body is a `TopicReport`. Code 59100.

    The report is applied only if its number is the next one, so number 0 queries that number.
    """

    code = RequestCode.REPORT_TOPICS
    cluster_name: str
    broker_name: str
    sequence: int


@frozen(kw_only=True)
class PlannedTopic:
    """A topic that the receiver must create too."""

    config: TopicConfig
    since_ms: int
    is_automatic: bool
    peers: tuple[str, ...]
    """The broker groups that have yet to create it."""


@frozen(kw_only=True)
class ReportedTopic:
    write_queues: Int32
    subscribed_ms: Mapping[str, int] | None = None
    """When each consumer group subscribed. It is sent only if the receiver has the topic too."""
    groups_changed_ms: Mapping[str, int] | None = None
    """When those groups were last created or updated, if that is recorded."""
    tags_until_ms: Mapping[str, Mapping[str, int]] | None = None
    """Until when each tag of those groups is in force."""
    changed_ms: int | None = None
    """When the topic was last created or updated, if that is recorded."""


@frozen(kw_only=True)
class TopicReport:
    """Some of the sender's topics. All times are on the sender's clock."""

    now_ms: int
    is_last: bool
    """Whether the receiver is up to date after this report."""
    topics: Mapping[str, ReportedTopic] = Factory(dict)
    planned: tuple[PlannedTopic, ...] = ()
    deleted: tuple[str, ...] = ()
    complete_from: str | None = None
    """If set, the sender has no other topics from this name up to `complete_before`."""
    complete_before: str = ""
    is_retiring: bool = False


@frozen(kw_only=True)
class RemoveBrokerGroup(Request[None]):
    """Remove a broker group that will not return from all queue lists. Code 59101."""

    code = RequestCode.REMOVE_BROKER_GROUP
    broker_name: str
    is_retired: bool | None = None
    """Whether the group has reached `Stage.RETIRED`, in which case it may still be running."""


class Stage(IntEnum):
    """The stages of a broker group's retirement, in order. Only the last one cannot be undone."""

    OPEN = 0
    RETIRING = 1
    """The group is closed and in no queue list, but accepts sends that follow an outdated route."""
    SEALED = 2
    """The group accepts only retries and dead letters."""
    RETIRED = 3
    """The group sends no reports, and its members may discard their data."""


@frozen(kw_only=True)
class SetRetirement(Request[None]):
    """Advance this broker group's retirement by one stage, or end it. Code 59220.

    The body is a `TopicList` of the drained topics, which consumers then stop reading here.
    """

    code = RequestCode.SET_RETIREMENT
    stage: Int32
    messages_total: int = 0
    """For `Stage.RETIRED`, the value of `putMessageTimesTotal` before the group was found empty."""
    ledger_version: int | None = None  # See `versions`.
