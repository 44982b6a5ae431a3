"""Operators, who run real `dledger` commands, and have accidents while they do."""

import shlex
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import anyio
import trio
from attrs import frozen

from chaos.sim.search.actions.action import Action
from chaos.sim.search.model.history import EPOCH_S, OPERATOR, Command
from chaos.sim.search.programs import Request
from chaos.sim.search.stage import Stage
from chaos.sim.search.terminal import Accident

RETRY_S = 5.0
TRIES = 6
JOB_STATES = ("RETRYING", "SCHEDULED", "DEAD")


@frozen(kw_only=True)
class Dledger(Action):
    """Runs a command. These words of its line are replaced first:

    - `RETRYING`, `SCHEDULED` or `DEAD`: the id of a job in that list, if one appears
    - `@7`: the time 7 s after the start of the run
    - `FILE`: a file that lasts for the run, or a JSON object: a file with that content
    """

    line: str
    job_index: int = 0
    """The place of that job in its list, modulo the list's length."""
    shell: str = ""
    """The commands of one shell run one after another. Without a shell, it starts immediately."""
    interrupts: bool = False
    """Whether the operator first waits a while for a handler of the command's group to run."""
    previews: bool = False
    """Whether the operator first adds `--dry-run`, and stops if that is refused."""
    kill_at: int = 0
    ctrl_c_at: int = 0
    late_at: int = 0
    late_s: float = 8.0
    repeats: int = 0
    """How often the operator runs the command again, whatever its result."""
    insists: bool = False
    """Whether the operator then repeats the command for a while, until it succeeds."""

    async def perform(self, stage: Stage) -> None:
        async with stage.locks[f"shell {self.shell}"] if self.shell else nullcontext():
            await self._run(stage)

    async def _run(self, stage: Stage) -> None:
        words, job = shlex.split(self.line), ""
        for index, word in enumerate(words):
            if word in JOB_STATES and "-g" in words:
                jobs = await _wait_for_jobs(stage, words[words.index("-g") + 1], word.lower())
                if not jobs:
                    return
                chosen = jobs[self.job_index % len(jobs)]
                words[index], job = chosen["id"], "".join(chosen["keys"]) or "a tick"
            elif word.startswith("@"):
                words[index] = str(round(1000 * (EPOCH_S + float(word[1:]))))
            elif word == "FILE" or word.startswith("{"):
                path = stage.cluster.folder / f"{'export' if word == 'FILE' else 'edited'}.json"
                if word != "FILE":
                    path.write_text(word)
                elif words[0] == "import" and not path.exists():
                    return
                words[index] = str(path)
        line, preview = shlex.join(words), None
        if "--all" in words and "-g" in words:
            await _wait_for_jobs(stage, words[words.index("-g") + 1], "dead")
        if self.interrupts:
            await stage.wait_for_handler(words[words.index("-g") + 1] if "-g" in words else "")
        if words[0] == "site":
            await stage.run("site status")
            await stage.run("health")
        if self.previews:
            preview = await stage.run(f"{line} --dry-run")
            if preview.exit_code in (1, 2):
                return
            preview = preview if preview.exit_code == 0 else None
        for repetition in range(1 + self.repeats + TRIES * self.insists):
            command = stage.new_command(line)
            command.job, command.preview = job, None if repetition else preview
            await stage.run(command, Accident() if repetition else self._accident(stage, command))
            stage.has_changed.set()
            if self.insists and repetition >= self.repeats:
                if command.succeeded or stage.ending.is_set():
                    return
                await stage.sleep(RETRY_S)

    def _accident(self, stage: Stage, command: Command) -> Accident:
        def deliver_late(request: Request) -> None:
            command.late_until_s = trio.current_time() + self.late_s
            command.late_code = request.code
            program = stage.new_program(OPERATOR)
            stage.log("!", f"a request of {command} is delayed by {self.late_s:g} s")

            async def deliver() -> None:
                await trio.sleep(self.late_s)
                with suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
                    with trio.move_on_after(1):
                        stream = await program.environment.dial(*request.address)
                        await stream.send(request.content)
                        await stream.receive()

            stage.cluster.nursery.start_soon(partial(program.run, deliver))

        return Accident(
            kill_at=self.kill_at,
            ctrl_c_at=self.ctrl_c_at,
            late_at=self.late_at,
            deliver_late=deliver_late,
        )


# Any: a job as the command prints it.
async def _wait_for_jobs(stage: Stage, group: str, state: str) -> list[Any]:
    for _ in range(TRIES):
        jobs = await stage.run(f"admin jobs -g {group} {state}")
        if jobs.succeeded and jobs.result["jobs"]:
            return list(jobs.result["jobs"])
        await stage.sleep(RETRY_S / 2)
        if stage.ending.is_set():
            break
    return []
