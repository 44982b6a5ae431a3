"""Causes one failure, follows the runbook through the promotion and the resend, and checks both.

See also: `failures` for the failures, and `fork` for what a promotion may undo.
"""

import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

import trio
from attrs import define, evolve, field

from chaos import semantics
from chaos.apache.limits import PULL_TIMEOUT_S, ROUTE_REFRESH_INTERVAL_S
from chaos.apache.load import open_load, topic_of
from chaos.checkers import streams
from chaos.checkers.history import (
    Acknowledged,
    Checked,
    Enqueued,
    History,
    OffsetCommitted,
    OffsetRead,
    Popped,
    Received,
)
from chaos.checkers.messages import duplicates, write_gaps
from chaos.checkers.sequences import KEYED_TOPIC, LITE_TOPIC, PRIORITY_TOPIC
from chaos.checkers.streams import Limit, Stream
from chaos.load import QUEUES, RECOVERY_TIMEOUT_S, TOPIC, Load, Say, under_load
from chaos.recorder import Recorder, now_ns
from chaos.server_logs import unexpected_errors
from chaos.sites import fork, runbook
from chaos.sites.cluster import (
    BROKER_NAME,
    NAME_SERVERS,
    NAMESRV_PORT,
    POLL_INTERVAL_S,
    STABLE_PORT,
    TwoSites,
)
from chaos.sites.conflicts import Conflicts
from chaos.sites.failures import BROKERS, SERVERS, Failure, hidden
from chaos.sites.members import StrandedProducer, compare
from chaos.sites.network import CLIENTS, LINK_DOWN, MAIN, OPERATOR, SITES, WEST, Block
from chaos.verdict import Verdict
from chaos.workloads.sequences import TOPIC_TYPES
from chaos.workloads.timers import LEVELS_MS
from chaos.workloads.topic_reader import TopicReader, read_to_end
from dledger_py.admin import Admin, retention
from dledger_py.admin.requests.requester import tell_masters
from dledger_py.client import ClientError, connect
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body

TOPICS: Final = (TOPIC, *semantics.TOPICS, *TOPIC_TYPES)
IDLE_GROUP: Final = "chaos-idle"
SEND_PAUSE_S: Final = 0.15
JAVA_INTERVAL_MS: Final = 100

FORK_S: Final = 1.5
"""How long all clients keep using the main site after the standby has lost contact with it."""

IN_TRANSIT_S: Final = 0.5
"""How long the clients may take to process the last responses of the main site."""

STOP_MAX_S: Final = 15.0
"""How long the old site may keep serving once it can learn of the promotion. It must reconnect."""

EMPTY_SITE_S: Final = 5.0
"""How long a rebuilt site runs alone. This is enough to elect a leader and to register it."""

COPY_S: Final = 2.0
"""How long the members copy the log before a rejoin is interrupted."""

OUR_LIMIT: Final = Limit(send_s=15.0, consumer_s=PULL_TIMEOUT_S + 15)
JAVA_LIMIT: Final = Limit(
    send_s=2 * ROUTE_REFRESH_INTERVAL_S + 15,
    consumer_s=2 * ROUTE_REFRESH_INTERVAL_S + PULL_TIMEOUT_S + 15,
)
"""How long clients may take to move. Java can spend one refresh on the old site's name server."""


class ExcusingRecorder(Recorder):
    """Keeps the workloads from waiting for the work that a promotion has undone."""

    def history(self) -> History:
        return fork.excused(self.observed())

    def observed(self) -> History:
        return super().history()


async def run(failure: Failure, sites: TwoSites, recorder: ExcusingRecorder, say: Say) -> Verdict:
    """Run one disaster on new sites."""
    say(str(failure))
    await sites.admin().update_topic(TOPIC, read_queues=QUEUES, write_queues=QUEUES)
    async with (
        _java_load(sites) as java,
        under_load(sites, recorder, say, pause_s=SEND_PAUSE_S, batches=True) as load,
        trio.open_nursery() as nursery,
    ):
        disaster = _Disaster(
            failure=failure,
            sites=sites,
            load=load,
            java=java,
            stranded=StrandedProducer(sites, recorder),
            conflicts=Conflicts(sites, load.workload.client),
        )
        async with (
            trio.open_nursery() as moving,
            # These workloads finish before the resend, which would hide a loss from their checkers.
            semantics.feature_workloads(sites, recorder, say, far=False),
        ):
            await disaster.prepare()
            await disaster.fail(nursery)
            await disaster.promote()
            moving.start_soon(disaster.wait_for_clients, f"the promotion of {WEST}")
            await load.wait_for_sends()
            # What the workloads read just before the fork is in doubt, so read it again.
            client, topics = load.workload.client, semantics.TOPICS_TO_READ
            await TopicReader(client=client, recorder=recorder, topics=topics).catch_up()
            moving.start_soon(disaster.cause_conflicts)
        disaster.report(fork.feature_findings(history := recorder.observed()))
        counts = {} if disaster.clients_reach_main else fork.carried_over(history)
        await disaster.recover()
        await _read_idle_offset(load)
        await trio.sleep(max(LEVELS_MS.values()) / 1000)  # Resent timers may still be pending.
    return await _verdict(disaster, recorder.observed(), counts)


@define(eq=False, kw_only=True)
class _Disaster:
    """The steps of one run, and what they have found."""

    failure: Failure
    sites: TwoSites
    load: Load
    java: Stream
    stranded: StrandedProducer
    conflicts: Conflicts
    findings: list[str] = field(factory=list)
    figures: list[str] = field(factory=list)

    @property
    def clients_reach_main(self) -> bool:
        return bool(self.failure.reached(CLIENTS, self.failure.survivors))

    def report(self, findings: Sequence[str]) -> None:
        """Also print the findings, because a later step may end the run."""
        self.findings += findings
        for finding in findings[:3]:
            self.load.say(f"FAILED {finding}")

    async def prepare(self) -> None:
        await self.conflicts.create_topics()
        await warm_up(self.load)
        for topic in (TOPIC, topic_of(self.java), *semantics.TOPICS, KEYED_TOPIC, PRIORITY_TOPIC):
            await retention.set_rule(self.sites.admin(), topic, "forever")
        await _commit_idle_offset(self.sites, self.load)

    async def fail(self, nursery: trio.Nursery) -> None:
        """Let the logs diverge, and then cause the failure."""
        self.load.fault(fork.LINK_CUT, MAIN)
        await (
            self.sites.wait_replicated()
        )  # Nothing that was recorded before the fault may be lost.
        await self.sites.network.block(LINK_DOWN)
        forked_s = trio.current_time()
        nursery.start_soon(self.stranded.run)
        await self.conflicts.write_at_old_site("early")
        await trio.sleep_until(forked_s + FORK_S)
        await self.sites.kill(sorted(self.failure.dead))
        await self.sites.network.block(_blocks(self.sites, self.failure))
        if not self.clients_reach_main:
            await self._end_doubt(MAIN)

    async def promote(self) -> None:
        """Promote the standby, and check that the old site stops."""
        failure, load = self.failure, self.load
        for step in runbook.steps(runbook.DISASTER):
            await follow(self.sites, load, step)
        await self._expect_refusals(
            failure.reached(OPERATOR, failure.survivors), "after the promotion"
        )
        if failure.survivors and not (failure.is_noticed and await self._wait_superseded()):
            load.say(f"{MAIN} keeps running, so the operator stops its clients from reaching it")
            unreachable = failure.unreachable | hidden([CLIENTS], SERVERS[MAIN])
            await self.sites.network.block(
                _blocks(self.sites, evolve(failure, unreachable=unreachable))
            )
        if self.clients_reach_main:
            await self._end_doubt(MAIN)

    async def cause_conflicts(self) -> None:
        """Let an old site that keeps serving trim its log, and contradict its writes at `west`."""
        failure = self.failure
        if failure.keeps_serving:
            await self.conflicts.trim_old_site()
            await self.conflicts.write_at_old_site("late")
            self.figures.append(f"{MAIN} trimmed its log while it was isolated")
        usable = [site for site in SITES if NAME_SERVERS[site] in failure.common_name_servers]
        await self.conflicts.decide_at_new_site(Admin(self.sites.name_server(usable[-1])))

    async def recover(self) -> None:
        """Repair the failure, and follow the way back as far as the ending allows."""
        superseded, *steps = runbook.steps(runbook.WAY_BACK)
        assert isinstance(superseded, runbook.Wait), (
            "the runbook must first wait for the site to stop"
        )
        rejoin = next(n for n, step in enumerate(steps) if "site rejoin" in str(step))
        await self._reconnect(superseded)
        for step in steps[:rejoin]:
            match step:
                case runbook.Command(line) if self.failure.keeps_serving and "site export" in line:
                    # Lite topics cannot be archived, so the export is incomplete.
                    step = runbook.Command(f"{line} || test $? = 1")
            await follow(self.sites, self.load, step)
        self.report(await self.conflicts.findings())
        match self.failure.ending:
            case "main returns":
                for step in steps[rejoin:]:
                    await follow(self.sites, self.load, step)
            case "main is rebuilt empty":
                await self._rebuild_main()
            case "west dies while main rejoins":
                await self._lose_west(steps[rejoin])
                await self.sites.start(SERVERS[WEST])
                for step in (superseded, *steps):
                    if "site switch" not in str(step):
                        await follow(self.sites, self.load, runbook.mirrored(step), old=WEST)

    async def _reconnect(self, superseded: runbook.Wait) -> None:
        self.load.fault("reconnected", MAIN)
        await self.sites.network.block(())
        await self.sites.start(sorted(self.failure.dead))
        healed_s = trio.current_time()
        await follow(self.sites, self.load, superseded)
        self.stranded.stop()
        await self._expect_refusals(BROKERS[MAIN], "although it is superseded")
        late_s = max(0, self.stranded.acknowledged_s - healed_s)
        self.figures.append(
            text := f"{MAIN} acknowledged sends for {late_s:.1f} s after it was reconnected"
        )
        if late_s > STOP_MAX_S:
            self.report([f"not_stopped: {text}; the limit is {STOP_MAX_S:g} s"])

    async def _rebuild_main(self) -> None:
        """Start `main` without its data while the members of `west` are down."""
        sites = self.sites
        self.load.say(f"{MAIN} starts empty while the members of {WEST} restart")
        self.load.fault("rebuilt empty", MAIN)
        await sites.kill([*SERVERS[MAIN], *BROKERS[WEST]])
        for name in SERVERS[MAIN]:
            with suppress(FileNotFoundError):  # A name server may have stored nothing.
                shutil.move(sites.directory / name, sites.directory / f"{name}-old")
        await sites.start(SERVERS[MAIN])
        await trio.sleep(EMPTY_SITE_S)
        await self._expect_refusals(BROKERS[MAIN], "although it is empty")
        await sites.start(BROKERS[WEST])
        await self.wait_for_clients(f"the restart of {WEST}")
        for site in SITES:
            if (routed := await _routed_hosts(sites, site)) != {sites.network.host(WEST)}:
                self.report([f"misrouted: {NAME_SERVERS[site]} routes {TOPIC} to {sorted(routed)}"])
        await sites.kill(BROKERS[MAIN])

    async def _lose_west(self, rejoin: runbook.Command | runbook.Wait) -> None:
        """Kill `west` while `main` copies its log, and promote `main` with its old logs."""
        await follow(self.sites, self.load, rejoin)
        await trio.sleep(COPY_S)
        await self.sites.kill(SERVERS[WEST])
        await self._end_doubt(WEST)  # Everything since the first failure is now in doubt.
        for step in runbook.steps(runbook.DISASTER):
            await follow(self.sites, self.load, runbook.mirrored(step))
        await self.wait_for_clients(f"the promotion of {MAIN}")

    async def _end_doubt(self, site: str) -> None:
        await trio.sleep(IN_TRANSIT_S)
        self.load.fault(fork.SITE_CUT, site)
        self.load.say(f"the clients have lost {site}")

    async def _expect_refusals(self, nodes: Sequence[str], when: str) -> None:
        accepting = await self.stranded.accepting(nodes)
        self.report([f"not_stopped: {node} acknowledged a send {when}" for node in accepting])

    async def _wait_superseded(self) -> bool:
        """Wait until every survivor has learned of the promotion, or report those that have not."""
        serving = self.failure.survivors
        with trio.move_on_after(STOP_MAX_S):
            while serving:
                await trio.sleep(POLL_INTERVAL_S)
                serving = [n for n in serving if (await self.sites.status(n)).state != "superseded"]
        self.report(
            [f"not_stopped: {n} was not superseded within {STOP_MAX_S:g} s" for n in serving]
        )
        return not serving

    async def wait_for_clients(self, cause: str) -> None:
        """Wait until each client library has sent and received a new message."""
        start_s, recorder, java = trio.current_time(), self.load.recorder, self.java
        known = recorder.acknowledged | java.acknowledged.keys()

        async def measure(
            client: str,
            sent: Callable[[], set[str]],
            received: Callable[[], set[str]],
            limit: Limit,
        ) -> None:
            send_s = await _time_until(lambda: bool(sent() - known), start_s, limit.send_s)
            consumer_s = await _time_until(
                lambda: bool((sent() - known) & received()), start_s, limit.consumer_s
            )
            text = (
                f"after {cause}, {client} sent in {send_s:.1f} s and received in {consumer_s:.1f} s"
            )
            self.figures.append(text)
            self.load.say(text)
            violations = limit.violations(send_pause_s=send_s, consumer_pause_s=consumer_s)
            self.report([f"not_moved: {client} after {cause}: {text}" for text in violations])

        def ours() -> set[str]:
            return {value for value in recorder.acknowledged if not value.startswith(fork.STRANDED)}

        async with trio.open_nursery() as nursery:
            nursery.start_soon(measure, "our client", ours, lambda: recorder.received, OUR_LIMIT)
            nursery.start_soon(
                measure, "Java", lambda: {*java.acknowledged}, lambda: {*java.delivered}, JAVA_LIMIT
            )


async def _time_until(condition: Callable[[], bool], start_s: float, limit_s: float) -> float:
    """Return the time from `start_s` until the condition holds, or infinity after the limit."""
    while not condition():
        if trio.current_time() > start_s + limit_s:
            return float("inf")
        await trio.sleep(POLL_INTERVAL_S)
    return trio.current_time() - start_s


async def _verdict(disaster: _Disaster, history: History, counts: Mapping[str, int]) -> Verdict:
    sites, java = disaster.sites, disaster.java
    contents, findings = await compare(sites, TOPICS)
    stored = defaultdict(set)
    for (topic, _queue_id, _offset), (value, _stored_ms) in contents.items():
        stored[topic].add(value)
    expected = (
        ["registrar.name_taken"] if disaster.failure.ending == "main is rebuilt empty" else []
    )
    findings += unexpected_errors(sites.directory, expected=expected)
    findings += fork.message_findings(history)
    trimmed = LITE_TOPIC if disaster.failure.keeps_serving else None  # It cannot have a rule.
    kept = History(
        [e for e in history.events if not (isinstance(e, Enqueued) and e.topic == trimmed)]
    )
    findings += [f"not_resent: {finding}" for finding in fork.not_resent(kept, stored)]
    findings += streams.findings(java, (), streams.NO_LIMIT)
    missing = java.acknowledged.keys() - await _keys(sites, topic_of(java))
    findings += [
        f"not_resent: {key} was acknowledged, but is not stored" for key in sorted(missing)
    ]
    counts = {**counts, **fork.divergence(history)}
    findings += [f"idle: there were no {what}" for what, count in counts.items() if not count]
    routed = [e for e in history.events if getattr(e, "producer", None) != fork.STRANDED]
    return Verdict(
        findings=(*disaster.findings, *findings),
        gaps=write_gaps(History(routed)),
        acknowledged=sum(1 for _ in history.of(Acknowledged)),
        received=sum(1 for _ in history.of(Received)),
        duplicates=duplicates(history),
        figures=(*disaster.figures, *(f"{count} {what}" for what, count in counts.items())),
    )


@asynccontextmanager
async def _java_load(sites: TwoSites) -> AsyncIterator[Stream]:
    """Run a Java producer and consumer that know both name servers, and use the one of `main`."""
    async with open_load(
        sites.namesrv_address,
        ["java"],
        sites.directory / "clients",
        unordered=["java"],
        interval_ms=JAVA_INTERVAL_MS,
        first_namesrv=sites.name_server(MAIN),
    ) as load:
        yield load.streams[0]


def _blocks(sites: TwoSites, failure: Failure) -> list[Block]:
    """A stable address counts as unreachable if one of its members is."""
    blocks = []
    for party, server in sorted(failure.unreachable):
        (site,) = (site for site in SITES if server in SERVERS[site])
        is_member = server in sites.members
        ports = (sites.port(server), STABLE_PORT) if is_member else (NAMESRV_PORT,)
        blocks += [
            Block(party, site, range(port, port + 2)) for port in ports
        ]  # And the peer port.
    return blocks


async def _routed_hosts(sites: TwoSites, site: str) -> set[str]:
    """Return the hosts in the route that one site's name server has."""
    with suppress(ClientError):
        route = await Admin(sites.name_server(site)).topic_route(TOPIC)
        return {
            a.rpartition(":")[0]
            for group in route.broker_datas
            for a in group.broker_addrs.values()
        }
    return set()


async def _keys(sites: TwoSites, topic: str) -> set[str]:
    async with connect(sites.namesrv_address) as client:
        return {
            message.keys[0]
            for queue in await client.queues(topic)
            async for message in read_to_end(client, topic, BROKER_NAME, queue.queue_id)
        }


async def warm_up(load: Load) -> None:
    """Wait until transactions and pops time out. From then on, some of each are always pending."""

    def is_warm() -> bool:
        history = load.recorder.history()
        return any(history.of(Checked)) and any(pop.times for pop in history.of(Popped))

    with trio.fail_after(RECOVERY_TIMEOUT_S):
        while not is_warm():  # noqa: ASYNC110 - too expensive to check after every event
            await trio.sleep(semantics.POLL_INTERVAL_S)


async def follow(
    sites: TwoSites, load: Load, step: runbook.Command | runbook.Wait, *, old: str = MAIN
) -> None:
    """Take one step of the runbook. A wait refers to the members of the `old` site."""
    if isinstance(step, runbook.Wait):
        load.say(f"waiting until the members of {old} are {step.state}")
        await sites.wait_state(old, step.state)
        return
    if target := step.line.partition("site switch ")[2]:
        load.fault("made active", target)
    load.say(f"$ {step.line}")
    load.say((await sites.shell(step.line)).rstrip())
    if target:
        await sites.wait_state(target, "active")
        await sites.wait_state(WEST if target == MAIN else MAIN, "standby")
        await load.wait_for_sends()


async def _commit_idle_offset(sites: TwoSites, load: Load) -> None:
    """Commit an offset only once. The other groups would soon overwrite a lost one."""
    config = encode_body(GroupConfig(group_name=IDLE_GROUP))
    await tell_masters(sites.admin(), CreateGroup(), None, None, config)
    await load.workload.client.commit_offset(IDLE_GROUP, TOPIC, 0, 1)
    load.recorder.add(OffsetCommitted(at_ns=now_ns(), group=IDLE_GROUP, queue_id=0, offset=1))


async def _read_idle_offset(load: Load) -> None:
    began_ns, offset = now_ns(), await load.workload.client.committed_offset(IDLE_GROUP, TOPIC, 0)
    load.recorder.add(
        OffsetRead(began_ns=began_ns, at_ns=now_ns(), group=IDLE_GROUP, queue_id=0, offset=offset)
    )
