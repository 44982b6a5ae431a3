"""A scenario in which Apache's clients use the virtual address while machines fail in turn."""

from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from chaos.apache.limits import Setup, limit
from chaos.apache.load import open_load
from chaos.apache.report import Report, check_load
from chaos.checkers.streams import Limit, Stream
from chaos.load import Say
from chaos.machines.faults import FAULTS, Fault, Site
from chaos.machines.guide import NAMESRV, STABLE_PORT, VIRTUAL_ADDRESS
from chaos.machines.network import open_machines

DETECTION_MAX_S: Final = 5.0
"""The longest acceptable send pause after a silent failure, which only a timeout can detect."""

PEER_SYNC_DELAY_S: Final = 0.5
"""How long to wait for HAProxy to report a new connection to its peers."""


@frozen(kw_only=True)
class Plan:
    """The clients, the faults, and the number of repetitions of each fault."""

    clients: tuple[str, ...]
    faults: tuple[str, ...] = tuple(FAULTS)
    times: int = 3


async def run(directory: Path, plan: Plan, *, say: Say) -> Report:
    """Run each fault on new machines. Call `isolate` first, and build the programs."""
    texts: list[str] = []
    findings: list[str] = []
    for name in plan.faults:
        report = await _run_fault(directory / name, plan, FAULTS[name], say)
        texts.append(f"\n{name}: {FAULTS[name].description}\n{report.text}")
        findings += [f"{name}: {finding}" for finding in report.findings]
    texts.append(f"\nFAILED: {len(findings)} findings" if findings else "\nall faults passed")
    return Report(text="\n".join(texts), findings=tuple(findings))


async def _run_fault(directory: Path, plan: Plan, fault: Fault, say: Say) -> Report:
    idle_s: list[float] = []
    async with open_machines(directory) as machines:
        site = Site(machines=machines)
        await site.wait_healthy()
        async with open_load(NAMESRV, plan.clients, directory / "clients") as load:
            for number in range(1, plan.times + 1):
                machine = await site.choose(
                    is_leader=fault.is_leader, has_address=fault.has_address
                )
                if not await load.wait_recovered():
                    break
                say(f"{fault.description}, {number} of {plan.times}: {machine.node}")
                async with trio.open_nursery() as nursery:
                    if fault.has_address and fault.is_sudden:
                        await nursery.start(_time_idle_connection, idle_s)
                    load.fault(fault.description)
                    await fault.action(site, load, machine)
            await site.wait_healthy()
            await load.wait_recovered()
    report = check_load(load, lambda stream: _limit(stream, fault))
    failed = []
    if any(seconds >= DETECTION_MAX_S for seconds in idle_s):
        failed.append(f"an idle connection was not reset within {DETECTION_MAX_S:g} s")
    *lines, verdict = report.text.splitlines()
    lines += [f"  an idle connection outlived the fault by {seconds:.2f} s" for seconds in idle_s]
    lines += [*(f"FAILED {finding}" for finding in failed), "FAILED" if failed else verdict]
    return Report(text="\n".join(lines), findings=(*report.findings, *failed))


async def _time_idle_connection(idle_s: list[float], task_status: trio.TaskStatus[None]) -> None:
    """Measure how long an idle connection survives the fault, and append the result to `idle_s`.

    A consumer's connection is idle when its topic has no traffic. The regular load does not cover
    this case, because its consumers always have a pull in flight, and the kernel keeps
    retransmitting that request.
    """
    async with await trio.open_tcp_stream(VIRTUAL_ADDRESS, STABLE_PORT) as stream:
        await trio.sleep(PEER_SYNC_DELAY_S)
        task_status.started()
        start_s = trio.current_time()
        with trio.move_on_after(DETECTION_MAX_S), suppress(trio.BrokenResourceError):
            await stream.receive_some()
        idle_s.append(trio.current_time() - start_s)


def _limit(stream: Stream, fault: Fault) -> Limit:
    if fault.limit_kind != "silent":
        return limit(stream.client, fault.limit_kind, Setup(), ordered=stream.ordered)
    after_kill = limit(stream.client, "kill", Setup(), ordered=stream.ordered)
    return Limit(send_s=DETECTION_MAX_S, consumer_s=after_kill.consumer_s + DETECTION_MAX_S)
