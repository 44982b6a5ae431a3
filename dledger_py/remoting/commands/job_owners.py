"""Says which application a periodic job belongs to, so that a broker can refuse a second one.

See also: docs/decisions/periodic-jobs.md.
"""

from attrs import frozen


@frozen(kw_only=True)
class JobOwner:
    """Extension: the application of a worker that subscribes to a periodic job's topic."""

    name: str
    """The job's argument `owner`, or else the path of its function."""
    groups: tuple[str, ...] = ()
    """The consumer groups of the worker's handlers. They are omitted if the job has an `owner`."""

    def is_same_as(self, other: JobOwner) -> bool:
        """Check whether two workers, which may run different releases, are one application."""
        if self.groups and other.groups:
            return not set(self.groups).isdisjoint(other.groups)
        return self.name == other.name


def refusal_prefix(group: str) -> str:
    """Return the words by which a worker recognises the refusal of the job with this *group*."""
    return f"another application is already running the job {group!r}"


def refusal(group: str, owner: JobOwner) -> str:
    """Return the remark of the response to a heartbeat, if the job belongs to *owner*."""
    return (
        f"{refusal_prefix(group)}, and the two would share its ticks; give this job another name, "
        f"or if it is the same job, declare it with owner={owner.name!r}"
    )
