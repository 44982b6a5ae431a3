"""Test unmodified clients against our cluster: `make suite NAME=interop`.

This program builds the client programs, and starts three brokers and a name server. Each client
then sends and consumes in several scenarios: undisturbed (steady), with an SQL92 filter, and with
the leader killed midway (failover). Request-reply is tested with and without a kill. Each feature
of the client is then checked, and checked again with the leader killed halfway (killed). After
that, the mqadmin subcommands run, a RocketMQ 5 client consumes through Apache's proxy, and the
oldest release of each client sends and consumes. The gRPC clients run last. Every step has a
deadline.

The exit code is 0 if every acknowledged message was consumed, every request got a reply, no pause
was too long and every feature worked. It is 1 if any of these failed, and 2 if the tests could not
run.

With --secure, the servers enforce access control and TLS, and each program is a normal user.
"""

import argparse
import random
import shutil
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import decisions
import trio
import write_only_names
from attrs import evolve
from features import Check
from grpc_clients import scenarios as grpc
from grpc_clients.libraries import LIBRARIES
from history_checks import History
from matrix import CLIENTS, JAVA_55, REQUEST, SQL, STEADY, TRANSACTIONS, table
from mqadmin import STEPS, MQAdminRun
from mqadmin_access import ACCESS_STEPS
from mqadmin_lite import LITE_STEPS
from oldest_releases import oldest_of
from programs import BUILD, GO_SNAPSHOT, PROGRAMS, TOOLS, BuildFailed, Program
from proxy import ProxyRun, fetch_jars
from proxy import build as build_proxy
from refusals import Refusals, nothing_refused
from rich.console import Console
from rich.table import Table
from scenario import Result, Scenario, TransactionScenario
from security import Access, SecureAccess, open_cluster

from chaos.apache.limits import BEHAVIOURS, Setup, limit
from chaos.checkers.streams import Limit
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import LocalCluster

FAILOVERS = {
    "failover": STEADY,
    "sql-failover": SQL,
    "request-failover": REQUEST,
    "transactions-failover": TRANSACTIONS,
}
"""The scenarios in which the leader is killed midway."""

TOLD = tuple(
    name
    for calm in (STEADY, SQL, REQUEST, TRANSACTIONS)
    for name in (calm, *(failover for failover in FAILOVERS if FAILOVERS[failover] == calm))
)
CHECKED, KILLED, MQADMIN, PROXY = "features", "killed", "mqadmin", "proxy"
REFUSED, USERS, DECISIONS = "refused", "mqadmin-users", "decisions"
FIXTURE, OLDEST, NAMES = "fixture", "oldest", write_only_names.SCENARIO
OF_CLIENTS = (*TOLD, CHECKED, KILLED, REFUSED)
SCENARIOS = (*OF_CLIENTS, OLDEST, MQADMIN, USERS, DECISIONS, PROXY, FIXTURE, NAMES, *grpc.SCENARIOS)
GRPC = "grpc"
"""The name that selects all scenarios of the gRPC clients."""

KINDS = {TRANSACTIONS: TransactionScenario}

STEADY_LIMIT_S = 60
CHECK_LIMIT_S = 120
"""The time limit for a check. Go's ordered consumer does not unlock a queue that it loses in a
rebalance, so the queue is idle until the lock expires after 60 s. The next attempt to lock it may
be 20 s later.
"""

FAILOVER_LIMIT_S = 150
"""Without a stable address, a client needs up to 30 s to find the new leader."""

PAUSE_MARGIN_S = 3.0
"""The allowance added to the limits of `make chaos`. These programs sleep for 0.5 s after a failed
send, and several clusters and JVMs start on the same machine in the meantime.
"""

REPLY_TIMEOUT_S = 10.0
"""A requester waits this long for a reply that was lost with the leader."""

FAILOVER_INTERVAL_MS = 20
"""A send interval that is long enough for the leader to die during the sends, not after them."""

SQL_INTERVAL_MS = 5
"""A send interval that is long enough for the consumer to wait for some messages, and to skip
others while it waits.
"""

SQL_EXPRESSION = "TAGS = 'interop' AND third IN ('0', '1') AND number >= 10"


def main(arguments: Sequence[str] | None = None) -> int:
    options = _options(arguments)
    if options.list:
        print(table(CLIENTS))
        return 0
    programs = [program for program in (*PROGRAMS, GO_SNAPSHOT) if program.name in options.clients]
    if set(options.scenarios) <= {OLDEST, *grpc.SCENARIOS}:
        programs = []
    try:
        if not options.no_build:
            _build_all(options, programs)
        if options.build_only:
            return 0
        BUILD.mkdir(exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="run-", dir=BUILD))
        _print(f"logs and data are in {folder}")
        results = trio.run(_run, options, programs, folder)
    except (BuildFailed, ClusterError) as error:
        print(f"interop: {error}", file=sys.stderr)
        return 2
    except ExceptionGroup as group:
        errors, unexpected = group.split(ClusterError)
        if errors is None or unexpected is not None:
            raise
        print(f"interop: {errors.exceptions[0]}", file=sys.stderr)
        return 2
    if options.secure:
        for program in programs:
            _print(f"{program.name}: access control enforcing; {program.transport.value}")
            for check in program.unsigned_checks:
                _print(f"  left out: {check}, whose requests the client does not sign")
    code = _report(results)
    if code == 0 and not options.keep:
        shutil.rmtree(folder)
    return code


async def _run(
    options: argparse.Namespace, programs: Sequence[Program], folder: Path
) -> list[Result]:
    if options.namesrv is not None:
        return [
            await _run_scenario(
                _message_scenario(program, STEADY, options, options.namesrv, folder)
            )
            for program in programs
        ]
    results: list[Result] = []
    for program in programs:
        if set(OF_CLIENTS) & set(options.scenarios):
            results += await _client(program, options, folder)
        if program.name in _tools_wanted(options):
            results += await _tool(program, options, folder)
    if oldest := _oldest_wanted(options):
        results += await _oldest(oldest, options, folder)
    if _proxy_wanted(options):
        results += await _proxy(options, folder)
    if NAMES in options.scenarios and options.groups == 1 and not options.secure:
        _print(f"{NAMES} …")
        results += _print_problems(await write_only_names.run(programs, folder))
    if _fixture_wanted(options):
        results.append(await _fixture(folder))
    return results + await grpc.run(options, folder)


async def _client(program: Program, options: argparse.Namespace, folder: Path) -> list[Result]:
    """Run a client's scenarios on `--jobs` clusters, because scenarios spend most time waiting."""
    trials = [
        partial(_scenario, program, name, options)
        for name in TOLD
        if name in options.scenarios
        and program.tries(FAILOVERS.get(name, name), killed=name in FAILOVERS)
    ]
    trials += [
        partial(_check, program, check, scenario)
        for scenario in (CHECKED, KILLED)
        if scenario in options.scenarios
        for check in program.checks
        if not options.checks or check in options.checks
        if not (options.secure and check in program.unsigned_checks)
    ]
    waiting, results, last = enumerate(trials), {}, []

    async def work(job: int) -> None:
        async with open_cluster(
            folder / f"cluster-{program.name}-{job}",
            program,
            groups=options.groups,
            secure=options.secure,
            stable_address=options.stable_address,
            write_only_names=_setup(options).write_only_names,
        ) as (cluster, access):
            for number, trial in waiting:
                results[number] = await trial(cluster, access, folder)
            if trials and isinstance(access, SecureAccess):
                last.append(
                    evolve(
                        nothing_refused(program, access), scenario=f"nothing refused, cluster {job}"
                    )
                )
            if job == 1 and REFUSED in options.scenarios and isinstance(access, SecureAccess):
                _print(f"{program.name}: {REFUSED} …")
                last.extend(
                    await Refusals(program, access, folder / f"{program.name}-{REFUSED}").run()
                )

    async with trio.open_nursery() as nursery:
        for job in range(max(1, min(options.jobs, len(trials)))):
            nursery.start_soon(work, job + 1)
    return [results[number] for number in sorted(results)] + _print_problems(last)


def _setup(options: argparse.Namespace) -> Setup:
    """Return the set-up. A single group without a stable address uses write-only names."""
    return Setup(
        stable_address=options.stable_address,
        groups=options.groups,
        write_only_names=not options.stable_address and options.groups == 1,
    )


def _pause_limit(program: Program, name: str, options: argparse.Namespace) -> Limit:
    kill_limit = limit(program.name, "kill", _setup(options))
    send_s = kill_limit.send_s
    if FAILOVERS[name] == REQUEST:  # A reply depends on the replier, which is a consumer.
        send_s = (
            max(kill_limit.consumer_s, BEHAVIOURS[program.name].heartbeat_delay_s) + REPLY_TIMEOUT_S
        )
    return Limit(send_s=send_s + PAUSE_MARGIN_S, consumer_s=kill_limit.consumer_s + PAUSE_MARGIN_S)


def _oldest_wanted(options: argparse.Namespace) -> list[Program]:
    wanted = OLDEST in options.scenarios and options.namesrv is None
    return oldest_of(options.clients, secure=options.secure) if wanted else []


async def _oldest(
    programs: Sequence[Program], options: argparse.Namespace, folder: Path
) -> list[Result]:
    """Run the oldest releases on one shared cluster with permissive TLS."""
    async with open_cluster(
        folder / f"cluster-{OLDEST}",
        programs[0],
        groups=options.groups,
        secure=options.secure,
        stable_address=options.stable_address,
    ) as (cluster, access):
        results = [
            await _scenario(program, STEADY, options, cluster, access, folder)
            for program in programs
        ]
        if isinstance(access, SecureAccess):
            refused = evolve(nothing_refused(programs[0], access), client=OLDEST)
            results += _print_problems([refused])
    return results


def _fixture_wanted(options: argparse.Namespace) -> bool:
    return FIXTURE in options.scenarios and "java" in options.clients and not options.secure


async def _fixture(folder: Path) -> Result:
    _print("java: against the pytest fixtures …")
    began_s = trio.current_time()
    tests = Path(__file__).with_name("java_with_fixtures.py")
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={folder / FIXTURE}", str(tests)]
    done = await trio.run_process([*command, "-o", "pythonpath=. tests/interop"], check=False)
    return Result(
        client="java",
        scenario=FIXTURE,
        history=None,
        duration_s=trio.current_time() - began_s,
        problems=(f"pytest ended with {done.returncode}",) if done.returncode else (),
    )


def _proxy_wanted(options: argparse.Namespace) -> bool:
    """Check whether to test Apache's proxy, which needs Java and an unsecured cluster."""
    wanted = PROXY in options.scenarios and options.namesrv is None and not options.secure
    return wanted and "java" in options.clients


async def _proxy(options: argparse.Namespace, folder: Path) -> list[Result]:
    _print("java5: through Apache's proxy …")
    cluster = LocalCluster(folder / "cluster-proxy", stable_address=options.stable_address)
    async with cluster.running():
        await cluster.wait_leaders()
        results = await ProxyRun(cluster=cluster, folder=folder / "proxy").run()
    return _print_problems(results)


def _print_problems(results: list[Result]) -> list[Result]:
    for result in results:
        for problem in result.problems:
            _print(f"  {result.scenario}: {problem}")
    return results


def _tools_wanted(options: argparse.Namespace) -> list[str]:
    """Return the mqadmin scenarios to run. They need the Java client and one broker group."""
    chosen = {MQADMIN, USERS, DECISIONS} & set(options.scenarios)
    wanted = chosen and options.namesrv is None and options.groups == 1
    return [name for name in options.clients if name in TOOLS] if wanted else []


async def _tool(program: Program, options: argparse.Namespace, folder: Path) -> list[Result]:
    """Run mqadmin on separate clusters, because each step's output depends on earlier steps."""
    tool, results = TOOLS[program.name], []
    usual = (*STEPS, *LITE_STEPS) if program.client is JAVA_55 else STEPS
    for name, steps, secure in ((MQADMIN, usual, options.secure), (USERS, ACCESS_STEPS, True)):
        if name not in options.scenarios:
            continue
        _print(f"{tool.name}: {name} …")
        run_folder = folder / f"{program.name}-{name}"
        data = folder / f"cluster-{run_folder.name}"
        async with open_cluster(
            data, tool, groups=1, secure=secure, stable_address=options.stable_address
        ) as (cluster, access):
            result = await MQAdminRun(cluster, run_folder, tool, program, access, steps).run()
        results.append(evolve(result, scenario=f"{name}, {result.scenario}"))
    if DECISIONS in options.scenarios:
        _print(f"{tool.name}: {DECISIONS}, --seed {options.seed} …")
        results += await trio.to_thread.run_sync(decisions.compare, tool, folder, options.seed)
    return _print_problems(results)


async def _check(
    program: Program, name: str, scenario: str, cluster: LocalCluster, access: Access, folder: Path
) -> Result:
    killed: list[str] = []

    async def kill_leader() -> None:
        killed.append(await cluster.kill_leader())

    leaders = await cluster.wait_leaders()
    check = Check(
        program=program,
        name=name,
        namesrv=cluster.namesrv_address,
        broker=min(
            cluster.members.items(), key=lambda item: (item[0] in leaders.values(), item[0])
        )[1].address,
        folder=folder / f"{program.name}-{scenario}-{name}",
        limit_s=CHECK_LIMIT_S if scenario == CHECKED else FAILOVER_LIMIT_S,
        access=access,
        disturb=kill_leader if scenario == KILLED else None,
    )
    result = await _run_scenario(check)
    await _restart(cluster, killed)
    return result


async def _scenario(
    program: Program,
    name: str,
    options: argparse.Namespace,
    cluster: LocalCluster,
    access: Access,
    folder: Path,
) -> Result:
    killed: list[str] = []

    async def kill_leader() -> None:
        killed.append(await cluster.kill_leader())
        _print(f"  killed the leader, {killed[-1]}")

    scenario = _message_scenario(program, name, options, cluster.namesrv_address, folder)
    scenario.access = access
    scenario.history.groups = options.groups
    if name in FAILOVERS:
        scenario.disturb = kill_leader
        scenario.interval_ms = FAILOVER_INTERVAL_MS
        scenario.limit_s = FAILOVER_LIMIT_S
        scenario.pause_limit = _pause_limit(program, name, options)
    result = await _run_scenario(scenario)
    await _restart(cluster, killed)
    return result


def _message_scenario(
    program: Program, name: str, options: argparse.Namespace, namesrv: str, folder: Path
) -> Scenario:
    """Create a scenario whose programs report the messages that they send and consume."""
    proof = FAILOVERS.get(name, name)
    return KINDS.get(proof, Scenario)(
        program=program,
        name=name,
        namesrv=namesrv,
        folder=folder / f"{program.name}-{name}",
        converses=proof == REQUEST,
        count=options.messages,
        interval_ms=SQL_INTERVAL_MS if proof == SQL else 0,
        limit_s=STEADY_LIMIT_S,
        sql=SQL_EXPRESSION if proof == SQL else None,
        history=History(chosen=_is_chosen) if proof == SQL else History(),
    )


def _is_chosen(key: str) -> bool:
    """Evaluate the SQL92 expression for a key, which contains the message's number."""
    number = int(key.rpartition("-")[2])
    return number % 3 < 2 and number >= 10


async def _restart(cluster: LocalCluster, killed: Sequence[str]) -> None:
    for node in killed:
        await cluster.start(node)
    await cluster.wait_leaders()
    await cluster.wait_preferred()


async def _run_scenario(scenario: Scenario | Check) -> Result:
    title = scenario.scenario if isinstance(scenario, Check) else scenario.name
    _print(f"{scenario.program.name}: {title} …")
    result = await scenario.run()
    for problem in result.problems:
        _print(f"  {scenario.program.name}, {title}: {problem}")
    return result


def _build_all(options: argparse.Namespace, programs: Sequence[Program]) -> None:
    libraries = grpc.programs(options)
    if _fixture_wanted(options) and LIBRARIES["java"] not in libraries:
        libraries.append(LIBRARIES["java"])
    for program in (*programs, *_oldest_wanted(options), *libraries):
        _build(program)
    for name in _tools_wanted(options):
        _build(TOOLS[name])
    if _proxy_wanted(options) or grpc.DIFFERENTIAL in grpc.wanted(options):
        _print("building the proxy and its client …")
        build_proxy()
    if grpc.LITE_DIFFERENTIAL in grpc.wanted(options):
        _print("fetching Apache's servers …")
        fetch_jars("apache")


def _build(program: Program) -> None:
    if program.missing_tools:
        raise BuildFailed(f"{program.name} needs {' and '.join(program.missing_tools)} in PATH")
    _print(f"building the {program.name} programs …")
    program.build()


def _report(results: Sequence[Result]) -> int:
    console = Console(width=150)
    with_history = [result for result in results if result.history is not None]
    if with_history:
        console.print(_scenario_table(with_history))
    checked = [result for result in results if result.history is None]
    if checked:
        console.print(_feature_table(checked))
    failed = sum(bool(result.problems) for result in results)
    print(f"{len(results) - failed} passed, {failed} failed")
    return 1 if failed or not results else 0


def _scenario_table(results: Sequence[Result]) -> Table:
    """Build the table of the messages that each client sent and consumed."""
    table = Table("client", "scenario", title="Unmodified clients")
    columns = (
        "brokers",
        "acked",
        "failed",
        "consumed",
        "again",
        "send pause",
        "consumer pause",
        "took",
    )
    for column in columns:
        table.add_column(column, justify="right")
    table.add_column("")
    for result in results:
        history = result.history
        assert history is not None
        table.add_row(
            result.client,
            result.scenario,
            str(history.brokers),
            str(len(history.acked) + len(history.replied) + len(history.prepared)),
            str(len(history.failed)),
            str(len(history.received)),
            str(history.deliveries - len(history.received)),
            f"{history.longest_pause_s:.1f} s",
            "" if result.consumer_pause_s is None else f"{result.consumer_pause_s:.1f} s",
            f"{result.duration_s:.1f} s",
            _verdict(result),
        )
    return table


def _feature_table(results: Sequence[Result]) -> Table:
    """Build the table of the feature checks that each client passed."""
    clients = list(dict.fromkeys(result.client for result in results))
    table = Table("feature", *clients, title="Features")
    cells = {
        (result.scenario, result.client): f"{_verdict(result)}, {result.duration_s:.0f} s"
        for result in results
    }
    for scenario in dict.fromkeys(result.scenario for result in results):
        table.add_row(scenario, *(cells.get((scenario, client), "") for client in clients))
    return table


def _verdict(result: Result) -> str:
    return "FAILED" if result.problems else "ok"


def _options(arguments: Sequence[str] | None) -> argparse.Namespace:
    names = [*(program.name for program in PROGRAMS), "rust"]  # Rust has only a gRPC client.
    parser = argparse.ArgumentParser(prog="run.py", description=__doc__.splitlines()[0])
    parser.add_argument("--clients", nargs="+", choices=[*names, GO_SNAPSHOT.name])
    parser.add_argument("--scenarios", nargs="+", choices=(*SCENARIOS, GRPC), default=SCENARIOS)
    parser.add_argument("--list", action="store_true", help="what is tried with which client")
    parser.add_argument("--checks", nargs="+", help="of the features, only these")
    parser.add_argument("--groups", type=int, default=1, help="broker groups on the three nodes")
    parser.add_argument(
        "--no-stable-address",
        dest="stable_address",
        action="store_false",
        help="give clients the members' own addresses",
    )
    parser.add_argument(
        "--jobs", type=int, default=3, help="clusters that test one client at a time"
    )
    parser.add_argument("--messages", type=int, default=300, help="acknowledged sends wanted")
    parser.add_argument("--namesrv", help="another cluster's name server: only the steady scenario")
    parser.add_argument("--keep", action="store_true", help="keep logs and data after success")
    parser.add_argument("--secure", action="store_true", help="enforce access control and TLS")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of `decisions`")
    building = parser.add_mutually_exclusive_group()
    building.add_argument("--build-only", action="store_true", help="build the programs and exit")
    building.add_argument("--no-build", action="store_true", help="use the programs as last built")
    options = parser.parse_args(arguments)
    if options.secure and options.namesrv is not None:
        parser.error("--secure starts its own clusters: leave out --namesrv")
    if GRPC in options.scenarios:
        options.scenarios = {*options.scenarios, *grpc.SCENARIOS} - {GRPC}
    if options.clients is None:
        options.clients = [*names, GO_SNAPSHOT.name] if options.secure else names
    return options


def _print(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    sys.exit(main())
