"""The next release of `celery_tasks`. Its worker does not let unknown tasks wait."""

from celery import shared_task

from dledger_py.client.pop import postponements

postponements.WAIT_S_MAX = 0


@shared_task(name="added")
def added(number):
    return number
