"""The resource limits of a gRPC server."""

from attrs import frozen


@frozen(kw_only=True)
class GrpcLimits:
    """The limits of a gRPC server. The connection limits match those in `ServerLimits`."""

    connections_max: int = 10_000
    # The maximum number of connections that have not yet completed the TLS handshake and sent the
    # HTTP/2 preface and SETTINGS.
    handshakes_max: int = 1024
    handshake_timeout_s: float = 10.0
    # The maximum number of connections that have not yet made an authenticated call, if the server
    # requires authentication.
    unauthenticated_max: int = 4096
    unauthenticated_timeout_s: float = 120.0
    unauthenticated_bytes_max: int = 128 << 20  # in total, capped at half of `memory_bytes`
    # The memory for all calls and messages. If this is 0, the limit is derived from the machine's
    # memory.
    memory_bytes: int = 0
    # Concurrent calls per connection. A push consumer keeps one call open per queue.
    calls_max: int = 4096
    # The maximum message size is the same as in Apache's proxy. It is enough for 32 bodies of 4 MiB
    # with their properties.
    message_bytes_max: int = 130 << 20
    # The burst size and sustained rate of frames that carry no request, such as PING, SETTINGS and
    # RST_STREAM. Each response adds to the allowance. The burst is large enough for a client to
    # cancel all its calls.
    control_frames_max: int = 5000
    control_frames_per_s: int = 100
    # A connection without calls is closed after this time, as in Apache's proxy.
    idle_timeout_s: float = 120.0
    # If a client with open calls sends nothing for this long, the server pings it. The client then
    # has the same amount of time to respond.
    keepalive_s: float = 60.0
    # How long open calls may continue at shutdown. Streams and long polls always take this long.
    drain_s: float = 1.0
