"""Operators, who run real `dledger` commands, and have accidents while they do."""

from __future__ import annotations

import shlex
from contextlib import suppress
from functools import partial

import anyio
import trio
from attrs import frozen

from chaos.sim.search.actions.action import Action
from chaos.sim.search.model.history import EPOCH_S, Command
from chaos.sim.search.stage import OPERATOR, Stage
from chaos.sim.search.terminal import Accident

RETRY_S = 5.0
TRIES = 20
JOB_STATES = ("RETRYING", "SCHEDULED", "DEAD")


@frozen(kw_only=True)
class Dledger(Action):
    """Runs a command. These words of its line are replaced first:

    - `RETRYING`, `SCHEDULED` or `DEAD`: the id of the group's first job in that list
    - `@7`: the time 7 s after the start of the run
    - `FILE`: a file that lasts for the run, or a JSON object: a file with that content
    """

    line: str
    previews: bool = False
    """Whether the operator first adds `--dry-run`, and continues only if that succeeds."""
    kill_at: int = 0
    ctrl_c_at: int = 0
    late_at: int = 0
    late_s: float = 8.0
    repeats: int = 0
    """How often the operator runs the command again, whatever its result."""
    insists: bool = False
    """Whether the operator then repeats the command for a while, until it succeeds."""

    async def perform(self, stage: Stage) -> None:
        words, job = shlex.split(self.line), ""
        for index, word in enumerate(words):
            if word in JOB_STATES:
                group = words[words.index("-g") + 1]
                jobs = await stage.run(f"admin jobs -g {group} {word.lower()}")
                if not jobs.succeeded or not jobs.result["jobs"]:
                    return
                first = jobs.result["jobs"][0]
                words[index], job = first["id"], "".join(first["keys"]) or "a tick"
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
        if self.previews:
            preview = await stage.run(f"{line} --dry-run")
            if preview.exit_code != 0:
                return
        for repetition in range(1 + self.repeats + TRIES * self.insists):
            command = stage.new_command(line)
            command.job, command.preview = job, None if repetition else preview
            await stage.run(command, Accident() if repetition else self._accident(stage, command))
            if self.insists and repetition >= self.repeats:
                if command.succeeded or stage.ending.is_set():
                    return
                await stage.sleep(RETRY_S)

    def _accident(self, stage: Stage, command: Command) -> Accident:
        def deliver_late(request: bytes, host: str, port: int) -> None:
            command.late_until_s = trio.current_time() + self.late_s
            program = stage.new_program(OPERATOR)
            stage.log("!", f"a request of {command} is delayed by {self.late_s:g} s")

            async def deliver() -> None:
                await trio.sleep(self.late_s)
                with suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
                    with trio.move_on_after(1):
                        stream = await program.environment.dial(host, port)
                        await stream.send(request)
                        await stream.receive()

            stage.cluster.nursery.start_soon(partial(program.run, deliver))

        return Accident(
            kill_at=self.kill_at,
            ctrl_c_at=self.ctrl_c_at,
            late_at=self.late_at,
            deliver_late=deliver_late,
        )
