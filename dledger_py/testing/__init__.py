"""Fixtures for pytest that run a real broker in the test process.

The guide is docs/guide/applications/testing.md.

pytest imports this package on every run, so the fixture types are loaded only on first use.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dledger_py.testing.handles import AsyncRocketMQ, RocketMQ
    from dledger_py.testing.workers import AsyncWorkerUnderTest, WorkerFixture, WorkerUnderTest

__all__ = ["AsyncRocketMQ", "AsyncWorkerUnderTest", "RocketMQ", "WorkerFixture", "WorkerUnderTest"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "workers" if "Worker" in name else "handles"
    return getattr(import_module(f"{__name__}.{module}"), name)
