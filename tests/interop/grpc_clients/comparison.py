"""Compares the responses of two proxies, field by field."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from attrs import frozen

ABSENT = "absent"
VARYING = re.compile(r".*\.((receipt|recall)_handle|(store|delivery)_timestamp|store_host)")
"""The fields with opaque values, times or addresses, for which only presence is compared."""

JAVA_TRACES = re.compile(
    r"^(org\.apache\.[\w.]+Exception: )+|\nFor more information, .*|\nSee https.*"
)
"""Matches Java class names and links to Apache's site, which our messages omit."""


@frozen
class Intended:
    """An intended difference. The first three fields are regular expressions for a full match."""

    case: str
    field: str
    ours: str
    reason: str


def compare(
    apache: Mapping[str, Any], ours: Mapping[str, Any], intended: Sequence[Intended]
) -> list[str]:
    """Return the unintended differences, and the intended differences that did not occur.

    If the status code differs, the rest of that response is not compared.
    """
    problems, unused = [], list(intended)
    for case in sorted(apache.keys() | ours.keys()):
        theirs = dict(fields([_without_followers(response) for response in apache.get(case, ())]))
        our_fields = dict(fields(ours.get(case)))
        for field in sorted(theirs | our_fields, key=lambda name: (name != ".0.status.code", name)):
            wanted, found = (
                JAVA_TRACES.sub("", theirs.get(field, ABSENT)),
                our_fields.get(field, ABSENT),
            )
            if wanted == found:
                continue
            rules = [
                rule
                for rule in intended
                if all(
                    map(
                        re.fullmatch,
                        (rule.case, rule.field, rule.ours),
                        (case, field, found),
                        strict=True,
                    )
                )
            ]
            unused = [rule for rule in unused if rule not in rules]
            if not rules:
                problems.append(f"{case}: {field}: Apache's {wanted!r:.200}, ours {found!r:.200}")
            if field == ".0.status.code":
                break
    return problems + [f"intended, but not found: {rule.case}: {rule.field}" for rule in unused]


def _without_followers(response: dict[str, Any]) -> dict[str, Any]:
    """Remove the queues that Apache's routes repeat for each follower, which clients ignore."""
    queues = [queue for queue in response.get("message_queues", ()) if "id" not in queue["broker"]]
    return response | {"message_queues": queues} if queues else response


def fields(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield paths such as `.0.entries.1.status.code` with their values."""
    if value and isinstance(value, dict | list):
        for name, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from fields(child, f"{path}.{name}")
    else:
        yield path, "present" if value and VARYING.fullmatch(path) else str(value)
