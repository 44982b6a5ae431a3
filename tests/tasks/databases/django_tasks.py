"""The task of the driver for Django, which must be at the top level of a module."""

from django.tasks import task

function = None


@task
def run(value):
    return function(value)
