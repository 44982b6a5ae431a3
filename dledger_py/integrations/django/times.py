"""Converts the times of tasks, which have a zone, for a project without `USE_TZ`."""

from datetime import datetime

from django.conf import settings
from django.utils import timezone


def as_aware(time: datetime) -> datetime:
    """Add the project's time zone to a time that has none."""
    return time if time.tzinfo else time.replace(tzinfo=timezone.get_default_timezone())


def as_project_time(time: datetime | None) -> datetime | None:
    """Return *time* in the form that `timezone.now` has in this project."""
    if time is None or settings.USE_TZ:
        return time
    return as_aware(time).astimezone(timezone.get_default_timezone()).replace(tzinfo=None)
