"""The jobs and the observer of a shop. docker-compose.yml and the Kustomize base run them."""

import asyncpg

from tidelog import App, JobContext, ObserverContext, Retry, StrictContext

app = App()


@app.job("send-invoice", queue="billing", retry=Retry(max_attempts=5, delays=[1, 5, 30]), timeout=30)
async def send_invoice(ctx: JobContext, order_id: str) -> dict[str, str | int]:
    """Pretend to send an invoice."""
    return {"sent": order_id, "attempt": ctx.attempt}


@app.job("charge-card", queue="payments", retry=Retry(max_attempts=10, delays=[1]), timeout=30)
async def charge_card(order_id: str, bank_is_down: bool = False) -> str:
    """Pretend to charge a card. It has a queue of its own, because breaker.py pauses whole queues."""
    if bank_is_down:
        raise ConnectionError("the bank does not respond")
    return f"order {order_id} is paid"


@app.job("check-out", queue="billing")
async def check_out(ctx: StrictContext, order_id: str) -> str:
    """Charge the card, and then send the invoice. After a crash, a finished call is not repeated."""
    receipt = await ctx.call("charge", charge_card.job(order_id))
    await ctx.call("invoice", send_invoice.job(order_id))
    return receipt


CREATE = """
CREATE TABLE IF NOT EXISTS unpaid_orders (job_id text PRIMARY KEY, order_id text, error text)
"""
INSERT = "INSERT INTO unpaid_orders VALUES ($1, $2, $3) ON CONFLICT (job_id) DO UPDATE SET error = $3"
DELETE = "DELETE FROM unpaid_orders WHERE job_id = $1"


@app.observer(
    "unpaid-orders",
    wire_names=["charge-card"],
    types=["dead_lettered", "lease_expired", "requeued"],
    start="beginning",
)
async def track_unpaid_orders(ctx: ObserverContext) -> None:
    """Keep a table of the orders whose payment was given up, until somebody requeues the job.

    The events of a job come in order, and both statements can be repeated. So an event may come twice.
    """
    job_id = ctx.transition.job_id
    database = await asyncpg.connect(app.settings.postgres)  # these events are too rare for a pool
    try:
        await database.execute(CREATE)
        if ctx.transition.state == "DeadLettered":
            job = await ctx.job()  # None if it was purged meanwhile
            await database.execute(INSERT, job_id, job and job.payload_value["order_id"], ctx.error)
        else:
            await database.execute(DELETE, job_id)
    finally:
        await database.close()
