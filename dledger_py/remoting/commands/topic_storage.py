"""The request for a topic's stored size and a preview of a retention rule (an extension)."""

from attrs import field, frozen

from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.schema import Request


@frozen(kw_only=True)
class GetTopicStorage(Request[None]):
    """Get a topic's size in the log and in the archive, and what a retention rule would delete. The
    response body is a `TopicStorage`. Code 59010.
    """

    code = RequestCode.GET_TOPIC_STORAGE
    topic: str
    attributes: str | None = None
    """Changes to the topic's attributes, as in `+key=value,-key`. They are not applied."""
    without_rule: bool | None = None
    """Whether to preview the topic without its rule, as after the topic's deletion."""


@frozen(kw_only=True)
class OtherChanges:
    """The optional body of `GetTopicStorage`. Retries can depend on the rules of several topics."""

    attributes: dict[str, str] = field(factory=dict)
    """The attribute changes that other topics receive at the same time, by topic."""


@frozen(kw_only=True)
class Deletion:
    """What a change would delete from one topic."""

    messages: int = 0
    size_bytes: int = 0
    unread: dict[str, int] = field(factory=dict)
    """For each consumer group, the number of these messages that it has not consumed."""


@frozen(kw_only=True)
class TopicStorage:
    """What one broker group stores of a topic, and what the previewed rule would delete now.

    Sizes are those of the records. They are estimated for partly expired chunks. The `deleted_`
    totals include the retries, so a client that does not know `deleted_retries` still counts them.
    """

    log_messages: int = 0
    log_bytes: int = 0
    archive_messages: int = 0
    archive_bytes: int = 0
    deleted_messages: int = 0
    deleted_bytes: int = 0
    deleted_unread: dict[str, int] = field(factory=dict)
    """For each consumer group, the number of deleted messages that it has not consumed."""
    deleted_retries: dict[str, Deletion] | None = None
    """The share of each retry topic that has archived messages and inherits from the topic's rule.
    It is None if no change was previewed.
    """
    keeps_unfinished: bool = False
    """Whether the topic keeps its unfinished messages while it has no rule."""
