"""The TLS settings and SSL contexts for the client port.

Invariants: connections use TLS 1.2 or newer, with forward secrecy and authenticated encryption.
Renegotiation is disabled. Sessions are not resumed, so every connection is checked against the
current CA.

See also: `certificates` handles renewal and expiry, and `dledger_py.remoting.handshakes` runs the
handshakes.
"""

import ssl
from collections.abc import Iterable
from typing import Final, Literal

from attrs import evolve, frozen

from dledger_py.runtime.certificates import CertificateStatus, Scope, WatchedFiles, check_dates
from dledger_py.runtime.issuer import Issued, Issuer, KeySource, certificate_name
from dledger_py.runtime.networks import Networks
from dledger_py.runtime.settings import SettingsError, derived, setting
from dledger_py.runtime.tls import Contexts, TlsFiles

LIFETIME_MIN_S: Final = 10  # A renewal can be late by the interval between two checks.
LIFETIME_MAX_S: Final = 365 * 24 * 60 * 60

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
    plain_text_from: tuple[str, ...] = setting(
        (), doc="IP addresses and networks whose clients may connect without TLS in enforcing mode"
    )
    issue: bool = setting(
        False,
        doc="issue and renew every certificate that has no file, including a member's, with the "
        "authority in access.key_file",
    )
    issue_lifetime_s: int = setting(
        90 * 24 * 60 * 60, doc="the lifetime of an issued certificate, in s"
    )
    issue_names: tuple[str, ...] = setting(
        (), doc="further host names and IP addresses for the issued certificate"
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
    issuer: Issuer | None = derived(None)
    """With `issue`, this is set by `for_server`."""

    def __attrs_post_init__(self) -> None:
        if self.mode != "disabled" and not (self.issue or (self.certificate and self.key)):
            raise ValueError(
                f"mode = {self.mode!r} requires both certificate and key to be set, or issue = true"
            )
        if bool(self.certificate) != bool(self.key):
            raise ValueError("certificate and key must be set together")
        if self.client_certificates != "none" and not (self.ca or self.issue):
            raise ValueError(
                f"client_certificates = {self.client_certificates!r} requires ca to be set"
            )
        if self.connect and not (self.ca or self.issue):
            raise ValueError(
                "connect = true requires ca or issue = true, so that other servers can be verified"
            )
        if not LIFETIME_MIN_S <= self.issue_lifetime_s <= LIFETIME_MAX_S:
            raise ValueError(
                f"tls.issue_lifetime_s = {self.issue_lifetime_s}: must be between {LIFETIME_MIN_S} "
                f"and {LIFETIME_MAX_S}"
            )
        for name in self.issue_names:
            if certificate_name(name) is None:
                raise ValueError(
                    f"issue_names: {name!r} is not a host name or an IP address without a port"
                )
        Networks(self.plain_text_from, setting="plain_text_from")  # This validates the entries.

    def for_server(self, access: KeySource, addresses: Iterable[str] = ()) -> TlsSettings:
        """Return these settings with the `issuer` of a server that has these host:port addresses.

        The hosts of an earlier call are kept, so a built-in proxy also has its broker's names.

        **Raises** ValueError if `issue` is set and `access` has no key file.
        """
        if not self.issue:
            return self if self.issuer is None else evolve(self, issuer=None)
        if not access.key_file:
            raise ValueError(
                "tls.issue = true requires access.key_file; create one with `dledger access keygen`"
            )
        hosts = [*self.issuer.hosts] if self.issuer else []
        hosts += (address.rpartition(":")[0].strip("[]") for address in addresses if address)
        issuer = Issuer(
            keys=access,
            lifetime_s=self.issue_lifetime_s,
            hosts=tuple(dict.fromkeys(hosts)),
            more_names=tuple(self.issue_names),
        )
        return evolve(self, issuer=issuer)

    def command_context(self, *, with_certificate: bool = True) -> ssl.SSLContext | None:
        """Return the context for a command on this server's machine, or None if it needs no TLS.

        **Blocks** on file I/O. **Raises** ValueError if a file is unusable.
        """
        if not self.connect and self.mode != "enforcing":
            return None
        files = TlsFiles(self.certificate, self.key, self.ca, prefix="tls.")
        # A client's certificate needs no host names, so this avoids resolving them.
        issued = self.issuer._replace(hosts=()).for_clients() if self.issuer else None
        context = _empty_context(ssl.PROTOCOL_TLS_CLIENT)
        if with_certificate:
            files.load_certificate(context, issued)
        files.load_trust(context, issued)
        if not self.ca and (self.certificate or issued is None):
            context.load_default_certs()
        return context


class ClientTls:
    """The SSL contexts built from `TlsSettings`. A `Server` reloads them when the files change."""

    def __init__(self, settings: TlsSettings) -> None:
        """Load the configured files.

        **Blocks** on file I/O. **Raises** SettingsError if a file is unusable. The message names
        the setting and the file.
        """
        self.settings = settings
        assert settings.issuer or not settings.issue, "a server's settings call `for_server`"
        self._plain_text_from = Networks(settings.plain_text_from, setting="plain_text_from")
        self._sources = TlsFiles(
            settings.certificate, settings.key, settings.ca, prefix="", issuer=settings.issuer
        )
        self.files = WatchedFiles(self._sources.paths, self._load, used_for="clients")
        try:
            self.files.load_if_changed()
        except ValueError as error:
            raise SettingsError(f"[tls] {error}") from error

    @classmethod
    def of(cls, settings: TlsSettings) -> ClientTls | None:
        """Load the contexts, or return None if the settings enable no part of TLS.

        **Blocks** on file I/O. **Raises** SettingsError if a file is unusable.
        """
        is_used = settings.mode != "disabled" or settings.connect or settings.issue
        return cls(settings) if is_used else None

    def status(self) -> CertificateStatus:
        """Return the state of the certificate for the client ports."""
        return self.files.status()

    def admits_plain_text(self, client_ip: str) -> bool:
        """Check whether a client at this address may connect without TLS."""
        return self.settings.mode != "enforcing" or client_ip in self._plain_text_from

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
        settings, files = self.settings, self._sources
        issued = files.issuer.for_clients() if files.issuer else None
        listening = _empty_context(ssl.PROTOCOL_TLS_SERVER)
        files.load_certificate(listening, issued)
        # Load the CAs only if they are needed to verify clients. With a CA, OpenSSL also verifies
        # the server's own chain in every handshake.
        if settings.client_certificates != "none":
            files.load_trust(listening, issued)
        listening.verify_mode = _VERIFY_MODES[settings.client_certificates]
        listening.num_tickets = 0
        peer = make_context(files, ssl.PROTOCOL_TLS_CLIENT, issued)
        peer.check_hostname = False  # The name that another server would dial is unknown.
        files.check_key_is_private()
        if settings.certificate:
            check_dates(settings.certificate)
        if settings.connect and settings.mode != "disabled":
            files.do_tls_handshake(peer, listening)
        contexts = Contexts(
            dialling=make_context(files, ssl.PROTOCOL_TLS_CLIENT, issued),
            listening=listening,
            expires=files.expiry(issued),
            peer=peer,
            issued=None if settings.certificate else issued,
            scope=Scope.of(settings.certificate) if settings.certificate else None,
        )
        if self.files.loaded is not None:
            self.files.loaded.check_successor(contexts)
        return contexts


def make_context(files: TlsFiles, protocol: int, issued: Issued | None = None) -> ssl.SSLContext:
    """Create a context with the TLS versions and ciphers that are allowed on client ports.

    **Blocks** on file I/O. **Raises** ValueError if a file is unusable.
    """
    context = _empty_context(protocol)
    files.load_certificate(context, issued)
    files.load_trust(context, issued)
    return context


def _empty_context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.set_ciphers(TLS_1_2_CIPHERS)
    return context
