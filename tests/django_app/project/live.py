"""Checks of the running project, outside of Django's test environment: `python -m unittest live`."""

# ruff: noqa: E402, PT027, S105, SLF001

import asyncio
import json
import os
import re
import time
from contextlib import suppress
from functools import partial
from io import StringIO
from pathlib import Path
from unittest import TestCase, mock

import django

django.setup()

import httpx
from django.conf import settings
from django.contrib.auth.models import Permission, User
from django.core import mail
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.test import Client, override_settings
from orders import tasks
from orders.api import exceptions
from orders.jobs import app, ship
from orders.models import Order
from shop.urls import beside_a_view

from tidelog import App, Settings, outbox
from tidelog.django import backend, task_results, with_dashboard
from tidelog.encryption import DataKeyErased
from tidelog_events.commands import Claim, Report, ReturnedOutcome
from tidelog_postgres.address import PostgresAddress


def finished(result):
    deadline = time.monotonic() + 60
    while not result.is_finished:
        assert time.monotonic() < deadline
        time.sleep(0.02)
        result.refresh()  # would raise if the result were unknown for a moment
    return result


async def stored_payload(job_id):
    async with App(app.settings).client() as without_keys:
        return (await without_keys.get(job_id)).payload


mail.outbox = []  # as the e-mail backend `locmem` does on a staging server


class Running(TestCase):
    def test_tasks_and_jobs_run_after_the_commit(self):
        for alias in ("default", "archive"):  # through the outbox, and at the commit of SQLite
            with transaction.atomic(using=alias):
                with suppress(KeyError), transaction.atomic(using=alias):
                    gone = tasks.echo.enqueue("gone")
                    raise KeyError
                result = tasks.echo.enqueue("kept")
                with mock.patch.object(backend, "read_task", side_effect=AssertionError("it waits in vain")):
                    assert tasks.echo.get_result(result.id) == result
            assert finished(result).return_value == [["kept"], {}]
            self.assertRaises(exceptions.TaskResultDoesNotExist, gone.refresh)
        assert len(list(app.sync_client().jobs(wire_name="orders.tasks.echo"))) == 2

        with transaction.atomic():
            order = Order.objects.create(item="tea")
            result, job_id = tasks.item_of.enqueue(order.id), outbox.enqueue(connection, ship.job(order.id))
            backend._recent.clear()  # as in another process
            assert tasks.item_of.get_result(result.id).status == "READY"
            connection.run_on_commit.clear()  # as if the process died at the commit
        assert finished(result).return_value == "tea"
        assert app.sync_client().wait(job_id).output_value == "shipped tea"
        printed = StringIO()
        call_command("tidelog", "job", f"default/{result.id.split('-')[1]}", "--json", stdout=printed)
        job = json.loads(printed.getvalue())
        assert (job["wire_name"], job["payload"]["args"]) == ("orders.tasks.item_of", [order.id])
        stored = asyncio.run(stored_payload(job["job_id"]))
        assert b"$encrypted" in stored

    def test_the_error_of_another_commit_callback_drops_no_task(self):
        def clear_cache():
            raise ConnectionError("the cache does not answer")

        with self.assertRaises(ConnectionError), transaction.atomic(using="archive"):
            transaction.on_commit(clear_cache, using="archive")
            results = [tasks.count_orders.enqueue() for _ in range(2)]
        assert [finished(result).status for result in results] == ["SUCCESSFUL"] * 2

    def test_results(self):
        flaky, failed, found = tasks.flaky.enqueue(), tasks.fail.enqueue(), beside_a_view.enqueue()
        counted = asyncio.run(tasks.count_orders.aenqueue())
        assert finished(flaky).return_value == [2, flaky.id, "RUNNING"]
        assert [error.exception_class for error in flaky.errors] == [ValueError]
        assert [*map(bool, flaky.worker_ids)] == [True, True]
        assert flaky.started_at < flaky.last_attempted_at <= flaky.finished_at
        assert (finished(failed).status, failed.attempts) == ("FAILED", 1)
        assert "in fail" in failed.errors[0].traceback
        assert finished(found).return_value == "found"
        assert finished(counted).return_value == Order.objects.count()

    def test_the_result_of_a_job_exists_once_the_client_has_enqueued_it(self):
        for _ in range(20):  # all but the first return before the engine has replied
            job_id = app.sync_client().enqueue("orders.tasks.count_orders", {}, queue="mail", delay=3_600)
            assert tasks.count_orders.get_result(job_id).status == "READY"

    def test_a_lease_under_which_the_task_never_began_is_no_attempt(self):
        client = app.sync_client()
        job_id = client.enqueue("orders.tasks.far_away", {}, queue="unserved")
        for attempt, (worker, expected) in enumerate((("idle", []), ("stopped", ["stopped"])), 1):
            client.execute(Claim(worker_id=worker, queue="unserved"))
            release = ReturnedOutcome(job_id=job_id, attempt=attempt, unstarted=worker == "idle")
            client.execute(Report(worker_id=worker, outcomes=[release]))
            result = tasks.far_away.get_result(job_id)
            assert (result.worker_ids, result.started_at is None) == (expected, not expected)

    def test_another_process_finds_the_long_queue_of_an_id(self):
        result = tasks.far_away.using(queue_name="a-queue-that-no-setting-names").enqueue()
        job_id = f"{result.task.queue_name}/{result.id[-41:-9]}"
        deadline = time.monotonic() + 60
        while app.sync_client().get(job_id) is None:
            assert time.monotonic() < deadline
            time.sleep(0.02)
        task_results.long_queues.clear()
        assert tasks.far_away.get_result(result.id).task.queue_name == result.task.queue_name

    def test_erasure(self):
        order = Order.objects.create(item="pills")
        erased = tasks.item_of.using(data_key="user-1").using(priority=1).enqueue(order.id)
        kept = tasks.item_of.enqueue(order.id)
        assert finished(erased).return_value == "pills"
        assert app.sync_client().erase("user-1") is True
        result = tasks.item_of.get_result(erased.id)
        assert (result.status, "pills" in repr(result)) == ("SUCCESSFUL", False)
        for name in ("return_value", "args", "kwargs"):
            with self.assertRaisesRegex(DataKeyErased, "'user-1' was erased"):
                getattr(result, name)
        printed = StringIO()
        call_command("tidelog", "job", f"default/{erased.id[-41:-9]}", stdout=StringIO(), stderr=printed)
        assert "'user-1' was erased" in printed.getvalue()
        assert finished(kept).return_value == "pills"
        with self.assertRaisesRegex(backend.InvalidTask, "data_key must be"):
            tasks.item_of.using(data_key=42)
        with (
            mock.patch.object(app, "encryption", None),
            self.assertRaisesRegex(backend.InvalidTask, "needs an App"),
        ):
            tasks.item_of.using(data_key="user-1").enqueue(order.id)

    def test_a_task_passes_its_data_key_on(self):
        order = Order.objects.create(item="pills")
        ids = finished(tasks.item_twice.using(data_key="user-3").enqueue(order.id)).return_value
        for result_id in ids:
            finished(tasks.item_of.get_result(result_id))
        app.sync_client().erase("user-3")
        inherits, opts_out = map(tasks.item_of.get_result, ids)
        self.assertRaises(DataKeyErased, getattr, inherits, "return_value")
        assert opts_out.return_value == "pills"

    def test_dashboard(self):
        job_id = app.sync_client().enqueue("later", {"card": "Visa gold"}, queue="idle")
        app.sync_client().get(job_id)
        misfit = app.sync_client().enqueue("orders.tasks.item_of", {"args": []}, queue="mail", delay=3_600)
        app.sync_client().get(misfit)
        erased = app.sync_client().enqueue("orders.tasks.fail", data_key="user-2")
        app.sync_client().wait(erased)
        app.sync_client().erase("user-2")
        cookies = {}
        for name, scopes in {
            "ann": ["view"],
            "bob": ["view", "sensitive", "cancel", "schedules"],
            "eve": [],
            "left": ["view"],
        }.items():
            user, client = User.objects.create(username=name), Client()
            user.user_permissions.set(Permission.objects.filter(codename__in=scopes))
            client.force_login(user)
            cookies[name] = f"sessionid={client.cookies['sessionid'].value}"
        User.objects.filter(username="left").update(is_active=False)
        with override_settings(SECRET_KEY="rotated", SECRET_KEY_FALLBACKS=[settings.SECRET_KEY]):  # noqa: S106
            asyncio.run(self.browse(job_id, erased, cookies))
        assert app.sync_client().wait(job_id).state == "Cancelled"

    async def browse(self, job_id, erased, cookies):
        application = with_dashboard(get_asgi_application(), "ops/jobs")
        events, answers = asyncio.Queue(), asyncio.Queue()
        lifespan = asyncio.create_task(application({"type": "lifespan"}, events.get, answers.put))
        await events.put({"type": "lifespan.startup"})
        assert await answers.get() == {"type": "lifespan.startup.complete"}
        page, api = f"/ops/jobs/jobs/{job_id}", f"/ops/jobs/api/v1/jobs/{job_id}"
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(application), base_url="http://shop"
        ) as web:

            def get(path, user="", **headers):
                return web.get(
                    path, headers={"accept": "text/html", "cookie": cookies.get(user, "")} | headers
                )

            def cancel(user, page):
                token = re.search(r'name="csrf(?:-token)?" (?:value|content)="([^"]+)"', page.text)
                headers = {"cookie": cookies[user], "sec-fetch-site": "same-origin"}
                return web.post(
                    f"{api}/cancel", json={}, headers=headers | {"x-csrf-token": token[1] if token else ""}
                )

            for user in ("", "left"):
                assert (await get(page, user)).headers["location"] == f"/accounts/login/?next={page}"
            assert (await get(api, accept="*/*")).status_code == 401
            refused = await get(page, "eve")
            assert (refused.status_code, "<code>tidelog.view</code>" in refused.text) == (403, True)
            assert "tidelog monitor" not in refused.text
            assert (await get(page, "bob", host="elsewhere")).status_code == 400
            assert (await get("/ops/jobs", "ann")).headers["location"] == "/ops/jobs/"
            assert "URLconf" in (await get("/ops/jobsite")).text  # Django's
            anns, bobs = await get(page, "ann"), await get(page, "bob")
            assert (anns.status_code, "Visa gold" in anns.text, "Visa gold" in bobs.text) == (
                200,
                False,
                True,
            )
            assert (
                await get(re.search(r'href="([^"]+\.css)"', anns.text)[1], accept="text/css")
            ).status_code == 200
            checked = (await get("/ops/jobs/api/v1/check", "ann")).json()
            assert "`order_id` is missing" in [finding["cause"] for finding in checked["findings"]]
            gone = (await get(f"/ops/jobs/jobs/{erased}", "bob")).text
            assert (gone.count("which was erased"), "does not have" in gone) == (2, False)
            schedule = {"cron": "0 9 * * *", "wire_name": "later"}
            token = re.search(r'name="csrf(?:-token)?" (?:value|content)="([^"]+)"', bobs.text)[1]
            headers = {"cookie": cookies["bob"], "sec-fetch-site": "same-origin", "x-csrf-token": token}
            put = partial(web.put, "/ops/jobs/api/v1/schedules/idle/morning", headers=headers)
            assert "time_zone='America/Chicago'" in (await put(json=schedule)).text
            assert (await put(json=schedule | {"time_zone": "UTC"})).status_code == 200
            assert (await cancel("ann", anns)).status_code == 403
            assert (await cancel("bob", bobs)).status_code == 200
        await events.put({"type": "lifespan.shutdown"})
        await lifespan


class Addresses(TestCase):
    def settings_with(self, tidelog, **database):
        self.enterContext(override_settings(TIDELOG=tidelog))
        self.enterContext(mock.patch.dict(connections["default"].settings_dict, database))
        return Settings()

    def test_the_address_comes_from_databases(self):
        password = "a/b?c#d@e&f=g %2F+'ü"
        options = {"sslmode": "require", "pool": {"min_size": 2}, "assume_role": "owner", "keepalives": True}
        options |= {"isolation_level": 3, "options": "-c search_path=shop,public"}
        for host, port in [("/var/run/postgresql", ""), ("::1", 6432), ("db.example", "5432"), ("", 5433)]:
            found = self.settings_with(
                {}, NAME="a b", USER="me@shop", PASSWORD=password, HOST=host, PORT=port, OPTIONS=options
            )
            address = PostgresAddress.parse(found.postgres)
            assert (found.log, found.outbox) == (found.postgres, ())
            assert address.hosts == ((host or None, int(port) if port else None),)
            assert address.options == {
                "dbname": "a b",
                "user": "me@shop",
                "password": password,
                "sslmode": "require",
                "keepalives": "1",
            }
            assert address.settings == {"role": "owner", "options": "-c search_path=shop,public"}

    def test_other_sources_win(self):
        found = self.settings_with(
            {"POSTGRES": "postgresql://direct/shop", "prefix": "a", "LOG": None}, NAME="shop"
        )
        assert (found.postgres, found.prefix, found.outbox) == ("postgresql://direct/shop", "a", ())
        with mock.patch.dict(os.environ, TIDELOG_POSTGRES="postgresql://direct/jobs"):
            (outbox,) = Settings().outbox
        assert PostgresAddress.parse(outbox).options["dbname"] == "shop"
        assert (
            self.settings_with({"DATABASES": []}).postgres
            == f"embedded:{Path(__file__).parent}/.tidelog/postgres"
        )
