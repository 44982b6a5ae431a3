"""The progress notice, with which a server tells a client that a request is still arriving.

A client cannot measure its own upload, because a tunnel or a load balancer may accept megabytes
that the server has not received yet. It therefore sends one notice to ask for them. From then on,
the server sends a notice whenever it reads an incomplete frame, at most once per `INTERVAL_S`. A
broker also sends notices while its writes are crossing a slow link between members.

A notice is a response to no request, so it needs no permission, and other servers ignore it.
"""

from typing import Final

from dledger_py.remoting.wire.frame import RESPONSE, encode_head

CODE: Final = 59200
NOTICE: Final = encode_head(CODE, RESPONSE, 0, b"", None, 0)

INTERVAL_S: Final = 0.5

ASK_AFTER_BYTES: Final = 16 * 1024
"""How much a client sends before it asks for notices. Most tools never send that much."""
