"""The settings of topics and consumer groups that the console shows and changes.

To add a setting, add an entry to `topic_settings` or `GROUP_SETTINGS`. The form, the preview, the
log entry and the summary on the topic's or group's page are all derived from these tables.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from attrs import Factory, frozen

from dledger_py.admin import retention
from dledger_py.admin.definitions import retry_policies, units
from dledger_py.admin.definitions.definition_files import Settings
from dledger_py.console.checks import Rejected
from dledger_py.console.storage import DefaultRetention
from dledger_py.remoting.commands.attribute_names import (
    CLEANUP_POLICY,
    LITE_EXPIRATION,
    MESSAGE_TYPE,
    QUOTA_BYTES_ATTRIBUTE,
    QUOTA_MESSAGES_ATTRIBUTE,
)
from dledger_py.remoting.commands.queue_lists import QUEUES_MAX
from dledger_py.remoting.commands.retention_rules import COMPACTION, RetentionRule, parse_rule
from dledger_py.values.counts import format_count, parse_count
from dledger_py.values.durations import format_duration, parse_duration
from dledger_py.values.sizes import format_size, parse_size

INT32_MAX: Final = 2**31 - 1


@frozen(kw_only=True)
class Setting:
    """One setting. Its value is JSON, unless the setting is an attribute, whose value is text."""

    key: str
    """The name of the setting in the protocol, or the name of the attribute."""
    label: str
    hint: str = ""
    default: str = ""
    """The value for a new topic, and the meaning of an attribute that is not set."""
    choices: Mapping[str, str] = Factory(dict)
    is_attribute: bool = False

    @property
    def stored_keys(self) -> tuple[str, ...]:
        """The settings or attributes that hold the value."""
        return (self.key,)

    def text_in(self, settings: Settings) -> str:
        if self.is_attribute:
            return str(settings["attributes"].get(self.key, self.default))
        return json.dumps(settings[self.key])

    def display(self, text: str) -> str:
        return self.choices.get(text, text or "not set")

    def changed(self, settings: Settings, text: str) -> Settings:
        """Return *settings* with this value replaced. **Raises** Rejected if *text* is invalid."""
        if text == self.text_in(settings):
            return settings
        try:
            return self._with_text(settings, text)
        except ValueError as error:
            raise Rejected(f"“{self.label}”: {error}.") from None

    def _with_text(self, settings: Settings, text: str) -> Settings:
        if not self.is_attribute:
            return {**settings, self.key: self._parse(text)}
        attributes = dict(settings["attributes"])
        if text:
            attributes[self.key] = str(self._parse(text))
        else:
            attributes.pop(self.key, None)
        return {**settings, "attributes": attributes}

    def _parse(self, text: str) -> Any:
        """**Raises** ValueError if *text* is invalid."""
        if self.choices and text not in self.choices:
            raise ValueError(f"{text[:60]!r} is not one of: {', '.join(self.choices.values())}")
        if not self.is_attribute:
            return json.loads(text)
        if "," in text:  # Commas separate the attributes in a request.
            raise ValueError(f"{text[:60]!r} must not contain a comma")
        return text


@frozen(kw_only=True)
class CountSetting(Setting):
    """A whole number."""

    least: int = 0
    most: int = INT32_MAX

    def text_in(self, settings: Settings) -> str:
        text = super().text_in(settings)
        return format_count(int(text)) if text.isdecimal() else text

    def _parse(self, text: str) -> int:
        return parse_count(text, least=self.least, most=self.most)


@frozen(kw_only=True)
class SizeAttribute(Setting):
    """An attribute that is a number of bytes, and that is shown and entered with a unit."""

    is_attribute: bool = True

    def text_in(self, settings: Settings) -> str:
        text = super().text_in(settings)
        return format_size(int(text), exact=True) if text.isdecimal() else text

    def _parse(self, text: str) -> int:
        return parse_size(text)


@frozen(kw_only=True)
class MinutesAttribute(Setting):
    """An attribute that is a number of minutes or -1, and that is shown as a duration."""

    is_attribute: bool = True
    most: int

    def text_in(self, settings: Settings) -> str:
        text = super().text_in(settings)
        return format_duration(int(text), "m") if text.isdecimal() else text

    def _parse(self, text: str) -> int:
        minutes = parse_duration(text, "m")
        if not -1 <= minutes <= self.most:
            raise ValueError(f"{text!r} is not between 0 and {format_duration(self.most, 'm')}")
        return minutes


@frozen(kw_only=True)
class RetryPolicySetting(Setting):
    """A consumer group's retry policy, which is shown and entered as its delays."""

    def text_in(self, settings: Settings) -> str:
        return retry_policies.format_policy(settings[self.key])

    def display(self, text: str) -> str:
        return f"{text} (the brokers' delay levels)" if text == retry_policies.DEFAULT else text

    def _parse(self, text: str) -> Any:
        return retry_policies.parse_policy(text)


@frozen(kw_only=True)
class RetentionSetting(Setting):
    """A topic's retention rule, which is stored in several attributes."""

    brokers_default: DefaultRetention

    @property
    def stored_keys(self) -> tuple[str, ...]:
        return (*RetentionRule().attributes(), CLEANUP_POLICY)

    def text_in(self, settings: Settings) -> str:
        return units.format_retention(parse_rule(settings["attributes"]))

    def display(self, text: str) -> str:
        return self.brokers_default.explain(text)

    def _with_text(self, settings: Settings, text: str) -> Settings:
        if settings["attributes"].get(CLEANUP_POLICY) == COMPACTION:
            raise Rejected("The retention of a compacted topic cannot be changed.")
        rule: RetentionRule | None = RetentionRule(compacted=True)
        if text.lower() != units.format_retention(rule):
            rule = units.parse_retention(text or units.NO_RULE)
        return {**settings, "attributes": retention.with_rule(settings["attributes"], rule)}


def quota_settings(verb: str) -> tuple[Setting, Setting]:
    """Return the two limits of a quota. *verb* says which messages they count."""
    hint = "in each broker group; leave it empty for no limit"
    return (
        CountSetting(
            key=QUOTA_MESSAGES_ATTRIBUTE,
            label=f"Quota: messages {verb}/s",
            hint=hint,
            least=1,
            is_attribute=True,
        ),
        SizeAttribute(
            key=QUOTA_BYTES_ATTRIBUTE,
            label=f"Quota: bytes {verb}/s",
            hint=f"such as 10 MiB, {hint}",
        ),
    )


_YES_NO: Final = {"true": "Yes", "false": "No"}
_TYPES: Final = ("NORMAL", "FIFO", "DELAY", "TRANSACTION", "PRIORITY", "LITE", "MIXED")

READ_QUEUES: Final = CountSetting(
    key="readQueueNums",
    label="Read queues",
    hint="the queues that consumers read, in each broker group",
    default="8",
    most=QUEUES_MAX,
)
WRITE_QUEUES: Final = CountSetting(
    key="writeQueueNums",
    label="Write queues",
    hint="the queues that producers send to, in each broker group",
    default="8",
    most=QUEUES_MAX,
)


def topic_settings(default: DefaultRetention) -> tuple[Setting, ...]:
    return (
        READ_QUEUES,
        WRITE_QUEUES,
        Setting(
            key="perm",
            label="Permission",
            default="6",
            choices={"6": "Read and write", "4": "Read only", "2": "Write only", "0": "No access"},
        ),
        Setting(
            key=MESSAGE_TYPE,
            label="Message type",
            default="NORMAL",
            choices={name: name for name in _TYPES},
            is_attribute=True,
        ),
        MinutesAttribute(
            key=LITE_EXPIRATION,
            label="Lite topic expiration",
            hint="an idle time such as 2h, for the type LITE; leave it empty for no expiration",
            most=30 * 24 * 60,
        ),
        RetentionSetting(
            key="retention",
            label="Retention",
            hint="such as “7d”, “7d, 20 GiB”, “until consumed, 30d”, “forever”, “compacted” for a "
            f"new topic, or “{units.NO_RULE}” ({default.limits})",
            default=units.NO_RULE,
            brokers_default=default,
        ),
        *quota_settings("sent"),
    )


GROUP_SETTINGS: Final = (
    Setting(key="consumeEnable", label="May consume", choices=_YES_NO),
    CountSetting(
        key="retryMaxTimes",
        label="Retries",
        hint="before a message becomes a dead letter, unless the consumer sets its own limit",
    ),
    RetryPolicySetting(
        key="groupRetryPolicy",
        label="Retry delays",
        hint="such as “10s, 1m, 5m”, whose last delay repeats, “5s to 2h, factor 2” or “default”",
    ),
    CountSetting(
        key="retryQueueNums",
        label="Retry queues",
        hint="in a new retry topic; 0 disables retries",
        most=QUEUES_MAX,
    ),
    Setting(
        key="consumeMessageOrderly",
        label="Order for gRPC consumers",
        hint="other consumers request ordered delivery themselves",
        choices=_YES_NO,
    ),
    Setting(key="consumeBroadcastEnable", label="May broadcast", choices=_YES_NO),
    Setting(
        key="notifyConsumerIdsChangedEnable",
        label="Notify consumers",
        hint="when another consumer joins or leaves",
        choices=_YES_NO,
    ),
    *quota_settings("received"),
)


def common_text(setting: Setting, by_broker: Mapping[str, Settings]) -> str | None:
    """Return the value of a setting, or None if it differs between the broker groups."""
    texts = {setting.text_in(settings) for settings in by_broker.values()}
    return texts.pop() if len(texts) == 1 else None


def describe_value(setting: Setting, by_broker: Mapping[str, Settings]) -> str:
    if (text := common_text(setting, by_broker)) is not None:
        return setting.display(text)
    return ", ".join(
        f"{setting.display(setting.text_in(settings))} on {broker}"
        for broker, settings in by_broker.items()
    )


def summarise(table: Sequence[Setting], by_broker: Mapping[str, Settings]) -> dict[str, str]:
    """Return the values to display by label, including attributes that *table* does not list."""
    keys = {key for settings in by_broker.values() for key in settings["attributes"]}
    others = [
        Setting(key=key, label=key, is_attribute=True)
        for key in sorted(keys - {key for setting in table for key in setting.stored_keys})
    ]
    return {
        setting.label: describe_value(setting, by_broker)
        for setting in (*table, *others)
        if by_broker and common_text(setting, by_broker) != ""
    }
