from django.db import transaction
from mysite.worker import app

from dledger_py.integrations.django import send_on_commit
from orders.models import Order


@app.handler("Orders", group="billing")
@transaction.atomic
def bill(order_id: int) -> None:
    Order.objects.filter(id=order_id).update(is_paid=True)
    send_on_commit("Payments", json=order_id)


@app.periodic("unpaid-orders", every="10m")
def send_unpaid_orders() -> None:
    for order in Order.objects.filter(is_paid=False):
        send_on_commit("Orders", json=order.id, idempotency_key=f"order-{order.id}")
