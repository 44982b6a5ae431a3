"""Settings that an operator changes while the broker runs.

A change is validated as a whole, saved to `settings.json`, and then in force. It applies to this
member, as in RocketMQ; the handler passes it on to the other members of the group. After a restart,
changes override the configuration file; an empty value returns a setting to the file.

See also: the settings and their limits (`config`), the request (`admin.settings`).
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import structlog
from attrs import define, evolve, field, frozen

from dledger_py.broker.errors import InvalidParameter, NotPermitted
from dledger_py.broker.settings.apache import COMBINED, INSTEAD, MEANINGS
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.runtime.host import Host
from dledger_py.runtime.text_files import NotText, decode_text
from dledger_py.storage import FileSystem
from dledger_py.storage.files import replace_file

log = structlog.get_logger()

FILE_NAME: Final = "settings.json"
FILE_BYTES_MAX: Final = 64 * 1024


def _flag(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError("true or false is expected")
    return text.lower() == "true"


def _number(text: str) -> int:
    if not text.removeprefix("-").isdecimal() or len(text) > 18:
        raise ValueError("a whole number is expected")
    return int(text)


@frozen
class Changeable:
    """The field of `BrokerConfig` for a setting of RocketMQ, and the parser of its text."""

    field: str
    read: Callable[[str], Any]


CHANGEABLE: Final[Mapping[str, Changeable]] = {
    "autoCreateSubscriptionGroup": Changeable("auto_create_groups", _flag),
    "autoCreateTopicEnable": Changeable("auto_create_topics", _flag),
    "defaultTopicQueueNums": Changeable("default_topic_queues", _number),
    "diskFloorBytes": Changeable("disk_floor_bytes", _number),
    "enableMixedMessageType": Changeable("mixed_topics", _flag),
    "enableTopicMessageTypeCheck": Changeable("check_message_types", _flag),
    "fileReservedTime": Changeable("retention_hours", _number),
    "maxMessageSize": Changeable("max_message_bytes", _number),
    "retentionBytes": Changeable("retention_bytes", _number),
    "transactionCheckInterval": Changeable("transaction_check_interval_ms", _number),
    "transactionCheckMax": Changeable("transaction_check_max", _number),
    "transactionTimeOut": Changeable("transaction_timeout_ms", _number),
    "useServerSideResetOffset": Changeable("server_side_reset", _flag),
}

HINTS: Final[Mapping[str, str]] = {
    "brokerId": "the members of a group elect who leads",
    "brokerPermission": "wipeWritePerm takes a group out of the routes of sends",
    "brokerRole": "the members of a group elect who leads",
    "flushDiskType": "an acknowledgement must have the same meaning all the time",
}
"""Advice for settings that `settings.apache` does not explain."""


def _why_not(name: str) -> str:
    """Why this setting cannot be changed while the broker runs, and what to do."""
    if name in HINTS:
        return HINTS[name]
    meaning = MEANINGS.get(name)
    setting = meaning.setting if meaning is not None else COMBINED.get(name)
    if setting:
        return f"change {setting} in the configuration file, and restart the members one by one"
    for each in INSTEAD:
        if each.keys.fullmatch(name):
            return each.reason
    return f"these can be: {', '.join(CHANGEABLE)}"


@define(eq=False, kw_only=True)
class LiveSettings:
    """The settings in force. One task at a time may call `change`."""

    start: BrokerConfig
    """The configuration of file, environment and command line."""
    files: FileSystem
    host: Host
    changed: dict[str, str] = field(factory=dict, init=False)
    """Settings that differ from it, by RocketMQ's names."""
    config: BrokerConfig = field(init=False)
    _told: list[Callable[[BrokerConfig], None]] = field(factory=list, init=False)

    def __attrs_post_init__(self) -> None:
        self.config = self.start
        # One by one: a setting of another release must not prevent the start.
        for name, text in self._load().items():
            try:
                self.config = self.with_changes({**self.changed, name: text})
                self.changed[name] = text
            except (InvalidParameter, NotPermitted) as error:
                log.warning("settings.passed_over", setting=name, reason=error.remark)
        if self.changed:
            log.info("settings.changed_before", **self.changed)

    def on_change(self, told: Callable[[BrokerConfig], None]) -> None:
        """Call `told` with the settings after every change."""
        self._told.append(told)

    async def change(self, changes: Mapping[str, str]) -> None:
        """Change settings; an empty value restores that of the configuration file.

        **Durability**: durable on return. **Raises** NotPermitted, InvalidParameter, OSError: then
        nothing was changed.
        """
        changed = self._merged(changes)
        config = self.with_changes(changed)
        content = msgspec.json.encode(dict(sorted(changed.items())))
        directory = str(self.start.data_dir)
        await self.host.run_in_thread(
            lambda: replace_file(self.files, directory, FILE_NAME, content)
        )
        self.changed, self.config = changed, config
        log.info("settings.changed", **changes)
        for told in self._told:
            told(config)

    def with_changes(self, changed: Mapping[str, str]) -> BrokerConfig:
        """The configuration with these changes. **Raises** NotPermitted, InvalidParameter."""
        values: dict[str, Any] = {}
        for name, text in changed.items():
            known = CHANGEABLE.get(name)
            if known is None:
                raise NotPermitted(
                    f"{name!r:.80} cannot be changed while the broker runs; {_why_not(name)}"
                )
            try:
                values[known.field] = known.read(text)
            except ValueError as error:
                raise InvalidParameter(f"{name} = {text!r:.40}: {error}") from error
        try:
            return evolve(self.start, **values)
        except ValueError as error:
            raise InvalidParameter(str(error)) from error

    def _merged(self, changes: Mapping[str, str]) -> dict[str, str]:
        merged = {**self.changed, **changes}
        return {name: text for name, text in merged.items() if text or name not in CHANGEABLE}

    def _load(self) -> dict[str, str]:
        directory = str(self.start.data_dir)
        try:
            file = self.files.open(f"{directory}/{FILE_NAME}")
        except OSError:
            return {}  # no setting was ever changed
        try:
            text = decode_text(file.pread(FILE_BYTES_MAX, 0))
            return msgspec.json.decode(text, type=dict[str, str])
        except (OSError, msgspec.MsgspecError, NotText) as error:
            log.warning("settings.unreadable", file=FILE_NAME, reason=str(error))
            return {}
        finally:
            file.close()
