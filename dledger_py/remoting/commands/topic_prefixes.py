"""Defines the prefixes of the topics that belong to a consumer group.

**Source**: RocketMQ's `MixAll.java`.
"""

from typing import Final

RETRY_PREFIX: Final = "%RETRY%"
DEAD_LETTER_PREFIX: Final = "%DLQ%"
PERIODIC_PREFIX: Final = "periodic-"
"""The prefix of a periodic job's topic and consumer group. See `worker.periodic`."""
