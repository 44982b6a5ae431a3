"""Follows the runbook through a drill and through disasters, under every kind of message.

See also: docs/internals/chaos.md
"""

import logging
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Final

import trio

from chaos import semantics
from chaos.apache.load import open_load
from chaos.apache.report import Report
from chaos.checkers import streams
from chaos.checkers.kinds import batches_torn
from chaos.load import Say, under_load
from chaos.server_logs import unexpected_errors
from chaos.sites import disaster, failures, runbook
from chaos.sites.cluster import TwoSites, open_sites
from chaos.sites.disaster import JAVA_INTERVAL_MS, SEND_PAUSE_S, TOPICS, ExcusingRecorder
from chaos.sites.failures import Failure
from chaos.sites.members import compare
from chaos.verdict import Verdict, report
from dledger_py.ledger.config import FETCH_MIN_BYTES_PER_S

RANDOM: Final = "random"
SETTINGS: Final = semantics.SETTINGS | {
    "ledger.segment_size_bytes": str(1024 * 1024),
    "preferred_leader": "n0",  # A seed then determines whether the leader fails.
}

CASES: Final[Mapping[str, Failure | None]] = {"drill": None, **failures.NAMED}


def choose(names: Sequence[str], seed: int) -> list[tuple[str, Failure | None]]:
    """Return the title and the failure of each case. Random cases have consecutive seeds."""
    seeds = count(seed)

    def draw(seed: int) -> tuple[str, Failure]:
        return f"seed-{seed}", failures.draw(seed)

    return [draw(next(seeds)) if name == RANDOM else (name, CASES[name]) for name in names]


async def run(directory: Path, cases: Sequence[tuple[str, Failure | None]], *, say: Say) -> Report:
    """Run each case on new sites. Build the Java program and call `isolate` first.

    **Raises** ChildFailed if a command of the runbook fails, or a state is not reached.
    """
    await trio.Path(directory).mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=directory / "client.log", format="%(asctime)s %(message)s")
    texts, findings = [], list[str]()
    for number, (name, failure) in enumerate(cases, 1):
        say(f"case {number} of {len(cases)}: {name}")
        recorder, folder = ExcusingRecorder(), directory / f"{number}-{name}"
        at_west = {"preferred_leader": "n3"}
        if failure and failure.ending == "west dies while main rejoins":  # The copy must be slow.
            at_west["ledger.fetch_max_bytes_per_s"] = str(FETCH_MIN_BYTES_PER_S)
        async with open_sites(
            folder, SETTINGS, standby_settings=at_west, stable_addresses=True
        ) as sites:
            try:
                if failure is None:
                    verdict = await _drill(sites, recorder, say)
                else:
                    verdict = await disaster.run(failure, sites, recorder, say)
            finally:
                semantics.write_history(sites.directory, recorder.observed())
        texts.append(f"\n{name}\n{report(verdict)}")
        findings += verdict.findings
    texts.append(f"\nFAILED: {len(findings)} findings" if findings else "\nall cases passed")
    return Report(text="\n".join(texts), findings=tuple(findings))


async def _drill(sites: TwoSites, recorder: ExcusingRecorder, say: Say) -> Verdict:
    async with (
        open_load(
            sites.namesrv_address,
            ["java"],
            sites.directory / "clients",
            interval_ms=JAVA_INTERVAL_MS,
        ) as java,
        semantics.feature_workloads(sites, recorder, say, far=False),
        under_load(sites, recorder, say, pause_s=SEND_PAUSE_S, batches=True) as load,
    ):
        await disaster.warm_up(load)
        for step in runbook.steps(runbook.DRILL):
            await disaster.follow(sites, load, step)
            await java.wait_recovered()
    _contents, findings = await compare(sites, TOPICS)
    history = recorder.observed()
    findings += [f"batches_torn: {finding}" for finding in batches_torn(history)]
    for stream in java.streams:
        findings += streams.findings(stream, (), streams.NO_LIMIT)
    return semantics.check(history, findings=[*findings, *unexpected_errors(sites.directory)])
