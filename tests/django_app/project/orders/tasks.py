import asyncio
import logging

from orders.api import task
from orders.models import Order
from tidelog import Snooze


@task
def item_of(order_id):
    return Order.objects.get(id=order_id).item


@task(queue_name="mail")
async def count_orders():
    return await Order.objects.acount()


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
def item_twice(order_id):
    return [item_of.enqueue(order_id).id, item_of.using(data_key=False).enqueue(order_id).id]


@task
def fail():
    raise Order.DoesNotExist("no such order")


@task(takes_context=True, backend="twice")
def flaky(context):
    if context.attempt == 1:
        raise ValueError("not yet")
    return [context.attempt, context.task_result.id, context.task_result.status]


@task(backend="patient")
async def slow():
    await asyncio.sleep(10)


@task
async def waits():
    await asyncio.Event().wait()


@task(queue_name="transactional-email-of-high-priority", backend="anywhere")
def far_away(): ...


@task
def chained():
    try:
        {}["key"]
    except KeyError as error:
        logging.getLogger("orders").warning("this line is not part of the traceback")
        raise ValueError("no key") from error


@task(backend="inline")
def usually_inline():
    return "moved"


@task(backend="inline", queue_name="no name for Tidelog")
def always_inline(): ...


@task(takes_context=True)
def leak(context):
    if context.attempt == 1:
        raise Snooze(delay=1)
    raise ConnectionError("no way to postgresql://ann:hunter2@db/shop")


@task
def not_json():
    return object()


@task(takes_context=True, backend="twice")
def last_chance(context):
    if context.attempt == 1:
        raise Snooze(delay=1)
    if not context.is_last_attempt:
        raise ConnectionError
    return [context.attempt, context.counted_attempt]
