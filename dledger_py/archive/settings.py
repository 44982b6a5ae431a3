"""The `[archive]` settings, which select the bucket, and the sources of its credentials.

Invariants: Credentials are never settings, so no dump of the settings contains them. Error messages
quote neither the credentials file nor the endpoint, in which somebody may have put a password.

See also: `s3_store` opens the bucket.
"""

import configparser
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from attrs import field, frozen

from dledger_py.readers.text_files import read_text
from dledger_py.runtime.settings import setting

_BUCKET: Final = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_PREFIX: Final = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9._-]*(/|$))*")
_REGION: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
_IP_ADDRESS: Final = re.compile(r"[0-9.]+|.*:.*")
_CREDENTIAL: Final = re.compile(r"[!-~]+")
PREFIX_LENGTH_MAX: Final = 256  # S3 allows 1,024 bytes for the whole key.


@frozen(kw_only=True)
class ArchiveSettings:
    """Settings for keeping the archive in an S3-compatible bucket instead of on every member."""

    bucket: str = setting(
        "",
        doc="the S3 bucket for archived messages; by default every member keeps them in its data "
        "directory; must be the same on all members",
    )
    prefix: str = setting(
        "",
        doc="the path in the bucket below which this cluster's objects are stored; must be the "
        "same on all members",
    )
    endpoint: str = setting(
        "", doc="the http:// or https:// URL of an S3-compatible server; defaults to Amazon S3"
    )
    virtual_hosted: bool = setting(
        False,
        doc="put the bucket's name before the endpoint's host name instead of in the path; "
        "Aliyun OSS and Tencent COS are recognised without this",
    )
    region: str = setting("", doc="the bucket's region; defaults to AWS_REGION, or to us-east-1")
    ca_file: str = setting("", doc="the PEM file of an additional CA to trust for the endpoint")
    credentials_file: str = setting(
        "",
        doc="a file with aws_access_key_id and aws_secret_access_key, which is read again for "
        "each request; by default they come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    )
    instance_credentials: bool = setting(
        False,
        doc="obtain credentials from the platform: a web identity token, the container's "
        "credentials endpoint or the instance metadata service",
    )
    timeout_s: int = setting(10, doc="how long the server may be silent, except in an upload, in s")
    upload_timeout_s: int = setting(120, doc="the time limit for each 64 MiB of an upload, in s")
    keep_unused_s: int = setting(
        7 * 86_400,
        doc="how long an object stays in the bucket after it has expired or was replaced, in s; a "
        "backup can be restored for this long",
    )

    def __attrs_post_init__(self) -> None:
        if self.bucket and not _BUCKET.fullmatch(self.bucket):
            raise ValueError(
                "bucket: expected only the bucket's name, with 3 to 63 lower-case letters, digits, "
                "'.' and '-', such as 'dledger-archive'"
            )
        if len(self.prefix) > PREFIX_LENGTH_MAX or not _PREFIX.fullmatch(self.prefix):
            raise ValueError(
                f"prefix = {self.prefix!r}: expected a relative path of up to {PREFIX_LENGTH_MAX} "
                "letters, digits, '.', '_', '-' and '/', such as 'production/europe'"
            )
        if self.endpoint and not _is_server_url(self.endpoint):
            raise ValueError(
                "endpoint: expected a URL without a user, a password or a query, such as "
                "'https://s3.example.com:9000'"
            )
        if self.virtual_hosted and not self.virtual_endpoint:
            raise ValueError(
                "virtual_hosted needs an endpoint with a host name and without a path, such as "
                "'https://s3.example.com'"
            )
        if self.region and not _REGION.fullmatch(self.region):
            raise ValueError(f"region = {self.region!r}: expected a name such as 'eu-west-1'")
        if self.credentials_file and self.instance_credentials:
            raise ValueError("set either credentials_file or instance_credentials, not both")
        for name in ("prefix", "endpoint", "credentials_file", "instance_credentials"):
            if getattr(self, name) and not self.bucket:
                raise ValueError(f"{name} is set, but bucket is not")

    @property
    def virtual_endpoint(self) -> str:
        """The endpoint with the bucket in its host name, or "" if it cannot have that form."""
        url = urlsplit(self.endpoint)
        if not url.hostname or _IP_ADDRESS.fullmatch(url.hostname) or url.path.strip("/"):
            return ""
        return f"{url.scheme}://{self.bucket}.{url.netloc}"


def _is_server_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        has_server = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:
        return False
    return has_server and re.fullmatch(r"[A-Za-z0-9._:/\[\]-]+", text) is not None


@frozen(kw_only=True)
class Credentials:
    """The keys that sign requests."""

    access_key_id: str = field(repr=False)
    secret_access_key: str = field(repr=False)
    session_token: str = field(repr=False)


def read_credentials(settings: ArchiveSettings, environ: Mapping[str, str]) -> Credentials | None:
    """Return the configured credentials, or None if they are to come from the platform.

    **Blocks** while reading the file. **Raises** ValueError if they are missing or malformed.
    """
    if settings.instance_credentials:
        return None
    names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"]
    if settings.credentials_file:
        source = f"archive.credentials_file {settings.credentials_file}"
        values, names = _read_profile(settings.credentials_file), [name.lower() for name in names]
        advice = ""
    else:
        source, values = "the environment", environ
        advice = "; set it, or set archive.credentials_file or archive.instance_credentials"
    key_id, secret, token = (values.get(name, "").strip() for name in names)
    for name, value in zip(names, (key_id, secret, token or "-"), strict=True):
        if not value:
            raise ValueError(f"archive.bucket is set, but {source} has no {name}{advice}")
        if not _CREDENTIAL.fullmatch(value):
            raise ValueError(f"{name} in {source} may contain only printable ASCII without spaces")
    return Credentials(access_key_id=key_id, secret_access_key=secret, session_token=token)


def _read_profile(path: str) -> Mapping[str, str]:
    """Read the default profile of a file in AWS's format. The section header is optional."""
    parser = configparser.ConfigParser(
        interpolation=None, strict=False, inline_comment_prefixes=("#", ";")
    )
    try:
        parser.read_string("[default]\n" + read_text(Path(path)))
        return {name: value.strip("\"'") for name, value in parser["default"].items()}
    except OSError as error:
        problem = error.strerror
    except ValueError as error:
        problem = str(error)
    except configparser.ParsingError as error:  # Its message quotes the file.
        problem = f"line {error.errors[0][0] - 1}: expected lines such as 'aws_access_key_id = ...'"
    raise ValueError(f"cannot read archive.credentials_file {path}: {problem}")
