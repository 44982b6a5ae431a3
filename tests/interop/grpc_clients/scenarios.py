"""Runs and reports the gRPC scenarios of `run.py`, each on a separate cluster."""

import argparse
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

import trio
from programs import Program
from rich.console import Console
from rich.table import Table
from scenario import Result
from security import open_cluster

from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from dledger_py.cluster.security import shared_settings
from dledger_py.cluster.servers import ServerProcess
from grpc_clients import differential
from grpc_clients.application import Schedule
from grpc_clients.balancer import open_balancer
from grpc_clients.catalog import BATCHES, CHECKS, OLDEST_CHECKS, REFUSALS
from grpc_clients.deliveries import longest_pause_s
from grpc_clients.libraries import LIBRARIES, OLDEST, obstacle
from grpc_clients.rounds import Outcome, Round

BROKERS_KILLED, BALANCER_KILLED = "grpc-brokers-killed", "grpc-balancer-killed"
OLDEST_ROUND = "grpc-oldest"
FULL_ROUNDS = ("grpc-brokers", BROKERS_KILLED, "grpc-proxy", "grpc-proxy-killed", BALANCER_KILLED)
ROUNDS = (*FULL_ROUNDS, OLDEST_ROUND)
DIFFERENTIAL, LITE_DIFFERENTIAL = "grpc-differential", "grpc-lite-differential"
COMPARISONS = {DIFFERENTIAL: differential.PROXIES, LITE_DIFFERENTIAL: differential.SERVERS}
SCENARIOS = (*ROUNDS, *COMPARISONS)
FREQUENT_CHECKS = {"transaction_check_interval_ms": "5000"}


def wanted(options: argparse.Namespace) -> list[str]:
    """Return the scenarios to run. Apache's proxy needs an unsecured cluster with one group."""
    if options.namesrv is not None or not LIBRARIES.keys() & options.clients:
        return []
    compares = not options.secure and options.groups == 1 and "java" in options.clients
    return [name for name in (SCENARIOS if compares else ROUNDS) if name in options.scenarios]


def programs(options: argparse.Namespace) -> list[Program]:
    names = set()
    for scenario in wanted(options):
        names |= {"python"} if scenario in COMPARISONS else set(_clients(scenario, options))
    return [library for name, library in LIBRARIES.items() if name in names]


def _clients(round_name: str, options: argparse.Namespace) -> list[str]:
    if round_name == OLDEST_ROUND:
        return [oldest for client, oldest in OLDEST.items() if client in options.clients]
    return [client for client in LIBRARIES if client in options.clients]


def _batches(round_name: str, options: argparse.Namespace) -> dict[str, list[str]]:
    """Return the checks of a round, by batch."""
    chosen = set(options.checks or CHECKS)
    if round_name == OLDEST_ROUND:
        chosen &= set(OLDEST_CHECKS)
    if not options.secure or round_name.endswith("-killed"):
        chosen -= set(REFUSALS)
    return {name: [check for check in batch if check in chosen] for name, batch in BATCHES.items()}


async def run(options: argparse.Namespace, folder: Path) -> list[Result]:
    results = []
    for name in wanted(options):
        print(f"{name} …", flush=True)
        if name in COMPARISONS:
            results += await _compare(name, options, folder)
            continue
        for batch, checks in _batches(name, options).items():
            (folder / batch).mkdir(exist_ok=True)
            results += await _round(name, batch, checks, options, folder / batch)
    return results


def _open_cluster(name: str, options: argparse.Namespace, folder: Path):
    """Open a cluster with permissive TLS, because several clients use plain text by default."""
    return open_cluster(
        folder / f"cluster-{name}",
        LIBRARIES["python"],
        groups=options.groups,
        secure=options.secure,
        stable_address=options.stable_address,
        settings=COMPARISONS[name].settings if name in COMPARISONS else FREQUENT_CHECKS,
    )


async def _compare(name: str, options: argparse.Namespace, folder: Path) -> list[Result]:
    started_at = time.monotonic()
    async with _open_cluster(name, options, folder) as (cluster, _), _brokers(cluster) as endpoints:
        calls, problems = await COMPARISONS[name].run(cluster, endpoints[0], folder / name)
    for difference in COMPARISONS[name].intended:
        print(f"  intended: {difference.case}: {difference.reason}")
    return [_result("raw gRPC", f"{name}, {calls} calls", started_at, problems)]


async def _round(
    name: str, batch: str, chosen: Sequence[str], options: argparse.Namespace, folder: Path
) -> list[Result]:
    started_at, killed = time.monotonic(), name.endswith("-killed")
    clients = _clients(name, options)
    loses_server = name in (BROKERS_KILLED, BALANCER_KILLED)
    cannot = {
        (client, check): reason
        for client in clients
        for check in chosen
        if (reason := obstacle(client, check, loses_server=loses_server))
    }
    if len(cannot) == len(clients) * len(chosen):
        return []
    open_endpoints = {"proxy": _proxy, "balancer": _balancer}.get(name.split("-")[1], _brokers)
    async with (
        _open_cluster(name, options, folder) as (cluster, access),
        open_endpoints(cluster) as endpoints,
    ):
        outcomes = await Round(
            cluster=cluster,
            access=access,
            folder=folder / name,
            endpoints=endpoints,
            checks={
                client: [check for check in chosen if (client, check) not in cannot]
                for client in clients
            },
            schedule=Schedule(killed),
        ).run()
    _print_table(f"{name}, {batch}", clients, chosen, outcomes, cannot)
    results = []
    for client in clients:
        if client_outcomes := [outcome for outcome in outcomes if outcome.client == client]:
            problems = [
                f"{outcome.check}: {text}"
                for outcome in client_outcomes
                for text in outcome.application.problems
            ]
            title = f"{name}, {batch}, {len(client_outcomes)} checks"
            if len(client_outcomes) < len(chosen):
                title += f", {len(chosen) - len(client_outcomes)} that it cannot do"
            results.append(_result(client, title, started_at, problems))
    return results


@asynccontextmanager
async def _brokers(cluster: LocalCluster) -> AsyncIterator[Sequence[str]]:
    yield sorted(member.grpc_address for member in cluster.layout.members)


@asynccontextmanager
async def _balancer(cluster: LocalCluster) -> AsyncIterator[Sequence[str]]:
    async with _brokers(cluster) as backends, open_balancer(backends) as address:
        yield [address]


@asynccontextmanager
async def _proxy(cluster: LocalCluster) -> AsyncIterator[Sequence[str]]:
    """Run `dledger proxy` with the brokers' key and certificate."""
    with closing(PortReservations()) as ports:
        settings = shared_settings(cluster.settings) | {
            "listen": f"127.0.0.1:{ports.reserve_any()}",
            "namesrv": f'["{cluster.namesrv_address}"]',
            "data_dir": str(cluster.directory / "proxy"),
        }
        server = ServerProcess(
            name="proxy",
            module="dledger_py.proxy",
            arguments=[f"--set={key}={value}" for key, value in settings.items()],
            log_path=cluster.layout.log_path("proxy"),
        )
        async with trio.open_nursery() as nursery:
            await server.start(nursery, timeout_s=cluster.ready_timeout_s)
            try:
                yield [settings["listen"]]
            finally:
                with trio.CancelScope(shield=True):
                    await server.stop(grace_s=cluster.grace_s)


def _result(client: str, scenario: str, started_at: float, problems: Sequence[str]) -> Result:
    for problem in problems:
        print(f"  {client}: {problem}", flush=True)
    return Result(
        client=client,
        scenario=scenario,
        history=None,
        duration_s=time.monotonic() - started_at,
        problems=tuple(problems),
    )


def _print_table(
    name: str,
    clients: Sequence[str],
    checks: Sequence[str],
    outcomes: Sequence[Outcome],
    cannot: Mapping[tuple[str, str], str],
) -> None:
    caption = "longest pause: between acknowledged sends / between deliveries"
    table = Table("check", *clients, title=name, caption=caption)
    cells = {key: f"CANNOT: {reason}" for key, reason in cannot.items()}
    cells |= {(outcome.client, outcome.check): _cell(outcome) for outcome in outcomes}
    for check in checks:
        table.add_row(check, *(cells[client, check] for client in clients))
    Console(width=200).print(table)


def _cell(outcome: Outcome) -> str:
    app = outcome.application
    parts = ["FAILED" if app.problems else "ok"]
    if CHECKS[outcome.check].streams:
        sends_s = longest_pause_s(app.sent_at_s)
        deliveries_s = longest_pause_s([delivery["at_s"] for delivery in app.deliveries.consumed])
        parts.append(f"{len(app.sent_at_s)} acked, pause {sends_s:.1f} / {deliveries_s:.1f} s")
    if app.failed_calls:
        parts.append(f"failed calls: {len(app.failed_calls)}")
    return ", ".join(parts)
