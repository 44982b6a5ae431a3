from django.tasks import task
from orders.models import Order


@task
def remind(order_id: int) -> None:
    if Order.objects.filter(id=order_id, is_paid=False).exists():
        print(f"order {order_id} is still unpaid")


@task
def send_digest() -> None:
    print("sending the weekly digest")
