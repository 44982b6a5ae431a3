"""The HTTP metrics, probes and health checks that are common to all servers.

Servers keep their counters in plain integers, and convert them to metrics only when they are
scraped. The counters of prometheus_client would acquire a lock for every message, and would need an
import at startup. Its server thread is not used either, because only the event loop can safely read
a server's state, and /livez must fail if that loop hangs.
"""
