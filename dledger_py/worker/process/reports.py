"""What a worker process reports to the HTTP endpoint."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from attrs import frozen

if TYPE_CHECKING:
    from prometheus_client import Metric


@frozen(kw_only=True)
class Report:
    """The state of one worker process. Empty lists of reasons mean that it is ready and live."""

    why_not_ready: Sequence[str] = ()
    why_not_live: Sequence[str] = ()
    metrics: Sequence[Metric] = ()
