"""Reports problems with the settings of broker groups, and differences. It does no I/O."""

from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Final

from dledger_py.admin.records import MemberState
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.monitoring.succession import BUCKET_SETTINGS, FILE_SETTINGS, Profile

_SEVERITIES: Final = {"settingsProblems": Severity.DEGRADED, "settingsNotes": Severity.NOTE}
_RETENTION_LIMITS: Final = ("fileReservedTime", "retentionBytes")
_ADVICE: Final = (
    "if that is not intended, run `dledger admin updateBrokerConfig -c CLUSTER -k SETTING -v VALUE`"
)

Runtimes = Mapping[str, Mapping[str, str]]
"""The runtime statistics of a cluster's leaders, keyed by broker group."""


def settings_findings(members: Sequence[MemberState]) -> list[Finding]:
    """Return what the members report, and the settings in which their files differ.

    A difference is only a note, because a rollout must be able to continue.
    """
    name, differences = members[0].broker_name, _differences(members)
    notes = [
        Finding(
            severity=Severity.NOTE,
            about="settings",
            text=f"the members of {name} differ in {setting} ({values}), and each applies its "
            "own value; give them the same configuration",
            broker_name=name,
        )
        for setting, values in differences.items()
        if setting != "access.mode"  # `protection_health` compares it across all servers.
    ]
    return notes + [
        Finding(
            severity=severity,
            about="settings",
            text=f"{member.node} of {member.broker_name}{text}",
            broker_name=member.broker_name,
            node=member.node,
            address=member.address,
        )
        for member in members
        for severity, text in _problems_of(member, differences)
    ]


def differing_settings(runtimes: Runtimes) -> list[Finding]:
    """Return a note if the broker groups of a cluster have different settings."""
    texts = [
        f"{name} ({', '.join(f'{group}: {value}' for group, value in values.items())})"
        for name, values in _by_setting(runtimes).items()
        if len(set(values.values())) > 1
    ]
    text = f"settings differ between broker groups: {', '.join(texts)}; {_ADVICE}"
    return [Finding(severity=Severity.NOTE, about="settings", text=text)] if texts else []


def differing_group_counts(members: Sequence[MemberState]) -> list[Finding]:
    """Return a note for each broker group whose members have different values of `group_count`."""
    counts: dict[str, dict[str, str]] = {}
    for member in members:
        if count := member.runtime.get("groupCount"):
            counts.setdefault(member.broker_name, {})[member.node] = count
    texts = (
        ", ".join(f"{node}: {count}" for node, count in sorted(by_node.items()))
        for by_node in counts.values()
        if len(set(by_node.values())) > 1
    )
    return [
        Finding(
            severity=Severity.NOTE,
            about="settings",
            text=f"group_count differs between machines ({text}); raise it to the highest value",
        )
        for text in dict.fromkeys(texts)
    ]


def shorter_retention(runtimes: Runtimes, target: str, sources: Sequence[str]) -> list[str]:
    """Return a warning for each limit with which *target* keeps less than one of the *sources*."""
    warnings, settings = [], _by_setting(runtimes)
    for name in _RETENTION_LIMITS:
        limits = {group: int(text) or inf for group, text in settings.get(name, {}).items()}
        longest = max((g for g in sources if g in limits), key=limits.__getitem__, default=None)
        if longest and limits.get(target, inf) < limits[longest]:
            warnings.append(
                f"{target} deletes messages sooner than {longest}, because its {name} is "
                f"{settings[name][target]} instead of {settings[name][longest]}; {_ADVICE}"
            )
    keeps = settings.get("keepUnfinished", {})
    if keeps.get(target) == "false" and "true" in map(keeps.get, sources):
        warnings.append(
            f"{target} deletes unfinished messages, because its keepUnfinished is false; {_ADVICE}"
        )
    return warnings


def _by_setting(runtimes: Runtimes) -> dict[str, dict[str, str]]:
    settings: dict[str, dict[str, str]] = {}
    for group, runtime in sorted(runtimes.items()):
        for pair in runtime.get("groupSettings", "").split():
            name, _, value = pair.partition("=")
            settings.setdefault(name, {})[group] = value
    return settings


def _differences(members: Sequence[MemberState]) -> dict[str, str]:
    """Describe who has which value, for each setting of the files on which the members differ."""
    nodes: dict[str, dict[str, list[str]]] = {}
    for member in (member for member in members if member.membership):
        for name, value in Profile.of_runtime(member.runtime).settings.items():
            if name in FILE_SETTINGS or (name in BUCKET_SETTINGS and member.belongs_in_routes):
                nodes.setdefault(name, {}).setdefault(value, []).append(member.node)
    return {
        name: "; ".join(f"{value or 'none'} on {', '.join(on)}" for value, on in by_value.items())
        for name, by_value in nodes.items()
        if len(by_value) > 1
    }


def _problems_of(member: MemberState, reported: Collection[str]) -> list[tuple[Severity, str]]:
    problems = [
        (severity, f": {text}")
        for key, severity in _SEVERITIES.items()
        for text in member.runtime.get(key, "").split(" | ")
        if text
    ]
    lag = member.standby_lag
    if lag and (names := [name for name in lag.different_settings if name not in reported]):
        text = (
            f", a standby member, differs from its leader in {', '.join(names)}; "
            "check the settings at both sites"
        )
        problems.append((Severity.NOTE, text))
    return problems
