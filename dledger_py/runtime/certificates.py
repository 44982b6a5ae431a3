"""Checks when certificates expire, and reloads their files when they change.

Invariants:
- Unusable files are reported once and retried at every check, because a certificate may not be
  valid yet. In the meantime, the previously loaded certificate stays in use.
- Starting WARNING_DAYS before a certificate expires, one warning is logged per day.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from threading import Lock
from typing import TYPE_CHECKING, Final, Generic, Protocol, TypeVar

import structlog
import trio
from attrs import frozen

from dledger_py.runtime.addresses import is_ip
from dledger_py.runtime.host import Host
from dledger_py.runtime.signals import wait_reload

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

log = structlog.get_logger()

WARNING_DAYS: Final = 30
CHECK_INTERVAL_S: Final = 2.0  # Each check costs one `stat` call per file.
DAY_S: Final = 24 * 60 * 60


@frozen(kw_only=True)
class Expiry:
    """Identifies the certificate that expires first in a chain, and its expiry time."""

    at: datetime
    file: str
    subject: str


class CertificateSource(Protocol):
    """An object that is loaded from certificate files and reports their expiry time."""

    @property
    def expires(self) -> Expiry | None: ...


LoadedT = TypeVar("LoadedT", bound=CertificateSource)


class WatchedFiles(Generic[LoadedT]):
    """Holds an object that is loaded from files, and reloads it when the files change."""

    def __init__(self, files: Sequence[str], load: Callable[[], LoadedT], *, used_for: str) -> None:
        """Create the watcher. `load` must raise ValueError if the files are unusable."""
        self.loaded: LoadedT | None = None
        self._files = tuple(files)
        self._load = load
        self._used_for = used_for
        self._versions: list[tuple[int, int, int] | None] = []
        self._failure = ""
        self._last_warning: tuple[Expiry, int] | None = (
            None  # The expiry and the days left at the last warning.
        )
        self._check_lock = Lock()

    async def watch(self, host: Host) -> None:
        """Reload changed files and warn about expiring certificates. Runs until cancelled."""
        while True:
            self.warn_of_expiry(host.now_ns() / 1e9)
            with trio.move_on_after(CHECK_INTERVAL_S):
                await wait_reload()
            await host.run_in_thread(self.reload_and_log, abandon_on_cancel=True)

    def reload_and_log(self) -> None:
        """Call `load_if_changed` and log any failure. **Blocks**. Any thread may call this."""
        with self._check_lock:
            try:
                self.load_if_changed()
            except ValueError as error:
                if str(error) != self._failure:
                    log.warning("tls.not_loaded", used_for=self._used_for, reason=str(error))
                self._failure = str(error)

    def load_if_changed(self) -> None:
        """Reload the files if they have changed.

        **Blocks** on file I/O. **Raises** ValueError if the files are unusable.
        """
        versions = [_file_version(file) for file in self._files]
        if versions == self._versions:
            return
        try:
            self.loaded = self._load()
        except OSError as error:  # A file was removed between two reads.
            raise ValueError(f"cannot read {', '.join(self._files)}: {error.strerror}") from error
        self._versions, self._failure = versions, ""
        expiry = self.loaded.expires
        log.info("tls.loaded", used_for=self._used_for, expires=expiry and expiry.at.isoformat())

    def warn_of_expiry(self, now_s: float) -> None:
        """Log today's expiry warning, if one is due."""
        expiry = self.loaded.expires if self.loaded else None
        if expiry is None:
            return
        days_left = int((expiry.at.timestamp() - now_s) // DAY_S)
        if days_left >= WARNING_DAYS or self._last_warning == (expiry, days_left):
            return
        self._last_warning = (expiry, days_left)
        details = {
            "used_for": self._used_for,
            "file": expiry.file,
            "subject": expiry.subject,
            "expires": expiry.at.isoformat(),
            "advice": "replace the file; no restart is needed",
        }
        if days_left < 0:
            log.error("tls.certificate_expired", **details)
        else:
            log.error("tls.certificate_expiring", days_left=days_left, **details)


def first_expiry(certificate: str, ca: str) -> Expiry | None:
    """Return the earliest expiry in the certificate chain, or None if it cannot be parsed.

    The chain is read from the file `certificate`. The issuing CA certificate is included if it is
    in the file `ca`.

    **Blocks** on file I/O. **Raises** OSError if a file cannot be read.
    """
    chain = _read(certificate)
    if not chain:
        return None
    candidates = [(cert, certificate) for cert in chain]
    issuers = [cert for cert in (_read(ca) if ca else ()) if cert.subject == chain[-1].issuer]
    if issuers:  # The file may contain both a renewed CA and the old one.
        candidates.append((max(issuers, key=lambda cert: cert.not_valid_after_utc), ca))
    first, file = min(candidates, key=lambda pair: pair[0].not_valid_after_utc)
    return Expiry(at=first.not_valid_after_utc, file=file, subject=first.subject.rfc4514_string())


def check_dates(certificate: str) -> None:
    """Check that the first certificate in the file is currently valid.

    **Raises** ValueError if the certificate is not valid, and OSError if the file cannot be read.
    """
    for leaf in _read(certificate)[:1]:
        valid_from, valid_until = leaf.not_valid_before_utc, leaf.not_valid_after_utc
        if not valid_from <= datetime.now(UTC) <= valid_until:
            raise ValueError(
                f"certificate = {certificate!r} is valid only from {valid_from} to {valid_until}"
            )


def is_host_mismatch(certificate: str, host: str) -> bool:
    """Return True if the file's first certificate is known not to be valid for this host.

    The host name or IP address is compared with the certificate's subjectAltName.

    **Blocks** on file I/O. **Raises** OSError if the file cannot be read.
    """
    from cryptography import x509

    chain = _read(certificate)
    try:
        names = chain[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return True
    except (IndexError, ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return False
    if is_ip(host):
        return ip_address(host) not in names.get_values_for_type(x509.IPAddress)
    accepted_names = {host.lower(), f"*.{host.lower().partition('.')[2]}"}
    return accepted_names.isdisjoint(
        name.lower() for name in names.get_values_for_type(x509.DNSName)
    )


def _read(file: str) -> list[Certificate]:
    from cryptography import x509  # Imported late to save memory in servers without TLS.

    try:
        return x509.load_pem_x509_certificates(Path(file).read_bytes())
    except (ValueError, x509.InvalidVersion) as error:
        # OpenSSL supports more formats than this parser, and has already accepted the file.
        log.warning("tls.expiry_unknown", file=file, reason=str(error))
        return []


def _file_version(file: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
