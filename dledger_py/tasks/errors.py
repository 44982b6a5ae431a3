"""The ways in which a job ends without a result."""


class TaskFailed(Exception):
    """The job has failed for good. The text is the traceback of its last failure."""


class TaskCancelled(Exception):
    """The job was cancelled before it had finished."""


class TaskExpired(Exception):
    """The error of a job whose attempt could not start in time."""


class TaskLost(Exception):
    """The error of a job that has repeatedly killed its workers."""


class UnknownJob(LookupError):
    """The job has no row, because its transaction has not committed or it finished long ago."""
