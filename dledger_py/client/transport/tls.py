"""TLS of a client: its context, the handshake, and what a failure means for the user.

A context that is made here verifies the server's certificate and host name. A client that is set to
use TLS never falls back to plain text.
"""

import os
import ssl
from typing import Final

import anyio
from anyio.abc import ByteStream
from anyio.streams.tls import TLSStream

from dledger_py.client.credentials import FilePath
from dledger_py.client.errors import InvalidSetting, TlsFailed, Unreachable

CA_VARIABLE: Final = "DLEDGER_TLS_CA"
CERTIFICATE_VARIABLE: Final = "DLEDGER_TLS_CERTIFICATE"
KEY_VARIABLE: Final = "DLEDGER_TLS_KEY"

SYSTEM: Final = "system"
"""In place of a file: the certificate authorities of the operating system."""

Tls = bool | FilePath | ssl.SSLContext | None
"""On or off, the file of the certificate authority, a whole context; None: as the environment
says."""

CA_HINT: Final = f"name its certificate authority in {CA_VARIABLE}, --tls-ca or tls="
_NO_TLS_HINT: Final = "is TLS switched on there?"

_CLOSED: Final = (anyio.EndOfStream, anyio.BrokenResourceError, ssl.SSLZeroReturnError)

_OTHER_HOST: Final = (62, 64)
"""OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH."""

_OTHER_TIME: Final = (9, 10)
"""X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""


def find_context(tls: Tls) -> ssl.SSLContext | None:
    """The context that *tls* and the environment ask for. **Raises** InvalidSetting."""
    if isinstance(tls, ssl.SSLContext):
        return tls
    ca, certificate, key = (
        os.environ.get(name) or None for name in (CA_VARIABLE, CERTIFICATE_VARIABLE, KEY_VARIABLE)
    )
    if tls is False or (tls is None and not (ca or certificate or key)):
        return None
    if key and not certificate:
        raise InvalidSetting(f"{KEY_VARIABLE} is set without {CERTIFICATE_VARIABLE}")
    return make_context(ca if tls is None or tls is True else os.fspath(tls), certificate, key)


def make_context(ca: str | None, certificate: str | None, key: str | None) -> ssl.SSLContext:
    """A context from PEM files; *certificate* is the client's. **Raises** InvalidSetting."""
    try:
        context = ssl.create_default_context(cafile=None if ca == SYSTEM else ca)
    except OSError as error:
        why = "it holds no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise InvalidSetting(f"certificate authority {ca}: {why}") from error
    if certificate is not None:
        try:
            context.load_cert_chain(certificate, key, password="")  # else OpenSSL would prompt
        except OSError as error:
            expected = "a PEM certificate and its own key, without a passphrase, are expected"
            why = expected if isinstance(error, ssl.SSLError) else error.strerror
            files = f"client certificate {certificate} with key {key or certificate}"
            raise InvalidSetting(f"{files}: {why}") from error
    return context


async def start_tls(
    stream: ByteStream, context: ssl.SSLContext, host: str, address: str
) -> ByteStream:
    """Make the handshake; *stream* is closed if it fails. **Raises** TlsFailed, Unreachable."""
    try:
        # Frames have lengths, so a truncation is noticed without TLS's closing handshake.
        return await TLSStream.wrap(
            stream, hostname=host, ssl_context=context, standard_compatible=False
        )
    except BaseException as error:
        await anyio.aclose_forcefully(stream)
        if isinstance(error, _CLOSED):  # may be a restart
            reason = "it closed the connection during the TLS handshake"
            raise Unreachable(address, reason, hint=_NO_TLS_HINT, at_once=True) from error
        if isinstance(error, ssl.SSLError):
            raise handshake_failure(address, error) from error
        raise


def refuses_certificate(error: ssl.SSLError) -> bool:
    """Whether *error* is a server's alert about the client's certificate. In TLS 1.3 it comes in
    place of the first answer."""
    _, _, alert = _reason(error).partition("alert ")
    return "certificate" in alert or alert in ("unknown ca", "decrypt error")


def handshake_failure(address: str, error: ssl.SSLError) -> TlsFailed:
    """*error* in words that name the remedy."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
        hint = CA_HINT
        if error.verify_code in _OTHER_HOST:
            hint = "the certificate has to name the host that clients connect to"
        elif error.verify_code in _OTHER_TIME:
            hint = "renew it, or check this machine's clock"
    elif refuses_certificate(error):
        reason = f"it wants a client certificate that it trusts: {_reason(error)}"
        hint = f"name one in {CERTIFICATE_VARIABLE} and {KEY_VARIABLE}"
    else:
        reason, hint = f"the TLS handshake failed: {_reason(error)}", _NO_TLS_HINT
    return TlsFailed(address, reason, hint=hint, at_once=True)


def _reason(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).lower().replace("_", " ")
