"""Finds the definitions that differ between the broker groups of a cluster, for `Admin.health`.

Invariants: A lasting difference between users is a gap in the protection, because a revocation may
have missed a group. Every other finding is a note, because an operator may have chosen the
difference. A cluster with one broker group costs no request. Other clusters cost one request per
group unless their digests differ. Only Get on the cluster is needed.

See also: `definition_repair` removes the differences.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import anyio
from attrs import evolve

from dledger_py.admin.health.protection_health import FINDING_SUBJECT
from dledger_py.admin.health.settings_health import Runtimes, differing_settings
from dledger_py.admin.records import MemberState
from dledger_py.admin.requests.membership import by_group, leader_among
from dledger_py.admin.requests.requester import (
    Requester,
    ask,
    decode_response,
    decoding_from,
    map_concurrently,
)
from dledger_py.admin.wording import listing
from dledger_py.client.errors import ClientError
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.definitions import (
    NOUNS,
    TOPIC,
    USER,
    DefinitionSummary,
    GetDefinitions,
    GetDefinitionSummary,
)
from dledger_py.remoting.definition_tables import (
    Table,
    Tables,
    describe_difference,
    differences,
    missed_deletions,
    read_table,
)

Ask = Callable[[GetDefinitions], Awaitable[bytes]]
"""Sends a request to one broker group, and returns the body of the response."""

IN_PROGRESS_MS: Final = 5_000
"""For this long after a change, its command may still be delivering it to other broker groups."""


async def definition_findings(
    requester: Requester, members: Sequence[MemberState]
) -> list[Finding]:
    """Compare the broker groups that have a leader. Other findings cover the remaining groups."""
    findings: list[Finding] = []
    for cluster in sorted({member.cluster for member in members}):
        groups = by_group(member for member in members if member.cluster == cluster)
        if len(groups) > 1:
            findings += await _compare(requester, groups)
    return findings


async def _compare(
    requester: Requester, groups: Mapping[str, Sequence[MemberState]]
) -> list[Finding]:
    leaders = {name: leader for name, group in groups.items() if (leader := leader_among(group))}
    rejecting = [n for n in groups if n not in leaders and any(m.rejection for m in groups[n])]
    leaderless = [name for name in groups if name not in (*leaders, *rejecting)]
    findings = [_rejection_note(name, leaderless) for name in rejecting]
    summaries: dict[str, DefinitionSummary] = {}

    async def read(name: str, request: GetDefinitions | GetDefinitionSummary) -> bytes:
        return (await ask(requester, leaders[name].address, request)).body

    async def summarise(name: str) -> None:
        try:
            body = await read(name, GetDefinitionSummary(with_digests=True))
            summary = decode_response(DefinitionSummary, body, name)
        except ClientError as error:
            findings.append(_note(f"{name}: its definitions were not compared: {error}", name))
            return
        if summary.waits_for:
            text = "has yet to obtain the cluster's users and consumer groups; it waits for"
            findings.append(_note(f"{name} {text} {summary.waits_for}", name))
        else:
            summaries[name] = summary

    await map_concurrently(leaders, summarise)
    if any(summary.has_topics for summary in summaries.values()):
        text = "has no topics, so it gets no traffic; run `dledger admin spreadTopics`"
        findings += [_note(f"{n} {text}", n) for n, s in summaries.items() if not s.has_topics]
    findings += _unheard_groups({name: leaders[name].runtime for name in summaries})
    findings.sort(key=lambda finding: finding.broker_name)
    findings += differing_settings({name: leaders[name].runtime for name in summaries})
    for kind in NOUNS:
        if len({summary.digests.get(kind) for summary in summaries.values()}) > 1:
            findings += await _differences(kind, {name: partial(read, name) for name in summaries})
    return findings


def _unheard_groups(runtimes: Runtimes) -> list[Finding]:
    """Name the running groups that have not recorded each other, and so cannot keep keys."""
    return [
        _note(
            f"{name} has had no report from {', '.join(unheard)}, so keys can move in an outage; "
            "check that the leaders can reach each other's client addresses",
            name,
        )
        for name, runtime in runtimes.items()
        if (unheard := sorted(runtimes.keys() - {name, *runtime.get("peerGroups", "").split(",")}))
    ]


async def _differences(kind: str, groups: Mapping[str, Ask]) -> list[Finding]:
    try:
        tables = await read_tables(groups, kind)
    except ClientError as error:
        return [_note(f"{NOUNS[kind]}s may differ between broker groups, but: {error}")]
    notes = []
    if different := differences(kind, tables):
        names = listing(f"{name} ({describe_difference(name, t)})" for name, t in different.items())
        advice = "run `dledger admin repairDefinitions --dry-run`"
        finding = _note(f"{NOUNS[kind]}s differ between broker groups: {names}; {advice}")
        if kind == USER and any(_is_lasting(name, tables) for name in different):
            finding = evolve(finding, severity=Severity.DEGRADED, about=FINDING_SUBJECT)
        notes.append(finding)
    if kind == TOPIC and (deleted := missed_deletions(tables)):
        notes.append(_note(describe_deleted_topics(deleted)))
    return notes


def _is_lasting(user: str, tables: Tables) -> bool:
    """Check whether a user differs although no command and no new group is about to copy it."""
    versions = [
        table.get(user)
        for table in tables.values()
        if user in table.definitions or not table.is_adopting
    ]
    now_ms = _now_ms()
    ages_ms = (now_ms - v.changed_ms for v in versions if v.changed_ms is not None)
    differs = any(version.fingerprint != versions[0].fingerprint for version in versions)
    return differs and all(age_ms >= IN_PROGRESS_MS for age_ms in ages_ms)


def _now_ms() -> int:
    return int(anyio.current_time() * 1000)


def describe_deleted_topics(holders: Mapping[str, Sequence[str]]) -> str:
    """Describe a result of `missed_deletions`, and say how to resolve it."""
    names = listing(f"{topic} (in {', '.join(groups)})" for topic, groups in holders.items())
    return (
        f"topics remain although another broker group has deleted them: {names}; run "
        "`dledger admin deleteTopic` again, or `updateTopic -b` to keep a topic where it is"
    )


async def read_tables(groups: Mapping[str, Ask], kind: str) -> Tables:
    """Read one kind of definitions from each broker group. **Raises** ClientError on failure."""
    request = GetDefinitions(kind=kind, with_deletions=True)

    async def read(name: str) -> Table:
        with decoding_from(name):
            return await read_table(groups[name], request, _now_ms)

    return dict(zip(groups, await map_concurrently(groups, read), strict=True))


def _rejection_note(name: str, leaderless: Sequence[str]) -> Finding:
    """Explain a rejection. A group without users cannot tell this user what it waits for."""
    if others := " and ".join(leaderless):
        text = f"if {name} is new, it has no users until {others} can respond"
        return _note(f"{text}, or is removed with `dledger admin removeBrokerGroup`", name)
    advice = "run `dledger admin repairDefinitions --key-file FILE`"
    return _note(f"if {name} still lacks this user in a few seconds, {advice}", name)


def _note(text: str, broker_name: str = "") -> Finding:
    return Finding(severity=Severity.NOTE, about="definitions", text=text, broker_name=broker_name)
