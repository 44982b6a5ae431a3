"""Registers the Kombu transport for `dledger://` and `dledgers://` URLs, for use by Celery.

Kombu has no entry point for transports, and does not accept a class name in a URL. However, it
loads the entry points of the group `kombu.serializers` while Celery is being imported, so this
module is registered there. Every Kombu program in the environment therefore imports this module,
which must not import the transport or the client.

See also: docs/guide/applications/celery.md.
"""

from typing import Final

from kombu.transport import TRANSPORT_ALIASES

SCHEME: Final = "dledger"
TLS_SCHEME: Final = "dledgers"

for _scheme in (SCHEME, TLS_SCHEME):
    TRANSPORT_ALIASES.setdefault(_scheme, f"{__name__}.transport:Transport")

NO_SERIALIZER: Final = (None, None, "application/x-dledger-unused")
"""The value of the entry point. Without an encoder and a decoder, Kombu adds no serialiser."""
