"""The TLS settings and SSL contexts for the client port.

Invariants: connections use TLS 1.2 or newer, with forward secrecy and authenticated encryption.
Renegotiation is disabled. Sessions are not resumed, so every connection is checked against the
current CA.

See also: `certificates` handles renewal and expiry, and `dledger_py.remoting.handshakes` runs the
handshakes.
"""

from __future__ import annotations

import os
import ssl
from typing import Final, Literal

from attrs import evolve, frozen

from dledger_py.readers.text_files import check_private
from dledger_py.runtime.certificates import WatchedFiles, check_dates, first_expiry
from dledger_py.runtime.settings import SettingsError, setting
from dledger_py.runtime.tls import Contexts, TlsFiles

TLS_1_2_CIPHERS: Final = "@SECLEVEL=2:ECDHE+AESGCM:ECDHE+CHACHA20"

_VERIFY_MODES: Final = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


@frozen(kw_only=True)
class TlsSettings:
    """The settings in the `[tls]` table. `ClientTls` loads the configured files."""

    mode: Literal["disabled", "permissive", "enforcing"] = setting(
        "disabled",
        doc="TLS mode for clients: disabled, permissive (also accepts plain text) or enforcing",
    )
    certificate: str = setting(
        "", doc="PEM file with this server's certificate, followed by any intermediate certificates"
    )
    key: str = setting(
        "", doc="PEM file with the unencrypted private key; must not be accessible to other users"
    )
    ca: str = setting(
        "", doc="PEM file with the CAs that verify other servers and client certificates"
    )
    client_certificates: Literal["none", "optional", "required"] = setting(
        "none", doc="whether TLS clients must present a certificate: none, optional or required"
    )
    connect: bool = setting(
        False,
        doc="whether a broker uses TLS to connect to name servers and other brokers' client ports",
    )

    def __attrs_post_init__(self) -> None:
        if self.mode != "disabled" and not (self.certificate and self.key):
            raise ValueError(f"mode = {self.mode!r} requires both certificate and key to be set")
        if bool(self.certificate) != bool(self.key):
            raise ValueError("certificate and key must be set together")
        if self.client_certificates != "none" and not self.ca:
            raise ValueError(
                f"client_certificates = {self.client_certificates!r} requires ca to be set"
            )
        if self.connect and not self.ca:
            raise ValueError(
                "connect = true requires ca to be set, so that other servers can be verified"
            )


class ClientTls:
    """The SSL contexts built from `TlsSettings`. A `Server` reloads them when the files change."""

    def __init__(self, settings: TlsSettings) -> None:
        """Load the configured files.

        **Blocks** on file I/O. **Raises** SettingsError if a file is unusable. The message names
        the setting and the file.
        """
        self.settings = settings
        files = (settings.certificate, settings.key, settings.ca)
        self.files = WatchedFiles(files, self._load, used_for="clients")
        try:
            self.files.load_if_changed()
        except ValueError as error:
            raise SettingsError(f"[tls] {error}") from error

    @classmethod
    def of(cls, settings: TlsSettings) -> ClientTls | None:
        """Load the contexts, or return None if neither incoming nor outgoing connections use TLS.

        **Blocks** on file I/O. **Raises** SettingsError if a file is unusable.
        """
        return cls(settings) if settings.mode != "disabled" or settings.connect else None

    @property
    def listening(self) -> ssl.SSLContext:
        """The context to use for the next accepted connection."""
        assert self.files.loaded is not None
        return self.files.loaded.listening

    @property
    def outgoing(self) -> ssl.SSLContext | None:
        """The context for the next connection to a server, or None unless `connect` is set."""
        assert self.files.loaded is not None
        return self.files.loaded.dialling if self.settings.connect else None

    def _load(self) -> Contexts:
        settings = self.settings
        files = TlsFiles(settings.certificate, settings.key, settings.ca, prefix="")
        # Load the CA only if it is needed to verify clients. With a CA, OpenSSL also verifies the
        # server's own chain in every handshake.
        server_files = evolve(files, ca="") if settings.client_certificates == "none" else files
        listening = make_context(server_files, ssl.PROTOCOL_TLS_SERVER)
        listening.verify_mode = _VERIFY_MODES[settings.client_certificates]
        listening.num_tickets = 0
        outgoing = make_context(files, ssl.PROTOCOL_TLS_CLIENT)
        expires = None
        if settings.certificate:
            check_private(f"key = {settings.key!r}", os.stat(settings.key))
            check_dates(settings.certificate)
            expires = first_expiry(settings.certificate, settings.ca)
        if settings.connect and settings.mode != "disabled":
            # Simulate a peer with the same settings. The name that it would dial is unknown.
            peer = make_context(files, ssl.PROTOCOL_TLS_CLIENT)
            peer.check_hostname = False
            files.do_tls_handshake(peer, listening)
        return Contexts(dialling=outgoing, listening=listening, expires=expires)


def make_context(files: TlsFiles, protocol: int) -> ssl.SSLContext:
    """Create a context with the TLS versions and ciphers that are allowed on client ports.

    **Blocks** on file I/O. **Raises** ValueError if a file is unusable.
    """
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.set_ciphers(TLS_1_2_CIPHERS)
    files.load_into(context)
    return context
