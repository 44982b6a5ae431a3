"""Validates topic and group names. Source: RocketMQ's GrpcValidator.java, Validators.java."""

import re
from functools import lru_cache
from typing import Final

from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import ProxyError
from dledger_py.remoting.commands.lite_names import lite_name_error
from dledger_py.remoting.commands.system_topics import is_reserved_everywhere

TOPIC_CHARS_MAX: Final = 127
GROUP_CHARS_MAX: Final = 255
CACHED_NAMES_MAX: Final = 1024  # Only valid names are cached, and those are short.

_NAME: Final = re.compile("^[%|a-zA-Z0-9_-]+$")
_ILLEGAL_CHARACTERS_REASON: Final = f"contains illegal characters, allowing only {_NAME.pattern}"


@lru_cache(maxsize=CACHED_NAMES_MAX)
def check_topic(name: str) -> None:
    """Validate a topic name.

    **Raises** ProxyError if the name is invalid or belongs to a system topic.
    """
    if not name.strip():
        reason = "The specified topic is blank"
    elif len(name) > TOPIC_CHARS_MAX:
        reason = f"The specified topic is longer than topic max length {TOPIC_CHARS_MAX}."
    elif not _NAME.fullmatch(name):
        reason = f"The specified topic[{name}] {_ILLEGAL_CHARACTERS_REASON}"
    elif is_reserved_everywhere(name):
        reason = "cannot access system topic"
    else:
        return
    raise ProxyError(pb.ILLEGAL_TOPIC, reason)


def check_lite_topic(name: str) -> None:
    """Validate the name of a lite topic.

    **Raises** ProxyError if the name is invalid.
    """
    if reason := lite_name_error(name):
        raise ProxyError(pb.ILLEGAL_LITE_TOPIC, reason)


@lru_cache(maxsize=CACHED_NAMES_MAX)
def check_group(name: str) -> None:
    """Validate a consumer group name.

    **Raises** ProxyError if the name is invalid or belongs to a system group.
    """
    if not name.strip():
        reason = "the specified group is blank"
    elif len(name) > GROUP_CHARS_MAX:
        reason = f"the specified group is longer than group max length {GROUP_CHARS_MAX}."
    elif not _NAME.fullmatch(name):
        reason = f"the specified group[{name}] {_ILLEGAL_CHARACTERS_REASON}"
    elif name.startswith("CID_RMQ_SYS_"):
        reason = "cannot use system consumer group"
    else:
        return
    raise ProxyError(pb.ILLEGAL_CONSUMER_GROUP, reason)
