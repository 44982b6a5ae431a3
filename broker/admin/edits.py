"""Applies a tool's change of a topic or consumer group to the settings as they are now.

A tool reads a definition, changes some settings and sends all of them back, together with the
*base* that it read. Only the settings that differ from the base are taken from the request, so a
change that another request has made meanwhile is kept. If both have given one setting different
values, the later request is refused.

See also: `versions` covers a change that is still in flight, and docs/decisions/request-versions.md
gives the reasons.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import evolve, fields, frozen

from dledger_py.broker.errors import IllegalOperation
from dledger_py.broker.state.attributes import Change
from dledger_py.broker.state.commands.versions import Subject
from dledger_py.broker.state.tables import Tables
from dledger_py.remoting.commands.groups import GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.retention_rules import RetentionRule
from dledger_py.remoting.commands.topics import TopicConfig
from dledger_py.remoting.commands.versions import NO_BASE, overtaken_remark
from dledger_py.remoting.wire.schema import wire_name

_RULE_KEYS: Final = tuple(RetentionRule().attributes())
"""The attributes that count as one setting, because a mixture of two rules is a third rule."""


@frozen
class Edit[ConfigT: (TopicConfig, GroupConfig)]:
    """A request for a definition that has been changed or created since the tool read it."""

    subject: Subject
    base: ConfigT | None
    """The settings that the tool read, or None if it meant to create the definition."""
    current: ConfigT

    def settings(self, requested: ConfigT) -> ConfigT:
        """Return the settings to store, with the request's attributes.

        **Raises** IllegalOperation if the other request has changed the same setting.
        """
        kept = {}
        for field in fields(type(requested)):
            new, current = getattr(requested, field.name), getattr(self.current, field.name)
            if field.name == "attributes" or new == current:
                continue
            if self.base is not None and new == getattr(self.base, field.name):
                kept[field.name] = current
            elif self.base is None or current != getattr(self.base, field.name):
                raise _overtaken(self.subject, f"set {wire_name(field)} to {current}")
        return evolve(requested, **kept)

    def attribute_changes(self, changes: Sequence[Change]) -> tuple[Change, ...]:
        """Return the changes that are still to be made. **Raises** like `settings`."""
        base = self.base.attributes if self.base else {}
        current, new = self.current.attributes, {**base, **dict(changes)}
        for key, _value in changes:
            keys = _RULE_KEYS if key in _RULE_KEYS else (key,)
            if _values(current, keys) not in (_values(base, keys), _values(new, keys)):
                setting = "its retention rule" if key in _RULE_KEYS else f"the attribute {key}"
                raise _overtaken(self.subject, f"changed {setting}")
        return tuple(change for change in changes if current.get(change[0]) == base.get(change[0]))


def find_edit[ConfigT: (TopicConfig, GroupConfig)](
    state: Tables, subject: Subject, base_text: str | None, current: ConfigT | None
) -> Edit[ConfigT] | None:
    """Compare a request's base with the `current` settings. None means that it applies as it is.

    A definition that was created automatically is not a user's change, so a creation replaces it.

    **Raises** IllegalOperation if the definition has been deleted, and MalformedBody.
    """
    if base_text is None:
        return None
    if base_text == NO_BASE:
        is_defined = state.change_times.get(*subject) is not None
        return Edit(subject, None, current) if current is not None and is_defined else None
    if current is None:
        raise _overtaken(subject, "deleted it")
    base = decode_body(type(current), base_text.encode())
    return None if base == current else Edit(subject, base, current)


def _values(attributes: Mapping[str, str | None], keys: Sequence[str]) -> list[str | None]:
    return [attributes.get(key) for key in keys]


def _overtaken(subject: Subject, change: str) -> IllegalOperation:
    kind, name = subject
    return IllegalOperation(overtaken_remark(f"the {kind} {name!r}", change))
