"""Sends messages from a Django project, and runs its handlers and tasks in a worker.

    with transaction.atomic():
        order = Order.objects.create(cents=1999)
        send_on_commit("Orders", json={"id": order.id})

See docs/guide/applications/django.md for the guide.
"""

import django

from dledger_py.integrations.django.project import handle_tasks, prepare_worker, schedule_task
from dledger_py.integrations.django.sending import get_client, send_on_commit
from dledger_py.library_checks import require_supported

require_supported("django", django.__version__)

__all__ = ["get_client", "handle_tasks", "prepare_worker", "schedule_task", "send_on_commit"]
