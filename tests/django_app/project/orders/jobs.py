import os
from contextlib import nullcontext, suppress

from django.db import connection, transaction

from orders.models import Order
from tidelog import App, JobContext, Retry, StrictContext, outbox
from tidelog.encryption import Encryption, Keys

app = App(encryption=Encryption(Keys({"1": bytes(32)})) if os.environ.get("SHOP_ENCRYPTS") else None)


@app.job("ship", queue="shipping")
def ship(order_id: int) -> str:
    return f"shipped {Order.objects.get(id=order_id).item}"


def create(item: str) -> int:
    return Order.objects.create(item=item).id


@app.job("onboard", retry=Retry(delays=[1]))
def onboard(ctx: StrictContext) -> str:
    @transaction.atomic
    def sign_up() -> int:
        order_id = create("tea")
        outbox.enqueue(connection, "elsewhere", queue="elsewhere")
        if ctx.attempt == 1:
            raise ConnectionError
        return order_id

    order_id = ctx.step_blocking("sign-up", sign_up)
    ctx.sleep_blocking("welcome", 1)
    return Order.objects.get(id=order_id).item


@app.job("delegate")
def delegate(ctx: StrictContext, is_within: bool) -> None:
    ctx.step_blocking("create", transaction.atomic(create), "tea")
    with transaction.atomic() if is_within else nullcontext():
        ctx.call_blocking("other", "other", queue="elsewhere")


@app.job("strictly")
def strictly(ctx: StrictContext) -> None:
    ctx.step_blocking("around", transaction.atomic(create), "tea")
    with transaction.atomic():
        ctx.step_blocking("within", create, "cups")


@app.job("import", retry=Retry(delays=[1]))
def import_rows(ctx: JobContext) -> None:
    while (first := ctx.cursor or 0) < 6:
        with transaction.atomic():
            for row in range(first, first + 3):
                with suppress(KeyError), transaction.atomic():
                    ctx.save_cursor(99)
                    raise KeyError
                assert (ctx.cursor or 0) == row
                Order.objects.create(item=str(row))
                ctx.save_cursor(-1)
                ctx.save_cursor(row + 1)
                if row == 4 and ctx.attempt == 1:
                    raise ConnectionError


@app.job("credit", retry=Retry(delays=[1]))
def credit(ctx: JobContext) -> None:
    def mail() -> None:
        if ctx.attempt == 1:
            raise ConnectionError

    for is_first in (True, False):  # as after a serialization failure
        with suppress(KeyError), transaction.atomic():
            transaction.on_commit(mail)
            if ctx.cursor is None:
                ctx.save_cursor(create("credit"))
            if is_first:
                raise KeyError
