"""The async client. Start with `from dledger_py.client import connect`.

The client runs on Trio and asyncio. It depends on anyio, attrs and msgspec, and loads no server
code. Programs without an event loop use `dledger_py.client.sync`. See
docs/guide/applications/client.md for the guide.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from dledger_py.client.errors import (
    AccessDenied,
    CallTimedOut,
    ClientClosed,
    ClientError,
    ClientForked,
    ClientIdTaken,
    CommitUncertain,
    ConnectionLost,
    ConsumerFailed,
    GarbageReceived,
    Indefinite,
    InvalidAddress,
    InvalidSetting,
    MalformedAnswer,
    NeedsForce,
    NoNameServer,
    NoQueue,
    NoReply,
    NoRoute,
    QuotaExceeded,
    Refused,
    ResponseError,
    SendRefused,
    SendUncertain,
    TlsFailed,
    Unreachable,
    UnsupportedCompression,
)
from dledger_py.client.messages import Message, Outgoing, Receipt
from dledger_py.client.queues import Queue
from dledger_py.readers.environment import name_servers_from_environment
from dledger_py.values.cluster_urls import ClusterUrl

if TYPE_CHECKING:
    from dledger_py.client.client import Client
    from dledger_py.client.consumer import Consumer
    from dledger_py.client.factory import connect
    from dledger_py.client.pop.consumer import PopConsumer
    from dledger_py.client.pop.lite_consumer import LiteConsumer
    from dledger_py.client.pull import PullResult, PullStatus
    from dledger_py.client.subscriptions import Sql
    from dledger_py.client.transactions import Transaction, TransactionState
    from dledger_py.client.transport.tasks import open_tasks
else:  # Loaded on first use, because servers and `Admin` need only the connection code.
    _MODULES = {
        "Client": "client",
        "connect": "factory",
        "Consumer": "consumer",
        "LiteConsumer": "pop.lite_consumer",
        "open_tasks": "transport.tasks",
        "PopConsumer": "pop.consumer",
        "PullResult": "pull",
        "PullStatus": "pull",
        "Sql": "subscriptions",
        "Transaction": "transactions",
        "TransactionState": "transactions",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)

    def __dir__():
        return [*globals(), *_MODULES]


__all__ = [
    "AccessDenied",
    "CallTimedOut",
    "Client",
    "ClientClosed",
    "ClientError",
    "ClientForked",
    "ClientIdTaken",
    "ClusterUrl",
    "CommitUncertain",
    "ConnectionLost",
    "Consumer",
    "ConsumerFailed",
    "GarbageReceived",
    "Indefinite",
    "InvalidAddress",
    "InvalidSetting",
    "LiteConsumer",
    "MalformedAnswer",
    "Message",
    "NeedsForce",
    "NoNameServer",
    "NoQueue",
    "NoReply",
    "NoRoute",
    "Outgoing",
    "PopConsumer",
    "PullResult",
    "PullStatus",
    "Queue",
    "QuotaExceeded",
    "Receipt",
    "Refused",
    "ResponseError",
    "SendRefused",
    "SendUncertain",
    "Sql",
    "TlsFailed",
    "Transaction",
    "TransactionState",
    "Unreachable",
    "UnsupportedCompression",
    "connect",
    "name_servers_from_environment",
    "open_tasks",
]
