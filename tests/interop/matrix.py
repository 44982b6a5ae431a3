"""The features that are tested with each client, for `run.py --list` and the manual.

A feature is *proven* by the scenario or check with the given name. Unless stated otherwise, each
runs once undisturbed and once with the leader killed midway.
"""

from collections.abc import Mapping, Sequence

from attrs import evolve, field, frozen

STEADY, SQL, REQUEST, TRANSACTIONS = "steady", "sql", "request", "transactions"
SCENARIOS = frozenset({STEADY, SQL, REQUEST, TRANSACTIONS})
"""The scenarios, which run programs in several roles. Every other name is a check."""

FEATURES: Mapping[str, str] = {
    "Sending and push consumption": STEADY,
    "Asynchronous, one-way and batch sends": "sends",
    "Sending one message object repeatedly": "reuse",
    "Tag filters": "tags",
    "SQL92 filters": SQL,
    "Delayed messages": "delay",
    "Recall": "recall",
    "Retries and dead letters": "retry",
    "Ordered messages": "orderly",
    "Broadcast consumption": "broadcast",
    "Pull consumption": "pull",
    "Lite pull consumption": "lite-pull",
    "Pop consumption": "pop",
    "Pop requests from a proxy, including ordered pops": "pop-calls",
    "Transactions": TRANSACTIONS,
    "Request and reply": REQUEST,
    "Message tracing": "trace",
    "Creating and deleting topics": "topics",
    "Resetting a consumer group": "reset",
    "Queries by key and by id": "queries",
    "Namespaces": "namespace",
    "Consumer group retry policies": "retry-policy",
}
"""The description of each feature, and the scenario or check that proves it."""


@frozen(kw_only=True)
class Client:
    """The tests that run with a client. `lacks` gives the reason for each test that does not."""

    name: str
    title: str
    proven: frozenset[str]
    lacks: Mapping[str, str] = field(factory=dict)
    remarks: Mapping[str, str] = field(factory=dict)
    """Remarks on unexpected behaviour, keyed by scenario or check."""
    undisturbed_only: frozenset[str] = frozenset()
    """The scenarios that do not run with a leader kill. `remarks` gives the reason."""
    tracer_follows: bool = True
    """Whether the client's tracing resumes after a leader change."""


_EVERYWHERE = frozenset({STEADY, "tags", "delay", "retry", "orderly", "broadcast"})
_JAVA_4 = _EVERYWHERE | {
    *("sends", "reuse", SQL, "pull", "lite-pull", TRANSACTIONS, REQUEST, "trace", "topics"),
    *("reset", "queries", "namespace", "retry-policy"),
}
_NO_API = "The client has no API for this feature."
_NO_PYTHON_API = "The Python package has no API for this feature."
_BY_BROKER = "This is not tested. The broker applies the policy regardless of the client."
_NO_REUSED_IDS = "This is not tested, because the client never repeats a unique id."
_ONE_WAY = (
    "One-way sends are not tested during a failover, because the client does not report lost"
    " messages."
)

JAVA = Client(
    name="java",
    title="Java 5.3.3",
    proven=_JAVA_4 - {REQUEST} | {"recall", "pop", "pop-calls"},
    lacks={
        REQUEST: "`request` stops waiting for the reply as soon as the send is acknowledged"
        " (`DefaultMQProducerImpl.request`, apache/rocketmq issue 9319)."
    },
    remarks={"sends": _ONE_WAY},
)
JAVA_55 = Client(
    name="java55",
    title="Java 5.5.0",
    proven=_JAVA_4 | {"recall", "pop", "pop-calls"},
    remarks={"sends": _ONE_WAY},
)
JAVA_551 = evolve(JAVA_55, name="java551", title="Java 5.5.1")
JAVA_49 = Client(
    name="java49",
    title="Java 4.9.8",
    proven=_JAVA_4,
    lacks=dict.fromkeys(("recall", "pop", "pop-calls"), _NO_API),
    remarks={"sends": _ONE_WAY, "delay": "To specify a delivery time, set a message property."},
)
GO = Client(
    name="go",
    title="Go 2.1.2",
    proven=_EVERYWHERE
    | {"sends", "reuse", SQL, "pull", TRANSACTIONS, REQUEST}
    | {"trace", "topics", "namespace", "retry-policy"},
    lacks=dict.fromkeys(("lite-pull", "pop", "pop-calls", "recall", "reset", "queries"), _NO_API),
    remarks={
        "sends": _ONE_WAY,
        "delay": "To specify a delivery time, set a message property.",
        "trace": "The tracer fetches the route only once (`FetchPublishMessageQueues` in"
        " `internal/route.go`). If the leader is killed, tracing therefore resumes only when that"
        " broker restarts.",
        REQUEST: "This feature is not tested during a failover. The client crashes on a nil pointer"
        " if a connection breaks during a send (`sendAsync` in `producer.go` does not return after"
        " the error).",
    },
    undisturbed_only=frozenset({REQUEST}),
    tracer_follows=False,
)
NODE = Client(
    name="node",
    title="ali-ons 3.12.0",
    proven=_EVERYWHERE | {SQL, "namespace"},
    lacks=dict.fromkeys(set(FEATURES.values()) - _EVERYWHERE - {SQL, "namespace"}, _NO_API)
    | {"retry-policy": _BY_BROKER, "reuse": _NO_REUSED_IDS},
    remarks={
        "delay": "Only delay levels are supported.",
        "retry": "After the first retry, a message is retried again only if the handler throws an"
        " exception. The retry topic's handler in `mq_push_consumer.js` ignores `ACTION_RETRY`.",
        "orderly": "If a sharding key maps to queue 0, the message is sent to an arbitrary queue"
        " (`queueIds[queueIndex] || ''` in `topic_publish_info.js`).",
    },
)
PYTHON = Client(
    name="python",
    title="C++ (Python 0.4.4)",
    proven=_EVERYWHERE | {"sends", "pull"},
    lacks=dict.fromkeys(set(FEATURES.values()) - _EVERYWHERE - {"sends", "pull"}, _NO_PYTHON_API)
    | {"retry-policy": _BY_BROKER, "reuse": _NO_REUSED_IDS},
    remarks={
        "sends": _ONE_WAY,
        "delay": "Only delay levels are supported.",
        "retry": "Only the first retry is tested, because the number of retries cannot be set.",
    },
)
CLIENTS = (JAVA, JAVA_55, JAVA_551, JAVA_49, GO, NODE, PYTHON)


def table(clients: Sequence[Client]) -> str:
    """Return a Markdown table of the clients' features, followed by the reasons."""
    notes: dict[str, int] = {}

    def cell(client: Client, proof: str) -> str:
        note = client.remarks.get(proof) or client.lacks.get(proof)
        mark = f" [{notes.setdefault(note, len(notes) + 1)}]" if note else ""
        return ("Yes" if proof in client.proven else "No") + mark

    lines = [
        "| Feature | " + " | ".join(client.title for client in clients) + " | Test |",
        "|---" * (len(clients) + 2) + "|",
    ]
    for feature, proof in FEATURES.items():
        cells = " | ".join(cell(client, proof) for client in clients)
        lines.append(f"| {feature} | {cells} | {proof} |")
    return "\n".join([*lines, "", *(f"{number}. {note}" for note, number in notes.items())])
