"""Loads the declarations of all requests, and looks them up by code."""

import importlib
import pkgutil
from collections.abc import Mapping
from typing import Any

from dledger_py.remoting import commands
from dledger_py.remoting.wire.schema import _VARIANTS, Request, RequestVariant


def import_commands() -> None:
    """Import every module in `commands`, so that all requests are registered."""
    for module in pkgutil.iter_modules(commands.__path__):
        importlib.import_module(f"{commands.__name__}.{module.name}")


def find_request_variant(code: int) -> RequestVariant | None:
    """Return the variant that is registered for a code, or None if the code is unknown."""
    return _VARIANTS.get(code)


def decode_request(code: int, fields: Mapping[str, str]) -> Request[Any]:
    """Decode `fields` as the request class that is registered for `code`.

    **Raises** MalformedHeader if a field is missing or invalid, and KeyError if the code is
    unknown.
    """
    result: Request[Any] = _VARIANTS[code].decode(fields)
    return result
