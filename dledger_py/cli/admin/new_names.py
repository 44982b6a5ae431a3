"""Keeps the commands that create or update a definition from creating a misspelt one."""

import re
from collections.abc import Collection
from typing import Final

from dledger_py.cli.terminal.confirmation import confirm
from dledger_py.cli.terminal.output import hint
from dledger_py.values.similar_names import similar_names

LABEL_LENGTH_MAX: Final = 2
"""Words of up to this length tell parallel names apart, as in `orders-eu` and `orders-us`."""

TWO_SLIPS_LENGTH_MIN: Final = 8
"""Shorter words that differ in two letters are often different words, like import and export."""

_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+")


def confirm_new_name(noun: str, name: str, existing: Collection[str], *, ask: bool) -> str | None:
    """Return the existing name that is most like a new one, if any is close, and suggest it.

    With *ask*, exit unless the operator confirms a name that looks like a misspelling.
    """
    if name in existing:  # Another broker group has it.
        return None
    intended = min((other for other in existing if is_misspelling(name, other)), default=None)
    similar = intended or next(iter(similar_names(name, existing)), None)
    if similar is not None:
        hint(f"{noun} {name!r} is new; did you mean {similar!r}?")
    if intended is not None and ask:
        confirm(f"Create {name!r}?", purpose=f"create the {noun} {name!r}")
    return similar


def is_misspelling(name: str, other: str) -> bool:
    """Check whether two names differ only in case, in separators, or by a slip of the fingers.

    Names that differ in a number or in a short label are taken to be deliberate.
    """
    if abs(len(name) - len(other)) > TWO_SLIPS_LENGTH_MIN:  # This saves time in long lists.
        return False
    words, other_words = ([word.lower() for word in _WORD.findall(text)] for text in (name, other))
    if [*filter(str.isdecimal, words)] != [*filter(str.isdecimal, other_words)]:
        return False
    if "".join(words) == "".join(other_words):
        return True
    different = set(words) ^ set(other_words)
    if all(len(word) <= LABEL_LENGTH_MAX for word in different):
        return False
    slips = 2 if min(map(len, different)) >= TWO_SLIPS_LENGTH_MIN else 1
    return _is_within("".join(words), "".join(other_words), slips)


def _is_within(left: str, right: str, slips: int) -> bool:
    """Check whether this many added, omitted, wrong or swapped letters explain the difference."""
    while left and right and left[0] == right[0]:
        left, right = left[1:], right[1:]
    if left == right or not slips:
        return left == right
    remainders = [(left[1:], right), (left, right[1:]), (left[1:], right[1:])]
    if left[:2] == right[1::-1]:
        remainders.append((left[2:], right[2:]))
    return any(_is_within(*pair, slips - 1) for pair in remainders)
