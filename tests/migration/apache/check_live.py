"""Follows docs/guide/migration/live.md under load from Apache's Java client, there and back."""

import json
import subprocess
from collections import defaultdict
from functools import partial
from pathlib import Path

import pytest
import trio
from attrs import define, field

from dledger_py.admin import Admin
from dledger_py.admin.requests.requester import ask
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.topics import CreateTopic
from tests.addresses import name_server_address
from tests.broker.running_brokers import BrokerGroup
from tests.migration.apache.commands import next_command, run
from tests.migration.apache.servers import JVM_OPTIONS, VERSIONS, open_apache
from toolchain.children import run_tool, wait_until

SETTLE = "6s"
"""The clients fetch routes and rebalance every second. The rest is a margin for slow machines."""
TIMEOUT_S = 120
KEYS, QUEUES = 5, 3  # As in LiveLoad.java.
TOPICS = ("Plain", "Ordered", "Delayed", "Retried", "Transactions", "Broadcast")
TOPICS_OF_RELEASE_5 = ("Timers", "Popped")

QUICK_TRANSACTION_CHECKS = {
    "transactionTimeOut": 2000,
    "transactionCheckInterval": 2000,
    # By default, Apache 5 records a verdict up to 3 s late. It would check a committed transaction
    # again in the meantime, and could finally count it as expired.
    "transactionOpBatchInterval": 100,
    "transactionCheckMax": 1000,
}


@define
class Load:
    """Controls LiveLoad.java, and records what it has sent and received."""

    process: trio.Process
    topics: tuple[str, ...]
    events: dict[str, dict[str, list[int]]] = field(
        factory=lambda: defaultdict(lambda: defaultdict(list))
    )
    other_lines: list[str] = field(factory=list)
    confirmations: trio.Semaphore = field(factory=lambda: trio.Semaphore(0))

    async def read(self):
        rest = b""
        async for data in self.process.stdout:
            *lines, rest = (rest + data).split(b"\n")
            for line in map(bytes.decode, lines):
                match line.split():
                    case ["done"]:
                        self.confirmations.release()
                    case ["sent" | "got" as event, topic, number]:
                        self.events[event][topic].append(int(number))
                    case _:
                        self.other_lines.append(line)
        pytest.fail("the Java program has exited:\n" + "\n".join(self.other_lines))

    async def tell(self, command, *arguments):
        for argument in arguments:
            await self.process.stdin.send_all(f"{command} {argument}\n".encode())
            with trio.fail_after(TIMEOUT_S):
                await self.confirmations.acquire()

    async def wait_until_flowing(self):
        """Wait for everything that was sent so far, and for one more message per topic."""
        counts = {topic: len(self.events["sent"][topic]) + 1 for topic in self.topics}

        def missing():
            return {
                topic: lacking
                for topic, count in counts.items()
                if (
                    lacking := set(self.events["sent"][topic][:count])
                    - set(self.events["got"][topic])
                    or len(self.events["sent"][topic]) < count
                )
            }

        async def is_complete():
            return not missing()

        await wait_until(
            is_complete,
            what="waiting for the acknowledged messages",
            explain=lambda: f"missing: {missing()}\n" + "\n".join(self.other_lines[-10:]),
            timeout_s=TIMEOUT_S,
        )

    def check(self):
        assert [] == [line for line in self.other_lines if line.startswith("failed")]
        first_deliveries = list(dict.fromkeys(self.events["got"]["Ordered"]))
        for key in range(KEYS):
            numbers = [number for number in first_deliveries if number % KEYS == key]
            assert sorted(numbers) == numbers
        print({topic: len(numbers) for topic, numbers in self.events["sent"].items()})


def live(step, source, target, name_servers):
    return (
        f"dledger migrate live {step} --from {source} --to {target} "
        f"-n '{name_servers}' --settle {SETTLE}"
    )


async def move_ordered_topic(load, output):
    """Do what the output of `switch` says, and return the output of the next command."""
    assert "Pause the producers of Ordered now" in output
    await load.tell("pause", "Ordered")
    output = await run(next_command(output))
    assert "Resume the producers of Ordered now" in output
    await load.tell("resume", "Ordered")
    return output


async def wait_drained(status_command):
    progress = json.loads(await run(f"{status_command} --wait {TIMEOUT_S}s --json"))
    assert (True, []) == (progress["can_stop"], progress["left"])


async def start_load(nursery, apache, folder, topics):
    source = Path(__file__).with_name("LiveLoad.java")
    class_path = f"{apache.jars}/*"
    compiler = ["javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", class_path]
    await run_tool([*compiler, "-d", str(folder), str(source)], timeout_s=TIMEOUT_S)
    command = [
        *("java", *JVM_OPTIONS, f"-Duser.home={folder}"),
        *("-Drocketmq.client.rebalance.waitInterval=1000", "-cp", f"{class_path}:{folder}"),
        *("LiveLoad", apache.namesrv, *topics),
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    load = Load(await nursery.start(partial(trio.run_process, command, **pipes)), topics)
    nursery.start_soon(load.read)
    return load


async def create_definitions(admin, address, topics):
    for topic in topics:
        await ask(admin, address, CreateGroup(), encode_body(GroupConfig(group_name=f"of{topic}")))
        for name, count in ((topic, QUEUES), (f"%RETRY%of{topic}", 1)):
            request = CreateTopic(
                topic=name,
                default_topic="TBW102",
                read_queue_nums=count,
                write_queue_nums=count,
                perm=6,
            )
            await ask(admin, address, request)
    if "Popped" in topics:
        mode = RequestMode(topic="Popped", consumer_group="ofPopped", mode="POP")
        await ask(admin, address, SetRequestMode(), encode_body(mode))
        for queue_id in range(QUEUES):  # Otherwise, the first pop could start at the end.
            commit = UpdateConsumerOffset(
                consumer_group="ofPopped", topic="Popped", queue_id=queue_id, commit_offset=0
            )
            await ask(admin, address, commit)


@pytest.mark.parametrize("version", VERSIONS)
async def test_a_live_migration_and_the_way_back_lose_nothing(version, tmp_path):
    topics = TOPICS if version.startswith("4.") else TOPICS + TOPICS_OF_RELEASE_5
    async with open_apache(version, tmp_path) as apache, trio.open_nursery() as nursery:
        config = NamesrvConfig(listen=name_server_address(), data_dir=tmp_path / "our-namesrv")
        ((host, port),) = await nursery.start(NameServer(config).run)
        their_namesrv, our_namesrv = apache.start_namesrv(), f"{host}:{port}"
        both = f"{their_namesrv};{our_namesrv}"
        old = apache.configure("old", namesrvAddr=both, **QUICK_TRANSACTION_CHECKS)
        apache.start(old)
        await apache.wait_registered(old)
        await create_definitions(Admin(both, timeout_s=TIMEOUT_S), old.address, topics)
        load = await start_load(nursery, apache, tmp_path, topics)
        settings = {
            "namesrv": (their_namesrv, our_namesrv),
            "transaction_timeout_ms": 2000,
            "transaction_check_interval_ms": 2000,
        }
        (tmp_path / "new").mkdir()
        new = BrokerGroup(nursery, tmp_path / "new", ("n0",), settings)
        nursery.start_soon(close_on_exit, new.ports)
        await new.start()
        await load.tell("resume", *topics)
        await load.wait_until_flowing()

        # The clients use Apache's name server. Switch, and undo both steps.
        output = await run(live("status", "apache-a", "broker-a", both), exit_code=1)
        output = await run(next_command(output))
        assert "consumer group ofOrdered consumes it in order" in output
        await run(next_command(output))
        await run(live("undo prepare", "apache-a", "broker-a", both), exit_code=1)
        output = await run(live("undo switch", "apache-a", "broker-a", both))
        await wait_drained(next_command(output))
        await run(live("undo prepare", "apache-a", "broker-a", both))

        # Migrate, and stop the old broker as soon as the command allows it.
        output = await run(live("switch", "apache-a", "broker-a", both))
        assert "still receive messages" in await run(next_command(output), exit_code=1)
        output = await move_ordered_topic(load, output)
        await wait_drained(next_command(output))
        await apache.stop(old)
        await load.wait_until_flowing()
        load.check()

        # Move to our name server, and take the way back.
        await load.tell("namesrv", our_namesrv)
        await apache.children.kill("namesrv-1")
        apache.namesrv = our_namesrv
        apache.start(old, namesrvAddr=our_namesrv)
        await apache.wait_registered(old)
        route = await Admin(our_namesrv).topic_route("Plain")
        permissions = {queues.broker_name: queues.perm for queues in route.queue_datas}
        assert {"apache-a": 4, "broker-a": 6} == permissions
        output = await run(live("prepare", "broker-a", "apache-a", our_namesrv))
        output = await move_ordered_topic(load, await run(next_command(output)))
        await wait_drained(next_command(output))
        await new.stop("n0")
        await load.wait_until_flowing()
        load.check()
        nursery.cancel_scope.cancel()


async def close_on_exit(ports):
    try:
        await trio.sleep_forever()
    finally:
        ports.close()
