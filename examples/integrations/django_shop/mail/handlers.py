from mysite.worker import app
from orders.models import Order


@app.handler("Payments", group="mail")
async def send_receipt(order_id: int) -> None:
    order = await Order.objects.aget(id=order_id)
    print(f"order {order.id} is paid: {order.cents} cents")
