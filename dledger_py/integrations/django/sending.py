"""The project's client, which the `DLEDGER` setting configures, and sending after a commit."""

import inspect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.db import transaction

from dledger_py.client.bodies import NO_JSON, encode_body
from dledger_py.client.shared import SharedClient
from dledger_py.client.sync import Client
from dledger_py.readers.environment import NAME_SERVER_VARIABLES, first_set
from dledger_py.values.cluster_urls import ClusterUrl, is_url

KEYS: Final = ("NAME_SERVERS", "ACCESS_KEY", "SECRET_KEY", "CREDENTIALS_FILE", "TLS", "TIMEOUT_S")
"""The arguments of `connect` that mean the same to a web process and to a worker."""

_SEND: Final = inspect.signature(Client.send)

_clients: dict[None, SharedClient] = {}
"""It has at most one item. Threads that race to create it agree through `setdefault`."""


def get_client() -> Client:
    """Return the blocking client that all threads share. It connects on first use in each process.

    **Raises** ImproperlyConfigured if the `DLEDGER` setting is invalid, or if neither it nor the
    environment specifies a cluster.
    """
    return _clients.get(None) or _clients.setdefault(None, SharedClient(**connect_arguments()))


def send_on_commit(
    topic: str,
    body: bytes | str | None = None,
    *,
    json: object = NO_JSON,
    using: str | None = None,
    robust: bool = False,
    **options: Any,
) -> None:
    """Send a message after the current transaction commits, or immediately if there is none.

    Nothing is sent if the transaction or the enclosing savepoint is rolled back. The body is
    encoded by this call, so a later change to *json* has no effect.

    - *using*: the alias of the database.
    - *robust*: log a failure of the send, instead of raising it where the transaction commits.
    - *options*: the other arguments of `Client.send`.

    **Raises** TypeError or ValueError if the body cannot be encoded or an option is unknown, and
    ImproperlyConfigured like `get_client`.

    **Durability**: the message is lost if the process dies between the commit and the send.
    """
    client, encoded = get_client(), encode_body(body, json)
    _SEND.bind(client, topic, encoded, **options)

    def send() -> None:
        client.send(topic, encoded, **options)

    transaction.on_commit(send, using=using, robust=robust)


def read_setting() -> dict[str, Any]:
    """Return a copy of the `DLEDGER` setting. **Raises** ImproperlyConfigured."""
    setting = getattr(settings, "DLEDGER", {})
    if not isinstance(setting, Mapping):
        raise ImproperlyConfigured(f"DLEDGER must be a dict, not {type(setting).__name__}")
    if unknown := [key for key in setting if key not in KEYS]:
        raise ImproperlyConfigured(
            f"DLEDGER has the unknown key {unknown[0]!r}; its keys are {', '.join(KEYS)}"
        )
    text = setting.get("NAME_SERVERS")
    if isinstance(text, str) and is_url(text):
        try:
            url = ClusterUrl.parse(text)
        except ValueError as error:
            raise ImproperlyConfigured(f'DLEDGER["NAME_SERVERS"]: {error}') from None
        # Django's error reports list the settings, and a `ClusterUrl` hides its secret there.
        settings.DLEDGER = setting = {**setting, "NAME_SERVERS": url}
    return {key: value for key, value in setting.items() if value is not None}


def connect_arguments() -> dict[str, Any]:
    """Return the arguments of `connect` for the project. **Raises** ImproperlyConfigured."""
    setting = read_setting()
    if not setting.get("NAME_SERVERS", first_set(*NAME_SERVER_VARIABLES)):
        raise ImproperlyConfigured(
            "the name servers are not set; set the environment variable DLEDGER_URL, or add "
            'DLEDGER = {"NAME_SERVERS": "127.0.0.1:9876"} to the settings'
        )
    return {key.lower(): value for key, value in setting.items()}


def _forget_client(*, setting: str, **_arguments: object) -> None:
    if setting == "DLEDGER" and (client := _clients.pop(None, None)):
        client.close()


setting_changed.connect(_forget_client)

if settings.configured:  # Hide the secret of a URL before the first request can fail.
    with suppress(ImproperlyConfigured):
        read_setting()
