"""The modules that a client imports on first use, because a send does not need them.

Together, they would double the time that a short program takes to start. Write `on_demand.pull.X`
in functions and their annotations, which are evaluated lazily. `help` and the API reference then
still show the real types.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dledger_py.client import consent, consumer, pull, services, subscriptions, transactions
    from dledger_py.client.consume import broker_requests, pull_budget
    from dledger_py.client.pop import consumer as pop_consumer
    from dledger_py.client.pop import lite_consumer, lite_subscriptions
    from dledger_py.client.pop import options as pop_options
    from dledger_py.client.produce import recall, request_reply, topic_creation
    from dledger_py.client.telemetry import message_trace, metrics
    from dledger_py.client.transport import queue_requests

    __all__ = [
        "broker_requests",
        "consent",
        "consumer",
        "lite_consumer",
        "lite_subscriptions",
        "message_trace",
        "metrics",
        "pop_consumer",
        "pop_options",
        "pull",
        "pull_budget",
        "queue_requests",
        "recall",
        "request_reply",
        "services",
        "subscriptions",
        "topic_creation",
        "transactions",
    ]
else:
    _MODULES = {
        "broker_requests": "consume.broker_requests",
        "consent": "consent",
        "consumer": "consumer",
        "lite_consumer": "pop.lite_consumer",
        "lite_subscriptions": "pop.lite_subscriptions",
        "message_trace": "telemetry.message_trace",
        "metrics": "telemetry.metrics",
        "pop_consumer": "pop.consumer",
        "pop_options": "pop.options",
        "pull": "pull",
        "pull_budget": "consume.pull_budget",
        "queue_requests": "transport.queue_requests",
        "recall": "produce.recall",
        "request_reply": "produce.request_reply",
        "services": "services",
        "subscriptions": "subscriptions",
        "topic_creation": "produce.topic_creation",
        "transactions": "transactions",
    }

    def __getattr__(name):
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = globals()[name] = import_module(f"{__package__}.{_MODULES[name]}")
        return module
