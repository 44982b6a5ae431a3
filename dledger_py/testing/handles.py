"""The fixture objects, which combine the cluster's controls with the assertions."""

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

    @property
    def blocking(self) -> RocketMQ:
        """The blocking interface, for synchronous fixtures shared by sync and async tests."""
        return RocketMQ(self._thread, self._target)

    @property
    def awaitable(self) -> AsyncRocketMQ:
        """The async interface, for async code shared by sync and async tests."""
        return AsyncRocketMQ(self._thread, self._target)

    @property
    def address(self) -> Any:
        """The name server's address as host:port, or the `ClusterUrl` given by --rocketmq."""
        return self._bound("address")

    def _bound(self, name: str) -> Any:
        __tracebackhide__ = True
        backend = self._target.backend
        for owner in (self._target, backend, backend.cluster):
            if (attribute := getattr(owner, name, None)) is not None:
                return attribute
        pytest.skip(f"{name} is not available on the external cluster given by --rocketmq")


class RocketMQ(_Fixture, BlockingCluster):
    """The value of the `rocketmq` and `rocketmq_cluster` fixtures in a synchronous test."""

    messages = blocking(Assertions.messages)
    dead_letters = blocking(Assertions.dead_letters)
    assert_delivered = blocking(Assertions.assert_delivered)
    assert_not_delivered = blocking(Assertions.assert_not_delivered)
    assert_dead_letter = blocking(Assertions.assert_dead_letter)
    create_topic = blocking(Backend.create_topic)
    create_group = blocking(Backend.create_group)
    abandon_transaction = blocking(Backend.abandon_transaction)

    def report(self) -> str:
        """Return the history of the newest messages.

        Return an empty string if a failed assertion has already shown the history.
        """
        try:
            return self._thread.call(self._target.report)
        except ClusterError as error:
            return str(error)


class AsyncRocketMQ(_Fixture, AsyncCluster):
    """The value of the `rocketmq` and `rocketmq_cluster` fixtures in an async test."""

    messages = awaitable(Assertions.messages)
    dead_letters = awaitable(Assertions.dead_letters)
    assert_delivered = awaitable(Assertions.assert_delivered)
    assert_not_delivered = awaitable(Assertions.assert_not_delivered)
    assert_dead_letter = awaitable(Assertions.assert_dead_letter)
    create_topic = awaitable(Backend.create_topic)
    create_group = awaitable(Backend.create_group)
    abandon_transaction = awaitable(Backend.abandon_transaction)


@contextmanager
def running(backend: AbstractAsyncContextManager[Backend], timeout_s: float) -> Iterator[RocketMQ]:
    """Run *backend* for one test, and fail the test if an async call was not awaited."""
    thread = ClusterThread(backend)
    open_backend = thread.wait_opened()
    try:
        yield RocketMQ(thread, Assertions(open_backend, timeout_s))
    finally:
        thread.stop()
    if thread.unawaited:
        pytest.fail(
            f"{thread.unawaited[0]}() was not awaited; in a synchronous fixture of an async "
            "test, use rocketmq.blocking",
            pytrace=False,
        )
