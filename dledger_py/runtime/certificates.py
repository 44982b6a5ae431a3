"""Certificates in files: when they expire, and reading them again when the files change.

Invariants:
- Files that cannot be used are reported once, and tried again at every look: a certificate may not
  be valid yet. What was loaded before stays in use.
- From WARNING_DAYS before the expiry on, there is one log line a day.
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
LOOK_INTERVAL_S: Final = 2.0  # a look costs a `stat` of each file
DAY_S: Final = 24 * 60 * 60


@frozen(kw_only=True)
class Expiry:
    """The certificate of a chain that expires first."""

    at: datetime
    file: str
    subject: str


class Expiring(Protocol):
    """What is made of the files."""

    @property
    def expires(self) -> Expiry | None: ...


LoadedT = TypeVar("LoadedT", bound=Expiring)


class WatchedFiles(Generic[LoadedT]):
    """What `load` makes of some files, renewed when they change."""

    def __init__(self, files: Sequence[str], load: Callable[[], LoadedT], *, used_for: str) -> None:
        """`load` raises ValueError for files that cannot be used."""
        self.loaded: LoadedT | None = None
        self._files = tuple(files)
        self._load = load
        self._used_for = used_for
        self._seen: list[tuple[int, int, int] | None] = []
        self._failure = ""
        self._warned: tuple[Expiry, int] | None = None  # with the days that were left
        self._looking = Lock()

    async def watch(self, host: Host) -> None:
        """Follow the files and the date, until cancelled."""
        while True:
            self.warn_of_expiry(host.now_ns() / 1e9)
            with trio.move_on_after(LOOK_INTERVAL_S):
                await wait_reload()
            await host.run_in_thread(self.look, abandon_on_cancel=True)

    def look(self) -> None:
        """As `load_if_changed`, but failures are logged. **Blocks**; any thread."""
        with self._looking:
            try:
                self.load_if_changed()
            except ValueError as error:
                if str(error) != self._failure:
                    log.warning("tls.not_loaded", used_for=self._used_for, reason=str(error))
                self._failure = str(error)

    def load_if_changed(self) -> None:
        """**Blocks** on files. **Raises** ValueError."""
        seen = [_version_of(file) for file in self._files]
        if seen == self._seen:
            return
        try:
            self.loaded = self._load()
        except OSError as error:  # a file was removed between two reads
            raise ValueError(f"{', '.join(self._files)}: {error.strerror}") from error
        self._seen, self._failure = seen, ""
        expiry = self.loaded.expires
        log.info("tls.loaded", used_for=self._used_for, expires=expiry and expiry.at.isoformat())

    def warn_of_expiry(self, now_s: float) -> None:
        """Log the line of this day, if one is due."""
        expiry = self.loaded.expires if self.loaded else None
        if expiry is None:
            return
        days_left = int((expiry.at.timestamp() - now_s) // DAY_S)
        if days_left >= WARNING_DAYS or self._warned == (expiry, days_left):
            return
        self._warned = (expiry, days_left)
        which = {
            "used_for": self._used_for,
            "file": expiry.file,
            "subject": expiry.subject,
            "expires": expiry.at.isoformat(),
            "advice": "replace the file; no restart is needed",
        }
        if days_left < 0:
            log.error("tls.certificate_expired", **which)
        else:
            log.error("tls.certificate_expiring", days_left=days_left, **which)


def first_expiry(certificate: str, ca: str) -> Expiry | None:
    """Of the chain in the file `certificate`, and its issuer if the file `ca` has it.

    **Blocks** on files. **Raises** OSError.
    """
    chain = _read(certificate)
    if not chain:
        return None
    found = [(each, certificate) for each in chain]
    issuers = [each for each in (_read(ca) if ca else ()) if each.subject == chain[-1].issuer]
    if issuers:  # a renewed CA may stand beside the old one
        found.append((max(issuers, key=lambda each: each.not_valid_after_utc), ca))
    first, file = min(found, key=lambda each: each[0].not_valid_after_utc)
    return Expiry(at=first.not_valid_after_utc, file=file, subject=first.subject.rfc4514_string())


def check_dates(certificate: str) -> None:
    """**Raises** ValueError unless the file's first certificate is valid now; OSError."""
    for own in _read(certificate)[:1]:
        begins, ends = own.not_valid_before_utc, own.not_valid_after_utc
        if not begins <= datetime.now(UTC) <= ends:
            raise ValueError(f"certificate = {certificate!r} is valid only from {begins} to {ends}")


def lacks_host(certificate: str, host: str) -> bool:
    """Whether the subjectAltName of the file's first certificate is known not to cover this name or
    IP address. **Blocks** on files. **Raises** OSError."""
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
    matching = {host.lower(), f"*.{host.lower().partition('.')[2]}"}
    return matching.isdisjoint(name.lower() for name in names.get_values_for_type(x509.DNSName))


def _read(file: str) -> list[Certificate]:
    from cryptography import x509  # servers without TLS save its memory

    try:
        return x509.load_pem_x509_certificates(Path(file).read_bytes())
    except (ValueError, x509.InvalidVersion) as error:
        # OpenSSL, which has accepted the file, reads more forms.
        log.warning("tls.expiry_unknown", file=file, reason=str(error))
        return []


def _version_of(file: str) -> tuple[int, int, int] | None:
    try:
        found = os.stat(file)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns
