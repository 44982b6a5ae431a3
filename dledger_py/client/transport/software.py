"""Tells dledger-py's servers from Apache RocketMQ's by the headers of their frames.

Every frame names the language and the release of its sender. All releases of dledger-py send
`PYTHON`, and Apache's servers send `JAVA`. The first response on a connection therefore identifies
the server, regardless of which name server listed it.

Source: RemotingCommand, MQVersion.
"""

from typing import Final

from attrs import frozen

from dledger_py.remoting.wire.frame import Frame

# Apache's releases, numbered as in frame headers.
APACHE_5_1: Final = 433
APACHE_5_2: Final = 453
APACHE_5_4: Final = 493
APACHE_5_5: Final = 513


@frozen(kw_only=True)
class Software:
    """The software that a server runs."""

    is_apache: bool
    version: int

    @classmethod
    def of(cls, frame: Frame) -> Software:
        """Identify the sender of *frame*."""
        return cls(is_apache=frame.language == "JAVA", version=frame.version)
