"""A certificate authority for tests, and the files and settings for its certificates."""

import os
from pathlib import Path

import trustme

from dledger_py.runtime.client_tls import TlsSettings

CA = trustme.CA()


def settings_in(folder, *, issuer=CA, not_after=None, **settings):
    files = write_files(folder, "127.0.0.1", ca=issuer, believed=CA, not_after=not_after)
    return TlsSettings(**{"mode": "enforcing", **files, **settings})


def write_files(folder: Path, name: str, *, ca=CA, believed=None, **how) -> dict[str, str]:
    """Write a certificate for `name`, its key and the CA, and return them as settings."""
    folder.mkdir(parents=True, exist_ok=True)
    issued = ca.issue_cert(name, **how)
    files = {kind: str(folder / f"{name}.{kind}") for kind in ("certificate", "key", "ca")}
    issued.private_key_pem.write_to_path(files["key"])
    os.chmod(files["key"], 0o600)
    Path(files["certificate"]).write_bytes(b"".join(b.bytes() for b in issued.cert_chain_pems))
    (believed or ca).cert_pem.write_to_path(files["ca"])
    return files
