from contextlib import suppress

from mysite.worker import app
from orders.models import Order

from dledger_py.client import Client, ResponseError


@app.handler("Payments", group="mail")
async def send_receipt(order_id: int, mq: Client) -> None:
    order = await Order.objects.aget(id=order_id, is_paid=True)
    if order.reminder:
        with suppress(ResponseError):  # The reminder may already be due.
            await mq.recall(order.reminder)
    print(f"order {order.id} is paid: {order.cents} cents")


@app.handler("Reminders", group="reminders")
def send_reminder(order_id: int) -> None:
    if Order.objects.filter(id=order_id, is_paid=False).exists():
        print(f"order {order_id} is still unpaid")
