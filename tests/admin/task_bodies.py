"""Builds the bodies that the Django backend and the Kombu transport store."""

import json


def django(task, *args, **kwargs):
    return json.dumps({"id": "x" * 32, "task": task, "args": args, "kwargs": kwargs, "priority": 0})


def celery(task, argsrepr, kwargsrepr="{}"):
    """The headers are beyond a job's preview, and the inner body is not JSON."""
    headers = {"task": task, "argsrepr": argsrepr, "kwargsrepr": kwargsrepr}
    return json.dumps({"body": "gASV" * 100, "headers": headers})
