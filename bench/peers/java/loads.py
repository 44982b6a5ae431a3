"""The table of loads that use Apache's Java clients.

Every load sends 1 KiB messages with a tag and a key to 8 queues, with 64 sends in flight.
"""

from typing import Final, Literal

from attrs import frozen


@frozen(kw_only=True)
class Library:
    """One of Apache's client libraries."""

    artifact: str
    version: str
    main_class: str
    """The program in `src/` that uses the library."""


REMOTING: Final = Library(artifact="rocketmq-client", version="5.5.0", main_class="RemotingClient")
GRPC: Final = Library(artifact="rocketmq-client-java", version="5.2.2", main_class="GrpcClient")


@frozen(kw_only=True)
class JavaLoad:
    """The parameters of one load. Its topic and its consumer group are named after it."""

    name: str
    title: str
    mode: str
    """A constant of `src/Mode.java`."""
    library: Library = REMOTING
    topic_type: Literal["NORMAL", "DELAY", "TRANSACTION", "FIFO"] = "NORMAL"
    through_follower: bool = False
    """Whether to use a follower's proxy. RocketMQ has a proxy only in its master."""
    duration_factor: float = 1.0
    """A factor for the duration of a burst at full speed."""
    run_order: int = 0
    """Loads with a higher value run later.

    RocketMQ processes the checkpoints and acknowledgements of a pop again when the invisible time
    ends, a minute later. Once it has handled transactions, one of its threads spins whenever there
    are none. Neither cost must be charged to another kind of load.
    """
    pause_before_s: float = 0.0
    """How long to wait before this load, if it follows one that pops."""


JAVA_LOADS: Final = (
    JavaLoad(name="java-send", title="Send", mode="SEND"),
    JavaLoad(name="java-chinese", title="Send, Chinese tag and property", mode="SEND_CHINESE"),
    JavaLoad(name="java-push", title="Send and push consumer", mode="PUSH"),
    JavaLoad(name="java-pop", title="Send and pop consumer", mode="POP", run_order=2),
    JavaLoad(
        name="java-delayed",
        title="Delayed messages",
        mode="DELAYED",
        topic_type="DELAY",
        duration_factor=2.0,  # Sending and delivery must overlap for most of the burst.
    ),
    JavaLoad(
        name="java-transaction",
        title="Transactions",
        mode="TRANSACTION",
        topic_type="TRANSACTION",
        run_order=3,
        pause_before_s=90.0,
    ),
    JavaLoad(name="grpc-send", title="gRPC send", mode="SEND", library=GRPC),
    JavaLoad(
        name="grpc-follower",
        title="gRPC send through our follower",
        mode="SEND",
        library=GRPC,
        through_follower=True,
    ),
    JavaLoad(
        name="grpc-push",
        title="gRPC send and push consumer",
        mode="PUSH",
        library=GRPC,
        run_order=1,
    ),
    JavaLoad(name="grpc-fifo", title="gRPC in order", mode="FIFO", library=GRPC, topic_type="FIFO"),
)
"""The loads in the order in which the report lists them."""
