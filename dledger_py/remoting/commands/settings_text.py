"""The text format for reading and changing settings: one `key=value` pair per line.

This is a small subset of Java's properties syntax. It supports comments, spaces around the key, and
`=` or `:` as the separator. It does not support line continuations or Unicode escapes, which
RocketMQ's servers never use.
"""

from collections.abc import Mapping

from dledger_py.remoting.commands.json_bodies import MalformedBody


def encode_settings(settings: Mapping[str, object]) -> bytes:
    """Encode the settings, sorted by key. Booleans are written in lower case, as in Java."""
    lines = (f"{key}={_format_value(value)}\n" for key, value in sorted(settings.items()))
    return "".join(lines).encode()


def decode_settings(body: bytes) -> dict[str, str]:
    """Parse settings into a dictionary. If a key is repeated, its last value is used.

    **Raises** MalformedBody if the body is not UTF-8 or a line has no separator.
    """
    try:
        lines = body.decode().splitlines()
    except UnicodeDecodeError as error:
        raise MalformedBody(f"the settings are not valid UTF-8: {error}") from error
    settings = {}
    for line in map(str.strip, lines):
        if not line or line[0] in "#!":
            continue
        separators = [position for position in (line.find("="), line.find(":")) if position > 0]
        if not separators:
            raise MalformedBody(f"invalid settings line {line[:60]!r} (expected key=value)")
        at = min(separators)
        settings[line[:at].rstrip()] = line[at + 1 :].lstrip()
    return settings


def _format_value(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
