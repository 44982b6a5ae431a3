from datetime import timedelta

from django.db import transaction
from django.http import JsonResponse
from django.utils import timezone
from django.views.decorators.http import require_POST
from mail.tasks import remind

from orders.models import Order
from orders.tasks import charge


@require_POST
@transaction.atomic
def place_order(request, cents):
    order = Order.objects.create(cents=cents)
    in_an_hour = timezone.now() + timedelta(hours=1)
    order.reminder_id = remind.using(run_after=in_an_hour).enqueue(order.id).id
    order.save()
    charge.enqueue(order.id)
    return JsonResponse({"id": order.id})
