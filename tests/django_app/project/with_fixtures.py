"""Tests in the style of pytest-django."""

import pytest
from orders.jobs import app, ship
from orders.models import Order
from orders.tasks import item_of

from tidelog.django import harness

pytest_plugins = ["tidelog.testing.pytest_plugin"]


@pytest.fixture
def tidelog_app():
    return app


@pytest.mark.django_db
def test_the_fixture_of_the_plugin(tidelog_sync_harness):
    job_id = app.sync_client().enqueue(ship.job(Order.objects.create(item="tea").id))
    tidelog_sync_harness.run_due()
    tidelog_sync_harness.assert_output(job_id, "shipped tea")


@pytest.mark.django_db
def test_a_view(client):
    with harness() as h:
        result_id = client.get("/place/tea").text
        h.run_due()
        assert item_of.get_result(result_id).return_value == "tea"
