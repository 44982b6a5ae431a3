"""The resource limits of a gRPC server."""

from attrs import frozen


@frozen(kw_only=True)
class GrpcLimits:
    """The limits of a gRPC server. The connection limits match those in `ServerLimits`."""

    connections_max: int = 10_000
    # Connections that have not completed the TLS handshake, the preface and the first SETTINGS.
    handshakes_max: int = 1024
    handshake_timeout_s: float = 10.0
    # Connections without an authenticated call yet, if the server requires authentication.
    unauthenticated_max: int = 4096
    unauthenticated_timeout_s: float = 120.0
    unauthenticated_bytes_max: int = 128 << 20  # in total, capped at half of `memory_bytes`
    # The memory for all calls and messages. 0 derives the limit from the machine's memory.
    memory_bytes: int = 0
    # Concurrent calls per connection. A push consumer keeps one call open per queue.
    calls_max: int = 4096
    # The same as in Apache's proxy. This fits 32 bodies of 4 MiB with their properties.
    message_bytes_max: int = 130 << 20
    # The burst size and sustained rate of frames that carry no request, such as PING, SETTINGS and
    # RST_STREAM. Each response adds to the allowance. The burst is large enough for a client to
    # cancel all its calls.
    control_frames_max: int = 5000
    control_frames_per_s: int = 100
    # A connection without calls is closed after this time, as in Apache's proxy.
    idle_timeout_s: float = 120.0
    # A silent client with open calls is pinged after this time, and has as long again to respond.
    keepalive_s: float = 60.0
    # How long open calls may continue at shutdown. Streams and long polls use the full time.
    drain_s: float = 1.0
