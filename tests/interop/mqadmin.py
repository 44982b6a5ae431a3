"""Runs the subcommands of Apache's mqadmin against a cluster and checks their output.

The subcommands run in one process (`mqadmin/`), but each behaves as if it had its own. A Java
consumer is online while they run. The table in docs/reference/differences.md lists the
subcommands that are covered.
"""

import re
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import grants
import trio
from attrs import define, field, frozen
from programs import Program
from scenario import Result, Running, ScenarioFailed
from security import Access, SecureAccess, environment

from dledger_py.cluster.local import LocalCluster

COMMAND_LIMIT_S = 40.0
"""The timeout of a subcommand. Several wait a few seconds for their own threads to exit."""

WAIT_LIMIT_S = 30.0
"""How long a step waits for a follower, a consumer or a name server to learn of a change."""

MESSAGES = 12


@frozen
class Step:
    """A subcommand with its arguments, and patterns that must each match a line of its output.

    Words in braces are replaced by facts about the cluster, or by named groups of earlier patterns.
    `routed` is the address with id 0 in routes, and `listed` is the last address that mqadmin finds
    in a cluster. Both are the stable address if there is one. Otherwise they are the leader and a
    follower. `AS USER SECRET` is not a subcommand; it sets the credentials for the steps that
    follow.
    """

    command: str
    expected: tuple[str, ...]
    eventually: bool = False
    """Whether to wait until the output matches, because another process has to act first.

    This applies to every read of a recent change that a follower may serve from its own state. A
    change is confirmed once a majority has stored it, which may be before any follower applies it.
    """
    needs_leader: bool = False
    """Whether the output matches only if `routed` points to the leader."""
    prepare: Callable[[Access, str], Awaitable[None]] | None = None
    """Creates state that no subcommand can create. It is given the leader's address."""


def step(
    command: str, *expected: str, eventually: bool = False, needs_leader: bool = False
) -> Step:
    return Step(command, expected, eventually, needs_leader)


# The topic `orders` has MESSAGES messages, three in each queue, and the group `shop` consumes them.
STEPS = (
    # Cluster and brokers.
    step(
        "clusterList",
        r"^DefaultCluster +broker-a +0 +{routed} +V5_\S+ .* true$",
        r"^DefaultCluster +broker-a +\d+ +{listed} +V5_\S+ .* true$",
    ),
    step("clusterList -m", r"^DefaultCluster +broker-a( +\d+){{4}} *$"),
    step("brokerStatus -b {leader}", r"^brokerVersionDesc +: V5_", r"^raftRole +: leader$"),
    step("brokerStatus -b {follower}", r"^raftRole +: follower$"),
    step("brokerStatus -c DefaultCluster", r"^{listed} +brokerName +: broker-a$"),
    step("getBrokerConfig -b {leader}", r"^brokerName += +broker-a$"),
    step(
        "updateBrokerConfig -c DefaultCluster -k maxMessageSize -v 1000000",
        r"^update broker config success, {routed}",
    ),
    step(
        "getBrokerConfig -b {follower}",
        r"^maxMessageSize += +1000000$",
        r"^brokerRole += +SLAVE",
        eventually=True,
    ),
    step("getBrokerConfig -b {leader}", r"^brokerId += +0$"),
    step("updateBrokerConfig -b {follower} -k brokerPermission -v 4", r"CODE: 16 .* wipeWritePerm"),
    step("getNamesrvConfig", r"^=+{namesrv}=+$", r"^listenPort += +\d+$"),
    step(
        "updateNamesrvConfig -k orderMessageEnable -v true",
        r"^update name server config success!",
    ),
    step("getNamesrvConfig", r"^orderMessageEnable += +true$"),
    step("updateNamesrvConfig -k orderMessageEnable -v false", r"^orderMessageEnable : false$"),
    # Topics.
    step("updateTopic -c DefaultCluster -t bills -r 2 -w 2", r"^create topic to {routed} success"),
    step("updateTopic -b {follower} -t bills -r 4 -w 4", r"^create topic to {follower} success"),
    step("topicList", r"^orders$", r"^bills$", r"^%RETRY%shop$", eventually=True),
    step("topicList -c", r"^DefaultCluster +orders +shop *$", eventually=True),
    step("topicRoute -t bills", r'0:"{routed}"', r'"readQueueNums":4', eventually=True),
    step("topicClusterList -t orders", r"^DefaultCluster$"),
    step("topicStatus -t orders", r"^broker-a +3 +0 +3 +20"),
    step("updateTopicPerm -b {routed} -t bills -p 4", r"update topic perm from 6 to 4 .* success"),
    step("topicRoute -t bills", r'"perm":4', eventually=True),
    step(
        "updateTopicList -c DefaultCluster -f {folder}/topics.json",
        r"^submit batch of topic config to {routed} success",
    ),
    step("topicRoute -t listed-2", r'"perm":4', eventually=True),
    step("allocateMQ -t orders -i 10.0.0.1,10.0.0.2", r'"10\.0\.0\.2":\[.*"queueId":'),
    step("updateOrderConf -t bills -m put -v broker-a:4", r"^update orderConf success"),
    step("updateOrderConf -t bills -m get", r"orderConf=\[broker-a:4\]"),
    step("updateOrderConf -t bills -m delete", r"^delete orderConf success"),
    # Messages.
    step(
        "sendMessage -t mail -p hello -k key1 -c TagA", r"^broker-a +\d+ +SEND_OK +[0-9A-F]{{32}}"
    ),
    step(
        "sendMsgStatus -b broker-a -s 16 -c 2",
        r"sendStatus=SEND_OK.* offsetMsgId=(?P<message_id>[0-9A-F]{{32}})",
    ),
    step("checkMsgSendRT -t mail -a 4 -s 16", r"^broker-a +\d +true", r"^Avg RT: "),
    step(
        "queryMsgById -i {message_id} -t broker-a",
        r"^OffsetID: +{message_id}$",
        r"^Topic: +broker-a$",
        eventually=True,
    ),
    step(
        "queryMsgByKey -t orders -k shop-producer-000003",
        r"^(?P<unique_id>[0-9A-F]{{32,64}}) +\d +\d+( +\S+)? *$",
    ),
    step("queryMsgByUniqueKey -t orders -i {unique_id}", r"^Keys: +\[shop-producer-000003\]$"),
    step("queryMsgById -t orders -i {unique_id}", r"^Keys: +\[shop-producer-000003\]$"),
    step("queryMsgByKey -t orders -k nobody", r"CODE: 208 "),
    step(
        "sendMessage -t mail -p traced -k key2 -m true",
        r"^broker-a +\d+ +SEND_OK +(?P<traced>[0-9A-F]{{32,64}})",
    ),
    step(
        "queryMsgTraceById -i {traced}",
        r"^Pub +\S+ +\S+ +\S+ \S+ +\d+ms +success",
        eventually=True,
    ),
    step(
        "queryMsgByOffset -t orders -b broker-a -i 1 -o 2",
        r"^Queue Offset: +2$",
        r"^Topic: +orders$",
    ),
    step("printMsg -t orders", r"^minOffset=0, maxOffset=3, .*queueId=2\]$", r"^MSGID: \S+ "),
    step("printMsgByQueue -t orders -a broker-a -i 1 -p true", r"^MSGID: \S+ .*queueOffset=2,"),
    step("consumeMessage -t orders -b broker-a -i 0 -o 1 -c 1", r"^MSGID: \S+ .*queueOffset=1,"),
    step("queryCq -t orders -q 1 -i 1 -c 1 -g shop", r"^max: 3, min: 0$", r"tagsCode=\d+"),
    # Groups.
    step("updateSubGroup -c DefaultCluster -g audit", r"^create subscription group to {routed}"),
    step(
        "updateSubGroup -c DefaultCluster -g audit"
        ' -p {{"type":"EXPONENTIAL","exponentialRetryPolicy":{{"initial":1000}}}}',
        r"^create subscription group to {routed}",
    ),
    step(
        "updateSubGroupList -c DefaultCluster -f {folder}/groups.json",
        r"^submit batch of subscription group config to {routed} success",
    ),
    step("getConsumerConfig -g listed", r"^retryMaxTimes += +3$"),
    step("getConsumerConfig -g audit", r"^groupRetryPolicy += .*EXPONENTIAL"),
    step("getConsumerConfig -g audit", r"^groupName += +audit$", r"^retryMaxTimes += +16$"),
    step(
        "consumerConnection -g shop",
        r"^\S+ +\S+ +JAVA +V5_",
        r"^orders +\S+",
        r"^MessageModel: CLUSTERING$",
    ),
    step("producerConnection -g CLIENT_INNER_PRODUCER -t orders", r" JAVA "),
    step("producer -b {routed}", r"CLIENT_INNER_PRODUCER"),
    step("consumerStatus -g shop", r"^\S+ +\S+ +V5_"),
    step(
        "consumerProgress -g shop",
        *(rf"^orders +broker-a +{queue} +3 +3 +0 +0 " for queue in range(4)),
        r"^Consume Diff Total: 0$",
        eventually=True,
    ),
    step("consumerProgress", r"^shop +1 +V5_\S+ .* 0$", eventually=True),
    step("brokerConsumeStats -b {routed}", r"^orders +shop +broker-a +0 +3 +3 +0 "),
    step("statsAll -t orders", r"^orders +shop +0 +\d\S+ +\d\S+ +12 +12 *$", eventually=True),
    step("cloneGroupOffset -s shop -d audit -t orders -o true", r"^clone group offset success"),
    step("brokerConsumeStats -b {routed}", r"^orders +audit +broker-a +3 +3 +3 +0 "),
    # Offset resets. The consumer is online, and receives all messages again.
    step(
        "resetOffsetByTime -g shop -t orders -s 0",
        *(rf"^broker-a +{queue} +0 *$" for queue in range(4)),
    ),
    step("CONSUMED 2"),
    step("consumerProgress -g shop", r"^Consume Diff Total: 0$", eventually=True),
    step(
        "resetOffsetByTime -g audit -t orders -s -1 -q 1 -b {leader} -o 2",
        r"^reset consumer offset to 2$",
    ),
    step("brokerConsumeStats -b {routed}", r"^orders +audit +broker-a +1 +3 +2 +1 "),
    step(
        "setConsumeMode -c DefaultCluster -t orders -g audit -m POP -q 8",
        r"^set consume mode to {routed} success",
        r"consume mode\[POP\] popShareQueueNum\[8\]$",
    ),
    step("setConsumeMode -b {follower} -t orders -g audit -m PULL", r"to {follower} success"),
    step("skipAccumulatedMessage -g audit -t orders -f true", r"^broker-a +1 +3 *$"),
    step("resetOffsetByTime -g nobody -t orders -s 0", r"CODE: 26 "),
    # Name servers.
    step("updateKvConfig -s ns -k k -v v", r"^create or update kv config to namespace success"),
    step("deleteKvConfig -s ns -k k", r"^delete kv config from namespace success"),
    step("wipeWritePerm -b broker-a", r"^wipe write perm of broker\[broker-a\] .* OK, \d+$"),
    step("topicRoute -t orders", r'"perm":4'),
    step("addWritePerm -b broker-a", r"^add write perm of broker\[broker-a\] .* OK, \d+$"),
    step("topicRoute -t orders", r'"perm":6'),
    # Files.
    step("exportMetadata -c DefaultCluster -f {folder}", r"^export {folder}/metadata.json success"),
    step("exportConfigs -c DefaultCluster -f {folder}", r"^export {folder}/configs.json success"),
    step("exportMetrics -c DefaultCluster -f {folder}", r"^export {folder}/metrics.json success"),
    # Replication and cleanup.
    step(
        "haStatus -c DefaultCluster",
        r"^#MasterAddr\s+{routed}$",
        r"^#SlaveNum\s+2$",
        r"^#InSyncSlaveNum\s+2$",
        r"^{follower} .* OK ",
        eventually=True,
        needs_leader=True,
    ),
    step(
        "haStatus -b {leader}",
        r"^#MasterAddr\s+{leader}$",
        r"^#InSyncSlaveNum\s+2$",
        eventually=True,
    ),
    step("haStatus -b {follower}", r"^#MasterAddr\s+{leader}$", r"^#CommitLogMaxOffset\s+[1-9]"),
    step(
        "getBrokerEpoch -c DefaultCluster",
        r"^#brokerAddr\s+{listed}$",
        r"^#Epoch: EpochEntry\{{epoch=1, startOffset=0, endOffset=[1-9]",
    ),
    step("cleanExpiredCQ -c DefaultCluster", r"^success"),
    step("deleteExpiredCommitLog -c DefaultCluster", r"^success"),
    step("cleanUnusedTopic -c DefaultCluster", r"^success"),
    # Unsupported subcommands say what to do instead.
    step("resetMasterFlushOffset -b {follower} -o 0", r"CODE: 3 .* haStatus shows the"),
    step(
        "getColdDataFlowCtrInfo -b {leader}",
        r"CODE: 3 .*; old messages are read in separate threads",
    ),
    step(
        "setCommitLogReadAheadMode -b {leader} -m 1",
        r"CODE: 3 .*; the log is read in contiguous chunks",
    ),
    # Deletion.
    step(
        "deleteSubGroup -c DefaultCluster -g audit -r true", r"^delete subscription group \[audit\]"
    ),
    step(
        "deleteTopic -c DefaultCluster -t bills", r"^delete topic \[bills\] from cluster .* success"
    ),
    step("topicRoute -t bills", r"CODE: 17 "),
)


FILES = {
    "topics.json": '[{"topicName":"listed-1","perm":6},{"topicName":"listed-2","perm":4}]',
    "groups.json": '[{"groupName":"listed","retryMaxTimes":3}]',
}
"""The files that some steps read from the working directory."""


@define
class MQAdminRun:
    """Runs every step in order."""

    cluster: LocalCluster
    folder: Path
    tool: Program
    java: Program
    """The client with the same version as mqadmin."""
    access: Access
    steps: Sequence[Step]
    known: dict[str, str] = field(factory=dict)
    problems: list[str] = field(factory=list)
    consumed: dict[str, int] = field(factory=dict)
    _running: trio.Process | None = None
    _output: bytearray = field(factory=bytearray)
    _news: trio.Event = field(factory=trio.Event)

    async def run(self) -> Result:
        started_at = time.monotonic()
        self.folder.mkdir(parents=True)
        for name, text in FILES.items():
            (self.folder / name).write_text(text)
        try:
            await self._learn()
            # Java's producer picks a new first queue when the route of a new topic arrives.
            admin = self.access.admin(self.cluster.namesrv_address)
            await admin.update_topic("orders", read_queues=4, write_queues=4)
            async with self._client("producer", {"count": MESSAGES}) as producer:
                await producer.wait_end(WAIT_LIMIT_S)
            async with self._client("consumer", {"count": 10**6}), self._started():
                await self._consumed(1)
                for next_step in self.steps:
                    await self._do(next_step)
        except* ScenarioFailed as group:
            self.problems += [str(error) for error in group.exceptions]
        return Result(
            client=self.tool.name,
            scenario=f"{len(self.steps)} steps",
            history=None,
            duration_s=time.monotonic() - started_at,
            problems=tuple(self.problems),
        )

    async def _learn(self) -> None:
        leader = await self.cluster.wait_leader()
        members = self.cluster.members
        follower = next(node for node in members if node != leader)
        admin = self.access.admin(self.cluster.namesrv_address)
        (group,) = (await admin.cluster_routes()).broker_addr_table.values()
        routed = group.broker_addrs[0]
        self.known = {
            "routed": routed,
            "listed": members[follower].address if group.member_addrs is None else routed,
            "namesrv": self.cluster.namesrv_address,
            "leader": members[leader].address,
            "follower": members[follower].address,
            "folder": str(self.folder),
        }

    async def _do(self, current: Step) -> None:
        try:
            command = current.command.format(**self.known)
        except KeyError as error:
            self.problems.append(f"{current.command}: nothing before it told {error}")
            return
        if command.startswith("CONSUMED "):
            await self._consumed(int(command.split()[1]))
            return
        if command.startswith("AS "):
            self._sign_as(*command.split()[1:])
            return
        if current.prepare is not None:
            await current.prepare(self.access, self.known["leader"])
        deadline = trio.current_time() + WAIT_LIMIT_S
        while True:
            output = await self._ask(command)
            missing = [pattern for pattern in current.expected if not self._find(pattern, output)]
            if not missing:
                return
            if not current.eventually or trio.current_time() > deadline:
                lines = "\n    ".join([f"no line matches {missing}", *output.splitlines()[:20]])
                self.problems.append(f"{command}: {lines}")
                return

    def _sign_as(self, user: str, secret: str) -> None:
        settings = self.folder / "mqadmin" / "conf" / "tools.yml"
        settings.parent.mkdir(exist_ok=True)
        settings.write_text(f'accessKey: "{user}"\nsecretKey: "{secret}"\n')

    def _find(self, pattern: str, output: str) -> bool:
        known = {name: re.escape(value) for name, value in self.known.items()}
        found = re.search(pattern.format(**known), output, re.MULTILINE)
        if found is not None:
            self.known |= found.groupdict()
        return found is not None

    async def _ask(self, command: str) -> str:
        assert self._running is not None
        assert self._running.stdin is not None
        assert self._running.stdout is not None
        await self._running.stdin.send_all("\t".join(command.split()).encode() + b"\n")
        with trio.move_on_after(COMMAND_LIMIT_S):
            while b"\nDONE\n" not in self._output:
                chunk = await self._running.stdout.receive_some()
                if not chunk:
                    raise ScenarioFailed(f"{command}: mqadmin ended")
                self._output += chunk
            text, _, rest = bytes(self._output).partition(b"\nDONE\n")
            self._output = bytearray(rest)
            return text.decode(errors="replace").replace("\r", "")
        raise ScenarioFailed(f"{command}: no end within {COMMAND_LIMIT_S:g} s")

    async def _consumed(self, times: int) -> None:
        """Wait until every message in `orders` has been consumed this many times."""
        with trio.move_on_after(WAIT_LIMIT_S):
            while len(self.consumed) < MESSAGES or min(self.consumed.values()) < times:
                self._news = trio.Event()
                await self._news.wait()
            return
        raise ScenarioFailed(f"not consumed {times} times: {self.consumed}")

    def _hear(self, line: dict[str, object]) -> None:
        match line:
            case {"event": "received", "key": str(key)}:
                self.consumed[key] = self.consumed.get(key, 0) + 1
                self._news.set()
            case _:
                pass

    # --- processes -------------------------------------------------------------------------------

    @asynccontextmanager
    async def _started(self) -> AsyncIterator[None]:
        folder = self.folder / "mqadmin"
        folder.mkdir()
        env = None
        if isinstance(self.access, SecureAccess):
            user = await self.access.create_user("operator", {}, "Super")
            self.known["secret"] = user.secret_key
            self._sign_as(user.access_key, user.secret_key)
            env = environment(None, self.access.ca)
        async with _killed_after(self.tool.command(folder), folder, self.known, env) as running:
            self._running = running
            yield

    @asynccontextmanager
    async def _client(self, role: str, options: dict[str, object]) -> AsyncIterator[Running]:
        """Run the Java client for the duration of the block."""
        folder = self.folder / role
        folder.mkdir()
        given = options | {
            "namesrv": self.known["namesrv"],
            "topic": "orders",
            "group": "shop" if role == "consumer" else "shop-producer",
            "deadline-s": 600,
            "log": folder / "client.log",
        }
        arguments = [role]
        for name, value in given.items():
            arguments += [f"--{name}", str(value)]
        command = [*self.java.command(folder), *arguments]
        env = await self.access.admit(
            f"shop-{role}", grants.grants_for_role(role, "orders", "shop")
        )
        async with _killed_after(command, folder, self.known, env) as process:
            running = Running(f"java {role}", process, folder, self._hear)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(running.listen)
                await running.wait_ready()
                yield running
                process.kill()


@asynccontextmanager
async def _killed_after(
    words: Sequence[str], folder: Path, known: dict[str, str], env: Mapping[str, str] | None
) -> AsyncIterator[trio.Process]:
    command = [word.replace("NAMESRV", known["namesrv"]) for word in words]
    with (folder / "stderr.log").open("wb") as stderr:
        process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=env,
            cwd=folder,  # consumerStatus writes into this directory.
        )
    try:
        yield process
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()
