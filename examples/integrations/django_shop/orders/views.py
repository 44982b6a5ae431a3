from django.db import transaction
from django.http import JsonResponse
from django.views.decorators.http import require_POST

from dledger_py.integrations.django import get_client, send_on_commit
from orders.models import Order


@require_POST
@transaction.atomic
def place_order(request, cents):
    order = Order.objects.create(cents=cents)
    order.reminder = get_client().send("Reminders", json=order.id, delay=3600).recall_handle
    order.save()
    send_on_commit("Orders", json=order.id, idempotency_key=f"order-{order.id}")
    return JsonResponse({"id": order.id})
