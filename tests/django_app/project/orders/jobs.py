import os

from orders.models import Order
from tidelog import App
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"1": bytes(32)})) if os.environ.get("SHOP_ENCRYPTS") else None)


@app.job("ship", queue="shipping")
def ship(order_id: int) -> str:
    return f"shipped {Order.objects.get(id=order_id).item}"
