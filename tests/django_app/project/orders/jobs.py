from orders.models import Order
from tidelog import App

app = App()


@app.job("ship", queue="shipping")
def ship(order_id: int) -> str:
    return f"shipped {Order.objects.get(id=order_id).item}"
