"""What the fixtures give to a test: the cluster's controls and the assertions, in one object."""

from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Any

import pytest

from dledger_py.embedded import AsyncCluster, BlockingCluster, ClusterError
from dledger_py.embedded.cluster_thread import ClusterThread, Handle, awaitable, blocking
from dledger_py.testing.assertions import Assertions
from dledger_py.testing.backends import Backend


class _Fixture(Handle):
    _target: Assertions

    def _bound(self, name: str) -> Any:
        __tracebackhide__ = True
        site = self._target.site
        for owner in (self._target, site, site.cluster):
            if (found := getattr(owner, name, None)) is not None:
                return found
        pytest.skip(f"the cluster given by --rocketmq has no {name}")


class RocketMQ(_Fixture, BlockingCluster):
    """The fixture in a plain test."""

    messages = blocking(Assertions.messages)
    dead_letters = blocking(Assertions.dead_letters)
    assert_delivered = blocking(Assertions.assert_delivered)
    assert_not_delivered = blocking(Assertions.assert_not_delivered)
    assert_dead_letter = blocking(Assertions.assert_dead_letter)
    create_topic = blocking(Backend.create_topic)
    abandon_transaction = blocking(Backend.abandon_transaction)

    @property
    def blocking(self) -> "RocketMQ":
        """For plain fixtures, whichever kind of test uses them."""
        return self

    @property
    def awaitable(self) -> "AsyncRocketMQ":
        """For async code, whichever kind of test runs it."""
        return AsyncRocketMQ(self._thread, self._target)

    def report(self) -> str:
        """The ways of the newest messages; empty if an assertion has shown them."""
        try:
            return self._thread.call(self._target.report)
        except ClusterError as error:
            return str(error)


class AsyncRocketMQ(_Fixture, AsyncCluster):
    """The fixture in an async test."""

    messages = awaitable(Assertions.messages)
    dead_letters = awaitable(Assertions.dead_letters)
    assert_delivered = awaitable(Assertions.assert_delivered)
    assert_not_delivered = awaitable(Assertions.assert_not_delivered)
    assert_dead_letter = awaitable(Assertions.assert_dead_letter)
    create_topic = awaitable(Backend.create_topic)
    abandon_transaction = awaitable(Backend.abandon_transaction)

    @property
    def blocking(self) -> RocketMQ:
        """For plain fixtures, whichever kind of test uses them."""
        return RocketMQ(self._thread, self._target)

    @property
    def awaitable(self) -> "AsyncRocketMQ":
        """For async code, whichever kind of test runs it."""
        return self


@contextmanager
def running(site: AbstractAsyncContextManager[Backend], timeout_s: float) -> Iterator[RocketMQ]:
    """For one test, which fails if it has not awaited a call."""
    thread = ClusterThread(site)
    opened = thread.wait_opened()
    try:
        yield RocketMQ(thread, Assertions(opened, timeout_s))
    finally:
        thread.stop()
    if thread.unawaited:
        pytest.fail(
            f"{thread.unawaited[0]}() was not awaited; a plain fixture of an async test uses"
            " rocketmq.blocking",
            pytrace=False,
        )
