"""What `manage.py test` and pytest-django run, on each database."""

# ruff: noqa: PT009, PT027

import asyncio
import logging
import pickle
import threading
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from io import StringIO
from unittest import mock, skipIf

import django
from django.conf import settings
from django.contrib.auth.models import Permission
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings
from django.utils import timezone

from orders import tasks
from orders.api import InvalidTask, exceptions, signals, task
from orders.api import tasks as api
from orders.jobs import app, credit, delegate, import_rows, onboard, ship, strictly
from orders.models import Order, Receipt
from tidelog import (
    App,
    DefinitionError,
    InvalidCommand,
    Retry,
    Schedule,
    Settings,
    SettingsError,
    TidelogError,
    outbox,
)
from tidelog.django import backend, harness, project
from tidelog.encryption import Encryption, Keys
from tidelog.monitor.security.access import Scope
from tidelog.testing import SyncHarness


def plain_function(): ...


async def own_options():
    await asyncio.sleep(10)


class Transactions:
    databases = "__all__"

    def test_handlers_see_the_rows_of_the_test(self):
        h = self.enterContext(harness(raise_failures=True))
        with transaction.atomic():
            order = Order.objects.create(item="tea")
            results = [tasks.item_of.enqueue(order.id), tasks.count_orders.enqueue()]
            job_id = outbox.enqueue(connection, ship.job(order.id))
            assert h.run_due() == 0
            assert tasks.item_of.get_result(results[0].id) == results[0]
        assert h.run_due() == 3
        h.assert_output(job_id, "shipped tea")
        assert [api.default_task_backend.get_result(each.id).return_value for each in results] == ["tea", 1]

    def test_the_limits_in_the_settings_apply_to_tasks(self):
        queues = {"mail": {"RATE": "1/min"}}
        with override_settings(TIDELOG={**getattr(settings, "TIDELOG", {}), "QUEUES": queues}):
            h = self.enterContext(harness(raise_failures=True))
        for _ in range(2):
            tasks.count_orders.enqueue()
        assert h.run_due() == 1
        assert h.advance(60) == 1

    def test_an_eager_task_runs_at_the_end_of_the_outermost_block(self):
        h = self.enterContext(harness(eager=True, raise_failures=True))
        for savepoint in (True, False):
            with transaction.atomic(savepoint=savepoint):
                with transaction.atomic():
                    tasks.count_orders.enqueue()
                Order.objects.create(item="tea")
            assert h.jobs()[-1].output_value == Order.objects.count()
        with suppress(KeyError), transaction.atomic():
            tasks.fail.enqueue()
            raise KeyError
        with self.assertRaises(Order.DoesNotExist), self.assertLogs("tidelog"):
            tasks.fail.enqueue()

    def test_a_rollback_takes_jobs_back(self):
        h = self.enterContext(harness())
        with transaction.atomic():
            tasks.echo.enqueue("kept")
            with suppress(KeyError), transaction.atomic():
                gone = tasks.echo.enqueue("savepoint")
                outbox.enqueue(connection, ship.job(1))
                raise KeyError
        with suppress(KeyError), transaction.atomic(using="archive"):
            Receipt.objects.create()
            tasks.echo.enqueue("other database")
            raise KeyError
        assert [job.payload_value["args"] for job in h.jobs()] == [["kept"]]
        self.assertRaises(exceptions.TaskResultDoesNotExist, gone.refresh)

    def test_a_task_that_another_process_has_rolled_back_is_ready_for_a_minute(self):
        h = self.enterContext(harness())
        with suppress(KeyError), transaction.atomic():
            gone = tasks.echo.enqueue()
            raise KeyError
        backend._recent.clear()  # noqa: SLF001
        h.advance(50)
        assert tasks.echo.get_result(gone.id).status == "READY"
        h.advance(20)
        self.assertRaises(exceptions.TaskResultDoesNotExist, gone.refresh)

    def test_a_failed_try_of_a_step_leaves_no_rows_and_no_jobs(self):
        h = self.enterContext(harness())
        job_id = h.enqueue(onboard.job())
        h.run_due()
        assert (Order.objects.count(), h.jobs(queue="elsewhere")) == (0, [])
        h.run_until_idle()
        h.assert_output(job_id, "tea")
        assert (Order.objects.count(), len(h.jobs(queue="elsewhere"))) == (1, 1)

    def test_a_cursor_counts_from_the_commit(self):
        h = self.enterContext(harness())
        h.enqueue(import_rows.job())
        h.run_until_idle()
        assert sorted(Order.objects.values_list("item", flat=True)) == [*"012345"]

    def test_a_strict_step_contains_its_transaction(self):
        h = self.enterContext(harness())
        with self.assertLogs("tidelog"):
            job_id = h.enqueue(strictly.job())
            h.run_due()
        assert "'within' is within Django's `atomic`" in h.job(job_id).terminal_cause
        assert [order.item for order in Order.objects.all()] == ["tea"]

    def test_a_call_begins_only_after_the_commit(self):
        h = self.enterContext(harness())
        with self.assertLogs("tidelog"):
            within, after = h.enqueue(delegate.job(True)), h.enqueue(delegate.job(False))
            h.run_due()
        assert "is within Django's `atomic`" in h.job(within).terminal_cause
        assert [job.caller.job_id for job in h.jobs(queue="elsewhere")] == [after]
        assert [step.name for step in h.steps(after)] == ["create", "call#1:other"]

    def test_requests_are_atomic(self):
        h = self.enterContext(harness())
        with self.assertLogs("django.request"), self.assertRaises(ValueError):
            self.client.get("/place/nothing")
        status = f"/status/{self.client.get('/place/tea').text}"
        assert self.client.get(status).text == "READY"
        assert h.run_due() == 1
        assert self.client.get(status).text == "SUCCESSFUL"

    def test_without_a_harness_a_task_stays_ready(self):
        result = tasks.echo.enqueue()
        result.refresh()
        assert result.status == "READY"

    async def test_an_async_test_awaits_the_harness(self):
        async with harness(raise_failures=True) as h:
            order = await Order.objects.acreate(item="tea")
            results = [await tasks.item_of.aenqueue(order.id), await tasks.count_orders.aenqueue()]
            job_id = await h.enqueue(ship.job(order.id))
            assert h.assert_enqueued(ship) == [job_id]
            h.assert_enqueued(tasks.item_of, count=1)
            h.assert_not_enqueued(tasks.echo)
            self.assertRaises(AssertionError, h.assert_not_enqueued, tasks.count_orders)
            self.assertRaises(TypeError, h.assert_not_enqueued, plain_function)
            assert await h.run_due() == 3
            assert (await h.client.get(job_id)).output_value == "shipped tea"
            for result in results:
                await result.arefresh()
        assert [result.return_value for result in results] == ["tea", 1]

        async with harness(raise_failures=True) as h:
            async with h.batch(ship.job(order.id)) as batch:
                member = await batch.enqueue(ship.job(order.id))
            assert (await h.wait(batch.job_id)).output_value == "shipped tea"
            assert [job.job_id async for job in h.members(batch.job_id)] == [member]
            assert [update.state async for update in h.follow(member)] == ["Succeeded"]
            assert (await h.client.jobs(member_of=batch.job_id).purge()).done == 1

    async def test_an_async_test_acts_on_the_job_that_it_follows(self):
        async with harness() as h:
            updates = h.follow(job_id := await h.enqueue("mail", queue="unserved"))
            async for update in updates:
                assert update.state == "Scheduled"
                break
            await h.client.cancel(job_id)
            assert (await anext(updates)).state == "Cancelled"
            await updates.aclose()
            assert await anext(updates, None) is None


class InTestCase(Transactions, TestCase):
    def test_an_enqueue_in_a_callback_of_the_commit(self):
        with harness() as h, self.captureOnCommitCallbacks(execute=True) as callbacks:
            transaction.on_commit(partial(h.enqueue, "mail"))
            tasks.echo.enqueue()
        assert len(callbacks) == 1
        assert [job.wire_name for job in h.jobs()] == ["orders.tasks.echo", "mail"]

    def test_the_app_has_permissions_and_no_table(self):
        names = Permission.objects.filter(content_type__app_label="tidelog").values_list(
            "codename", flat=True
        )
        assert set(names) == set(Scope)
        call_command("dumpdata", "tidelog", "--all", stdout=StringIO())
        call_command("makemigrations", "tidelog", "--check", "--dry-run", verbosity=0)


class InTransactionTestCase(Transactions, TransactionTestCase):
    def test_a_cursor_is_saved_although_a_callback_of_its_commit_fails(self):
        h = self.enterContext(harness())
        job_id = h.enqueue(credit.job())
        h.run_until_idle()
        assert (h.job(job_id).state, h.job(job_id).attempt, Order.objects.count()) == ("Succeeded", 2, 1)

    def test_the_test_database_has_the_schema_after_a_flush(self):
        if connection.vendor != "postgresql":
            self.skipTest("only Postgres has it")
        call_command("flush", interactive=False)
        with transaction.atomic():
            assert outbox.enqueue(connection, ship.job(1), key="1") == "shipping/1"


class Eager(TestCase):
    @classmethod
    def setUpClass(cls):
        with harness(eager=True, raise_failures=True):
            super().setUpClass()

    @classmethod
    def setUpTestData(cls):
        with transaction.atomic():
            result = tasks.item_of.enqueue(Order.objects.create(item="tea").id)
        result.refresh()
        cls.item = result.return_value

    def setUp(self):
        self.h = self.enterContext(harness(eager=True, raise_failures=True))

    def test_the_tasks_of_test_data_and_of_a_request_have_run(self):
        self.client.get("/place/cups")
        assert (self.item, [job.output_value for job in self.h.jobs()]) == ("tea", ["cups"])

    async def test_an_async_enqueue(self):
        await tasks.count_orders.aenqueue()
        assert [job.output_value for job in self.h.jobs()] == [1]

    def test_signals_keep_their_order(self):
        sent, expected = [], [signals.task_enqueued, signals.task_started, signals.task_finished]

        def receive(signal, **_):
            with transaction.atomic():
                pass
            sent.append(signal)

        for signal in expected:
            signal.connect(receive)
            self.addCleanup(signal.disconnect, receive)
        tasks.echo.enqueue()
        assert sent == expected

    def test_a_hook_tags_a_task(self):
        with mock.patch.object(app.registry.catalog, "enqueue_hooks", []):
            app.on_enqueue(lambda: {"item": Order.objects.get().item})
            tasks.echo.enqueue()
        assert list(self.h.jobs()[0].tags) == [("item", "tea")]


class Tasks(SimpleTestCase):
    def setUp(self):
        self.h = self.enterContext(harness())
        self.signals = []
        for name in ("enqueued", "started", "finished"):
            signal, receiver = getattr(signals, f"task_{name}"), partial(self.receive, name)
            signal.connect(receiver, weak=False)
            self.addCleanup(signal.disconnect, receiver)

    def receive(self, name, sender, task_result, **_):
        assert sender is type(api.task_backends["default"])
        assert threading.current_thread() is threading.main_thread()
        self.signals.append((name, task_result.status))

    def run_task(self, task, *args, **kwargs):
        result = task.enqueue(*args, **kwargs)
        self.h.run_until_idle()
        result.refresh()
        return result

    def test_a_result(self):
        result = self.run_task(tasks.echo, (1, b"a"), {2: None}, big=2**70)
        assert result.return_value == [[[1, "a"], {"2": None}], {"big": 2**70}]
        assert (result.attempts, result.errors, len(result.id) < 64) == (1, [], True)
        assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
        assert self.signals == [("enqueued", "READY"), ("started", "RUNNING"), ("finished", "SUCCESSFUL")]
        assert tasks.echo.get_result(self.h.jobs()[0].job_id) == result
        self.assertRaises(exceptions.TaskResultMismatch, tasks.fail.get_result, result.id)

    def test_one_attempt_by_default(self):
        with self.assertLogs(signals.logger, "ERROR") as logs:
            result = self.run_task(tasks.fail)
        assert logs.records[0].exc_info[0] is Order.DoesNotExist
        assert (result.status, result.attempts, self.signals[-1]) == ("FAILED", 1, ("finished", "FAILED"))
        (error,) = result.errors
        assert error.exception_class_path == "orders.models.Order.DoesNotExist"
        assert "in fail" in error.traceback
        assert self.run_task(tasks.not_json).errors[0].exception_class is TypeError

    def test_a_traceback_has_the_form_of_python(self):
        with self.assertLogs(signals.logger, "ERROR"):
            (error,) = self.run_task(tasks.chained).errors
        cause, effect = error.traceback.split("\nThe above exception was the direct cause of the following")
        assert cause.startswith('Traceback (most recent call last):\n  File "')
        assert cause.endswith("\nKeyError: 'key'\n")
        assert effect.endswith("from error\nValueError: no key\n")

    def test_a_cancelled_attempt_is_the_last_one(self):
        result = tasks.slow.enqueue()
        self.h.run_due()
        with self.assertLogs(signals.logger, "ERROR"):
            self.h.cancel(self.h.jobs()[0].job_id)
            self.h.run_until_idle()
        result.refresh()
        assert (result.status, self.signals[-1]) == ("FAILED", ("finished", "FAILED"))

    def test_ids_are_short_and_those_of_earlier_releases_work(self):
        for queue in ("q" * 21, "q" * 22, "q" * 12 + "_12345678", "q" * 64):
            result = tasks.far_away.using(queue_name=queue).enqueue()
            assert len(result.id) < 64
            earlier = f"{queue}{result.id[-42:]}"
            for result_id in (result.id, earlier):
                found = tasks.far_away.get_result(result_id)
                assert (found.id, found.task.queue_name) == (result_id, queue)
            self.h.cancel(f"{queue}/{result.id[-41:-9]}")
            assert tasks.far_away.get_result(result.id).status == "FAILED"

    def test_django_logs_neither_a_snooze_as_a_failure_nor_secrets(self):
        with self.assertLogs(signals.logger, "ERROR") as logs:
            self.run_task(tasks.leak)
        assert "ConnectionError: no way to postgresql://ann:" in logs.output[-1]
        assert "hunter2" not in f"{logs.output} {logs.records[-1].exc_info}"
        assert [status for name, status in self.signals if name == "finished"] == ["READY", "FAILED"]

    def test_retries_and_context(self):
        result = self.run_task(tasks.flaky)
        assert result.return_value == [2, result.id, "RUNNING"]
        assert [error.exception_class for error in result.errors] == [ValueError]
        assert [status for name, status in self.signals if name == "finished"] == ["READY", "SUCCESSFUL"]

    def test_a_task_can_tell_its_last_attempt_after_a_snooze(self):
        result = self.run_task(tasks.last_chance)
        assert result.return_value == [3, 2]

    def test_the_options_of_a_backend(self):
        result = self.run_task(tasks.slow)
        assert [error.exception_class for error in result.errors] == [TidelogError] * 3
        assert result.finished_at - result.started_at == timedelta(seconds=3 * 5 + 2 * 60)
        assert [status for name, status in self.signals if name == "finished"] == ["READY", "READY", "FAILED"]

    def test_deferring_priorities_and_queues(self):
        later = tasks.echo.using(
            run_after=timezone.now() + timedelta(hours=1), queue_name="mail", priority=-3
        )
        result = later.enqueue()
        for priority in (-100, -1, 0, 9, 10):
            tasks.echo.using(priority=priority).enqueue(priority)
        assert [job.priority for job in self.h.jobs(queue="default")] == [0, 1, 2, 3, 4]
        assert self.h.advance(3_500) == 5
        leased = [self.h.job(step.job_id) for step in self.h.transitions() if step.TYPE == "leased"]
        assert [job.payload_value["args"][0] for job in leased] == [10, 9, 0, -1, -100]
        assert self.h.advance(200) == 1
        assert tasks.echo.get_result(result.id).task == later

    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo")
    def test_local_times(self):
        due = datetime.now() + timedelta(hours=1)  # noqa: DTZ005
        assert self.run_task(tasks.echo.using(run_after=due)).started_at == due

    def test_only_tasks_that_were_found_run(self):
        strangers = [
            self.h.enqueue(name, {"args": []}) for name in ("os.getpid", "orders.tests.plain_function")
        ]
        known = self.h.enqueue("shop.urls.beside_a_view")
        self.h.run_until_idle()
        self.h.assert_output(known, "found")
        for job_id in strangers:
            self.h.assert_state(job_id, "Quarantined")
        for result_id in (*strangers, "", "123", "a/b/c", f"default-{'0' * 32}-{'0' * 8}"):
            self.assertRaises(exceptions.TaskResultDoesNotExist, tasks.echo.get_result, result_id)

    def test_cancelled_and_purged_tasks(self):
        result = tasks.echo.enqueue()
        self.h.cancel(self.h.jobs()[0].job_id)
        result.refresh()
        assert (result.status, result.errors[0].exception_class) == ("FAILED", TidelogError)
        self.h.advance(timedelta(days=2))
        self.assertRaises(exceptions.TaskResultDoesNotExist, result.refresh)

    def test_a_task_of_a_queue_with_a_short_retention_is_not_taken_for_a_new_one(self):
        self.enterContext(
            self.settings(
                TIDELOG=getattr(settings, "TIDELOG", {}) | {"QUEUES": {"default": {"RETENTION": "1h"}}}
            )
        )
        self.h = self.enterContext(harness())
        result = self.run_task(tasks.echo)
        self.h.advance(timedelta(hours=2))
        self.assertRaises(exceptions.TaskResultDoesNotExist, result.refresh)

    def test_mistakes(self):
        self.assertRaises(TypeError, tasks.echo.enqueue, object())
        self.assertRaises(ValueError, tasks.echo.enqueue, float("nan"))
        self.assertRaises(InvalidTask, tasks.always_inline.using, backend="twice")
        self.h.assert_not_enqueued()

    def test_a_task_of_another_backend(self):
        assert self.run_task(tasks.usually_inline.using(backend="default")).return_value == "moved"

    @skipIf(django.VERSION[:2] == (6, 0), "its decorator takes no further arguments")
    def test_the_options_of_a_task(self):
        for options in ({"retry": 3}, {"timeout": 0}, {"timeout": "soon"}):
            self.assertRaises(InvalidTask, task(**options), own_options)
        declared = task(retry=Retry(2, [1]), timeout=timedelta(seconds=3))(own_options)
        self.h = self.enterContext(harness())
        result = self.run_task(declared)
        assert result.finished_at - result.started_at == timedelta(seconds=3 + 1 + 3)

    @skipIf(django.VERSION < (6, 1), "earlier tasks cannot")
    def test_a_task_can_be_pickled(self):
        assert pickle.loads(pickle.dumps(tasks.flaky)) == tasks.flaky  # noqa: S301


class Configuration(SimpleTestCase):
    def test_signals_of_django_tasks_that_are_not_sent_get_a_warning(self):
        with self.assertNoLogs("tidelog.django"):
            harness()
        with (
            mock.patch.dict("sys.modules", {"django_tasks.signals": mock.Mock()}),
            self.assertLogs("tidelog.django") as logs,
        ):
            harness()
        assert 'add "django_tasks" to INSTALLED_APPS' in logs.output[0]

    def found(self, **changes):
        with override_settings(**changes):
            return "\n".join(f"{each.id} {each.msg} {each.hint}" for each in checks.run_checks())

    def test_system_checks(self):
        entry = {"BACKEND": "tidelog.django.Backend"}
        assert self.found() == ""
        for changes, expected in [
            ({"TIDELOG": {"PARTITIONS": 0}}, "E001 .*partitions in Django's TIDELOG"),
            ({"TIDELOG": "postgresql://"}, "E001 TIDELOG must be a dict"),
            (
                {"TIDELOG": {"DATABASES": ["archive"]}},
                "E001 .*'archive', which is not the alias of a Postgres",
            ),
            ({"TIDELOG": {"EXCLUDE_APPS": 3}}, "E001 .*must be a list of installed apps"),
            ({"TIDELOG": {"EXCLUDE_APPS": ["order"]}}, "W002 .*'order'"),
            ({"TIDELOG": {"QUEUES": ["mail"]}}, "E001 .*must be a dict of dicts"),
            ({"TIDELOG": {"QUEUES": {"mail": {"LIMIT": 0}}}}, "E001 .*'mail'.*limit must be at least 1"),
            (
                {"TIDELOG": {"QUEUES": {"mail": {"LIMITS": 3}}}},
                "E001 .*limits is an unknown field. Use limit,",
            ),
            ({"TIDELOG": {"PARTITION": 1}}, "E001 .*resembles TIDELOG_PARTITIONS"),
            ({"TASKS": {"default": entry | {"OPTIONS": {"RETRIES": 3}}}}, "E002 .*'RETRIES'"),
            ({"TASKS": {"default": entry | {"OPTIONS": {"RETRY": 3}}}}, "E002 .*write Retry"),
            ({"TASKS": {"default": entry | {"QUEUES": ["a b"]}}}, "E002 .*not a queue name"),
            (
                {"INSTALLED_APPS": ["django.contrib.auth", "django.contrib.contenttypes"]},
                "E003 .*INSTALLED_APPS",
            ),
        ]:
            self.assertRegex(self.found(**changes), expected)
        with self.modify_settings(INSTALLED_APPS={"remove": "tidelog.django"}):  # web servers run no checks
            self.assertRaisesRegex(ImproperlyConfigured, "INSTALLED_APPS", tasks.echo.enqueue, "lost")

    def test_tasks_without_the_setting_are_reported(self):
        with override_settings(TASKS={}), self.assertNoLogs("tidelog"):
            harness()
        with override_settings(), self.assertLogs("tidelog", "WARNING") as logs:
            del settings.TASKS
            harness()
        self.assertRegex(logs.output[0], "orders.tasks.* TASKS = .*tidelog.django.Backend")

    def test_another_backend_that_cannot_be_imported_is_ignored(self):
        backends = settings.TASKS | {"other": {"BACKEND": "absent.Backend"}}
        with override_settings(TASKS=backends), self.assertLogs("tidelog", "WARNING") as logs, harness() as h:
            tasks.echo.enqueue()
            assert h.run_due() == 1
        assert "TASKS['other']" in logs.output[0]

    def test_a_data_key_stays_out_of_an_installation_elsewhere(self):
        elsewhere = App(Settings(postgres="embedded:absent"), encryption=Encryption(Keys({"1": bytes(32)})))
        self.addCleanup(elsewhere.sync_client().close)
        other = mock.MagicMock(["cursor"])
        other.cursor.return_value.__enter__.return_value.fetchone.return_value = ["default/a"]
        outbox.enqueue(other, "mail", key="a", data_key="user-1", encryption=elsewhere.encryption)

    def test_a_project_with_several_applications_names_one(self):
        found = project._found_apps  # noqa: SLF001
        self.addCleanup(found.cache_clear)
        found.cache_clear()
        with mock.patch.object(tasks, "second", App(), create=True):
            self.assertRaisesRegex(SettingsError, "orders.jobs:app, orders.tasks:second", harness)
        for name in ("orders.jobs:app", "orders.jobs.app"):
            with override_settings(TIDELOG={"APP": name}):
                assert project.project_app() is app
        for name in ("orders.jobs:ship", "orders.nothing:app"):
            with override_settings(TIDELOG={"APP": name}):
                self.assertRaisesRegex(SettingsError, name, harness)

    def test_a_schedule_needs_a_zone_unless_the_project_has_utc(self):
        own = App()
        own.schedule("default/morning", "0 9 * * *", "report")
        for zone in ("UTC", "Etc/UTC"):
            with override_settings(TIME_ZONE=zone), SyncHarness(own) as h:
                assert h.client.schedule("default/morning").time_zone == "UTC"
        for zone in ("America/New_York", "Europe/London"):
            with override_settings(TIME_ZONE=zone):
                remedy = f"Pass time_zone='{zone}'"
                self.assertRaisesRegex(DefinitionError, f"default/morning.*{remedy}", SyncHarness, own)
                with harness() as h:
                    with self.assertRaisesRegex(InvalidCommand, remedy):
                        h.put_schedule(Schedule("default/noon", "0 12 * * *", "report"))
                    h.put_schedule(Schedule("default/noon", "0 12 * * *", "report", time_zone="UTC"))

    def test_call_command(self):
        printed, handlers = StringIO(), list(logging.root.handlers)
        call_command("tidelog", "worker", "--help", stdout=printed)
        assert logging.root.handlers == handlers
        assert "--concurrency" in printed.getvalue()
        assert "[OPTIONS] [MODULE:APP]" in printed.getvalue()
        assert "required" not in printed.getvalue()
        with self.assertRaisesMessage(CommandError, "exit code 2"):
            call_command("tidelog", "fly", stderr=printed)
