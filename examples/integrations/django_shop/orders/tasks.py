from django.db import transaction
from django.tasks import default_task_backend, task

from dledger_py.integrations.django import get_client
from orders.models import Order


@task(priority=10)
@transaction.atomic
def charge(order_id: int) -> None:
    if Order.objects.filter(id=order_id, is_paid=False).update(is_paid=True):
        default_task_backend.cancel(Order.objects.get(id=order_id).reminder_id)
        announce.enqueue(order_id)


@task
def announce(order_id: int) -> None:
    get_client().send("Payments", json=order_id, idempotency_key=f"order-{order_id}")
