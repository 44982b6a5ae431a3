"""The settings of a secure cluster, which enforces access control and TLS."""

from pathlib import Path

import trustme


def secure_settings(folder: Path) -> dict[str, str]:
    """Write a certificate for all members, and return the settings of the secure cluster."""
    ca = trustme.CA()
    certificate = ca.issue_cert("127.0.0.1", "n0", "n1", "n2")
    files = {
        "ca": ca.cert_pem,
        "certificate": certificate.cert_chain_pems[0],
        "key": certificate.private_key_pem,
    }
    settings = {"access.mode": "enforcing", "access.key_file": str(folder / "cluster.key")}
    settings |= {"tls.mode": "enforcing", "tls.connect": "true"}
    for name, content in files.items():
        (folder / name).touch(0o600)
        content.write_to_path(folder / name)
        settings[f"tls.{name}"] = settings[f"ledger.tls_{name}"] = str(folder / name)
    return settings
