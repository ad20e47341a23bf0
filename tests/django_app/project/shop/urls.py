from django.http import HttpResponse
from django.urls import path
from orders.api import task
from orders.models import Order
from orders.tasks import item_of


@task
def beside_a_view():
    return "found"


def place(_request, item):
    result = item_of.enqueue(Order.objects.create(item=item).id)
    if item == "nothing":
        raise ValueError(item)
    return HttpResponse(result.id)


def status(_request, result_id):
    return HttpResponse(item_of.get_result(result_id).status)


urlpatterns = [path("place/<item>", place), path("status/<slug:result_id>", status)]
