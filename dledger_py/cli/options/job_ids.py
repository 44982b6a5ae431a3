"""The type of the options that name a job."""

from typing import Any

import click

from dledger_py.remoting.commands.job_ids import JobId, JobPlace


class JobIdType(click.ParamType):  # type: ignore[type-arg]  # generic only from click 8.3
    """The id of a waiting job, or that of a dead letter."""

    name = "id"

    def __init__(self, *, is_dead: bool) -> None:
        self._is_dead = is_dead

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> JobId:
        try:
            job_id = JobId.parse(str(value).strip())
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if job_id.place is JobPlace.DEAD and not self._is_dead:
            self.fail("this is a dead letter; use resendDeadLetters or discardDeadLetters", param)
        if job_id.place is not JobPlace.DEAD and self._is_dead:
            self.fail("this is a waiting job, not a dead letter; use runJob or cancelJob", param)
        return job_id
