"""Describes a member's problems with the broker group's settings, for `dledger health`."""

from collections.abc import Iterator

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.leadership.profile import profile_of
from dledger_py.broker.settings.agreement import CAUTIOUS_SETTINGS
from dledger_py.broker.settings.live import FILE_NAME, ROCKETMQ_NAMES
from dledger_py.broker.state.feature_level import SETTINGS


def settings_report(broker: BrokerContext) -> dict[str, str]:
    """Return the keys for the runtime table. RocketMQ does not have them.

    A difference is only a note, because every rolling change of the configuration causes one.
    """
    problems, notes = [], []
    if broker.settings.is_file_unreadable:
        if broker.state.feature_level.has(SETTINGS):
            notes.append(f"its {FILE_NAME} is unreadable; delete that file, and restart the member")
        else:
            problems.append(
                f"its {FILE_NAME} is unreadable; repeat your changes with updateBrokerConfig"
            )
    if broker.leadership.leads:
        problems += _unknown_limits(broker)
        notes += _differences(broker)
        if warning := broker.settings.unfinished_warning():
            notes.append(warning)
    return {
        "settingsProblems": " | ".join(problems),
        "settingsNotes": " | ".join(notes),
        "groupSettings": " ".join(map("=".join, broker.settings.of_group().items())),
    } | profile_of(broker).to_runtime()


def _unknown_limits(broker: BrokerContext) -> Iterator[str]:
    settings = broker.settings
    if not settings.unknown_limits:
        return
    if not (silent_voters := settings.agreement().silent_voters()):
        names = ", ".join(sorted(ROCKETMQ_NAMES[name] for name in settings.unknown_limits))
        yield (
            f"it does not enforce {names}, because an unreadable {FILE_NAME} may have raised "
            "them; set each of them with updateBrokerConfig, if only to an empty value"
        )
    elif settings.is_survey_late:
        yield (
            f"it does not enforce its retention limits until {', '.join(silent_voters)} has "
            "reported its settings; start that member, or remove it"
        )


def _differences(broker: BrokerContext) -> Iterator[str]:
    agreement = broker.settings.agreement()
    applying = agreement.values_of(broker.config.node)
    for name, by_member in agreement.differences().items():
        is_flag = isinstance(getattr(broker.config, name, None), bool)
        values = ", ".join(
            f"{node}: {str(bool(value)).lower() if is_flag else value}"
            for node, value in by_member.items()
        )
        text = f"its group's members disagree about {name} ({values})"
        if name in CAUTIOUS_SETTINGS:
            text += f", so the most cautious value, {applying[name]}, applies"
        text += "; give them the same configuration"
        if name in ROCKETMQ_NAMES:
            text += f", or set {ROCKETMQ_NAMES[name]} with updateBrokerConfig"
        yield text
