"""Lists this broker group's users, consumer groups and topics for comparison with other groups.

Invariants: A fingerprint contains only what should be equal in all broker groups. A topic's queue
counts and permission are therefore omitted. Testing a guess of a secret requires the cluster key.
"""

import hashlib
import heapq
import json
from collections.abc import Mapping
from functools import lru_cache
from operator import attrgetter
from typing import Final

import msgspec
from attrs import define, field, fields

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.access.users import User
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.attributes import SUPPORTED_ATTRIBUTES, Attribute, Attributes
from dledger_py.broker.state.cbor import converter, encode
from dledger_py.broker.state.commands.copies import UserCopy
from dledger_py.broker.state.group_attributes import GROUP_ATTRIBUTES
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.wire_records import PAGE_ENTRIES, group_on_wire
from dledger_py.remoting.commands.definitions import (
    GROUP,
    TOPIC,
    USER,
    Definition,
    DefinitionPage,
    Fingerprint,
    GetDefinitions,
)
from dledger_py.remoting.commands.json_bodies import plain

USER_COPY: Final = converter(UserCopy)
GROUP_COPY: Final = converter(GroupConfig)

_SETTING_NAMES: Final = [setting.name for setting in fields(GroupConfig) if setting.name != "name"]
_settings_of: Final = attrgetter(*_SETTING_NAMES)
_GROUP_DEFAULTS: Final = plain(group_on_wire(GroupConfig(name="")))


@define(eq=False)
class Catalogue:
    """Computes fingerprints on demand, and keeps them until their table changes."""

    broker: BrokerContext
    _cached: dict[str, tuple[object, dict[str, Fingerprint]]] = field(factory=dict, init=False)
    """The version of each kind's table, and the fingerprints by name."""
    _digests: dict[tuple[str, bool], str] = field(factory=dict, init=False)
    """The digests of those fingerprints, keyed by kind and whether they omit the defaults."""

    def page(self, request: GetDefinitions) -> DefinitionPage:
        """Return one page of definitions."""
        kind, state = request.kind, self.broker.state
        fingerprints, times = self._fingerprints(kind), state.change_times.by_kind.get(kind, {})
        listed = [*fingerprints, *self._deleted(kind)] if request.with_deletions else fingerprints
        page = heapq.nsmallest(PAGE_ENTRIES, (name for name in listed if name > request.after))
        return DefinitionPage(
            definitions=tuple(
                Definition(
                    name=name,
                    fingerprint=fingerprints.get(name),
                    changed_ms=times.get(name),
                    content=self._content(kind, name) if request.with_contents else b"",
                )
                for name in page
            ),
            is_last=len(page) < PAGE_ENTRIES,
            now_ms=self.broker.now_ms(),
            is_adopting=state.adoption.is_pending,
            creates_missing=self._creates_missing(kind),
        )

    def digest(self, kind: str) -> str:
        """Return a hash that ignores the definitions whose absence would not be a difference.

        It then covers the deletions instead, so that it reveals a group that has missed one.
        """
        omits_defaults = kind == TOPIC or self._creates_missing(kind)
        fingerprints, key = self._fingerprints(kind), (kind, omits_defaults)
        if key not in self._digests:
            rows = {
                name: parts for name, parts in fingerprints.items() if parts or not omits_defaults
            }
            deleted = sorted(self._deleted(kind)) if omits_defaults else []
            encoded = msgspec.json.encode((rows, deleted), order="sorted")
            self._digests[key] = hashlib.sha256(encoded).hexdigest()
        return self._digests[key]

    def has_topics(self) -> bool:
        """Check whether there is any topic that the brokers do not create for themselves."""
        return not all(map(names.is_dead_letter_topic, self._fingerprints(TOPIC)))

    def _creates_missing(self, kind: str) -> bool:
        return kind == GROUP and self.broker.config.auto_create_groups

    def _deleted(self, kind: str) -> list[str]:
        state = self.broker.state
        table = state.users if kind == USER else state.groups if kind == GROUP else state.topics
        times = state.change_times.by_kind.get(kind, {})
        return [name for name in times if table.get(name) is None]

    def _fingerprints(self, kind: str) -> dict[str, Fingerprint]:
        state = self.broker.state
        table = state.groups if kind == GROUP else state.topics
        # Deleting a name that is absent changes only the times.
        version: object = table.data_version, len(state.change_times.by_kind.get(kind, ()))
        if kind == USER:
            version = list(state.users), list(state.user_quotas.rows())
        if kind not in self._cached or self._cached[kind][0] != version:
            self._cached[kind] = version, self._compute(kind)
            self._digests = {key: old for key, old in self._digests.items() if key[0] != kind}
        return self._cached[kind][1]

    def _compute(self, kind: str) -> dict[str, Fingerprint]:
        state, config, keys = self.broker.state, self.broker.config, self.broker.guard.keys
        if kind == GROUP:
            return {group.name: _of_group(_settings_of(group)) for group in state.groups}
        if kind == USER:
            return {user.name: _of_user(self._copy_of(user), keys) for user in state.users if keys}
        return {
            topic.name: _of_topic(topic.order, topic.attributes)
            for topic in state.topics
            if not names.is_retry_topic(topic.name) and not config.is_system_topic(topic.name)
        }

    def _content(self, kind: str, name: str) -> bytes:
        if kind == USER and (user := self.broker.state.users.get(name)):
            return encode(USER_COPY.to_primitives(self._copy_of(user)))
        if kind == GROUP and (config := self.broker.state.groups.get(name)):
            return encode(GROUP_COPY.to_primitives(config))
        return b""

    def _copy_of(self, user: User) -> UserCopy:
        quotas = self.broker.state.user_quotas.by_user.get(user.name, {})
        return UserCopy(user, tuple((key, *quota) for key, quota in sorted(quotas.items())))


@lru_cache(maxsize=8192)  # One changed user must not cause all secrets to be decrypted again.
def _of_user(copy: UserCopy, keys: ClusterKeys) -> Fingerprint:
    user = copy.user
    policies = sorted(
        (*entry.key, sorted(entry.actions), sorted(entry.sources), entry.allows)
        for entry in user.entries
    )
    secret = keys.secret_fingerprint(user.name, user.encrypted_secret)
    parts = {"type": user.is_super, "status": user.enabled, "policies": policies}
    return _hashes({**parts, "secret": secret, "quotas": copy.quotas})


@lru_cache(maxsize=4096)  # Most groups and topics share their settings with many others.
def _of_group(values: tuple[object, ...]) -> Fingerprint:
    config = GroupConfig(name="", **dict(zip(_SETTING_NAMES, values, strict=True)))  # type: ignore[arg-type]
    settings = {**plain(group_on_wire(config)), "attributes": {}}
    changed = {key: value for key, value in settings.items() if value != _GROUP_DEFAULTS[key]}
    return _hashes(changed | _without_defaults(config.attributes, GROUP_ATTRIBUTES))


@lru_cache(maxsize=4096)
def _of_topic(order: bool, attributes: Attributes) -> Fingerprint:
    parts = _without_defaults(attributes, SUPPORTED_ATTRIBUTES)
    return _hashes({**parts, "order": "true"} if order else parts)


def _without_defaults(attributes: Attributes, known: Mapping[str, Attribute]) -> dict[str, str]:
    """Return the attributes that have an effect."""
    return {key: value for key, value in attributes if key in known and value != known[key].default}


def _hashes(parts: Mapping[str, object]) -> Fingerprint:
    return {
        key: hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
        for key, value in parts.items()
    }
