"""Parses and formats sizes, such as `4096`, `1.5MiB` or `20 GB`."""

import re
from typing import Final

from dledger_py.values.numbers import NUMBER, NUMBER_MAX, cleaned, read_number

_BINARY_UNITS: Final = {"B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
_UNITS: Final = {**_BINARY_UNITS, "kB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}
_UNIT_BYTES: Final = {
    **dict.fromkeys(("", "byte", "bytes"), 1),
    **{unit.lower(): size for unit, size in _UNITS.items()},
    **{unit[:2].lower(): size for unit, size in _BINARY_UNITS.items()},  # Kubernetes writes `Gi`.
}
_PREFIXES: Final = ("k", "m", "g", "t")

_SIZE: Final = re.compile(rf"([+-]?)({NUMBER}) ?([A-Za-z]*)")


def parse_size(value: str | float, *, least: int = 1, most: int = NUMBER_MAX) -> int:
    """Return the number of bytes in a size. A number without a unit is a number of bytes.

    **Raises** ValueError if the text is ambiguous, is not a size, or is out of range.
    """
    text = cleaned(value)
    match = _SIZE.fullmatch(text)
    if match and match[3].lower() in _PREFIXES:
        number, prefix = match[2], match[3].upper()
        raise ValueError(
            f"{text!r} is ambiguous, because {match[3]!r} can mean a power of 1000 or of 1024; "
            f"write {number}{prefix}B or {number}{prefix}iB"
        )
    if not match or match[3].lower() not in _UNIT_BYTES:
        raise ValueError(f"{text!r} is not a valid size; use a value such as 512KiB, 20GiB or 1TB")
    unit_bytes = _UNIT_BYTES[match[3].lower()]
    size = read_number(match[2], text, "never" if unit_bytes == 1 else "possible") * unit_bytes
    if unit_bytes == 1 and size.denominator != 1:
        raise ValueError(f"{text!r} is not a whole number of bytes; add a unit such as MiB")
    size_bytes = -int(size) if match[1] == "-" else int(size)
    if size_bytes < least:
        raise ValueError(f"{text!r} is too small; the minimum is {format_size(least, exact=True)}")
    if size_bytes > most:
        raise ValueError(f"{text!r} is too large; the maximum is {format_size(most, exact=True)}")
    return size_bytes


def format_size(size_bytes: int, *, exact: bool = False) -> str:
    """Format a size, such as `10 MB` or `1.4 GiB`.

    A round size appears in the unit in which it is round, as it was probably typed. Any other size
    is rounded, unless `exact` is set. `parse_size` reads an exact form back as the same size.
    """
    if size_bytes < 0:
        return f"-{format_size(-size_bytes, exact=exact)}"
    forms = [
        (f"{size_bytes / size:g}", unit)
        for unit, size in _UNITS.items()
        if size <= max(1, size_bytes) < 1024 * size and not size_bytes * 10 % size
    ]
    if short_forms := [form for form in forms if len(form[0]) <= 4]:
        return " ".join(min(short_forms, key=lambda form: len(form[0])))
    if exact:
        size, unit = max((size, unit) for unit, size in _UNITS.items() if not size_bytes % size)
        return f"{size_bytes // size} {unit}"
    unit = list(_BINARY_UNITS)[min((size_bytes.bit_length() - 1) // 10, len(_BINARY_UNITS) - 1)]
    number = size_bytes / _BINARY_UNITS[unit]
    return f"{number:.{1 if number < 10 else 0}f}".removesuffix(".0") + f" {unit}"
