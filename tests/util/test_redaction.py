"""Secrets in errors are removed before anything is stored, logged or traced."""

import logging
import resource
import subprocess
import sys
from contextlib import asynccontextmanager
from random import Random
from string import ascii_letters, digits

import httpx
import pytest

from tidelog import App, DefinitionError, GiveUp, JobContext, Redactor, Retry
from tidelog.roles.worker.lifespan import LifespanFailed
from tidelog.testing import Harness

REDACTED = [
    ("connect to postgresql://u:hunter2@db/x failed", "connect to postgresql://u:***@db/x failed"),
    ("redis://:hunter2@db:6379/0", "redis://:***@db:6379/0"),
    ("postgresql://u:hun/ter#2@db", "postgresql://u:***@db"),
    ("amqp://u:hun@ter/2@db", "amqp://u:***@db"),
    ("postgresql://u:12hunter@db", "postgresql://u:***@db"),
    ("postgresql://u:hunt", "postgresql://u:***"),
    ("https://hunter2@git.example/a", "https://***@git.example/a"),
    ("['a://u:hunter2@h','b://v:hunter2@i']", "['a://u:***@h','b://v:***@i']"),
    (
        "for url 'https://crm.example/v1?api_key=hunter2&page=2'",
        "for url 'https://crm.example/v1?api_key=***&page=2'",
    ),
    ("GET /weather?q=Oslo&appid=hunter2", "GET /weather?q=Oslo&appid=***"),
    ("for url 'https://maps.example/?key=hunter2'", "for url 'https://maps.example/?key=***'"),
    ("/a?X-Amz-Signature=hunter2&b=1", "/a?X-Amz-Signature=***&b=1"),
    ("next=%2F%3Ftoken%3Dhunter2", "next=%2F%3Ftoken%3D***"),
    ("host=db password=hun&ter2 user=u", "host=db password=*** user=u"),
    ("Server=db;Pwd=hunter2;Database=x", "Server=db;Pwd=***;Database=x"),
    ("AWS_SECRET_ACCESS_KEY = hunter2", "AWS_SECRET_ACCESS_KEY = ***"),
    ('{"accessToken":"hun \\" ter2","n":1}', '{"accessToken":"***","n":1}'),
    ('"{\\"password\\": \\"hun ter2\\"}"', '"{\\"password\\": \\"***\\"}"'),
    ("{'client_secret': ['hun ter2']}", "{'client_secret': ['***']}"),
    ("Login(password=b'hun ter2')", "Login(password=b'***')"),
    ("password='hun ter2", "password='***"),
    ("X-Api-Key: hunter2\nHost: a", "X-Api-Key: ***\nHost: a"),
    ("Authorization: Basic aHVudGVyMg==\nHost: a", "Authorization: ***\nHost: a"),
    ("{'Cookie': 'a=hunter2; b=2', 'Host': 'a'}", "{'Cookie': '***', 'Host': 'a'}"),
    (
        f"url=/IncomingWebhook/{'0a' * 16}/3f2b8c1e-7d4a-4e9b-a6c5-0d1e2f3a4b5c/V2hun_ter2hunter2-hunter2 ok",
        "url=/IncomingWebhook/***/***/*** ok",
    ),
    ("no hooks.example/in/QmXwZtbnRcvyHdjfKpLsTuAe.json here", "no hooks.example/in/***.json here"),
    ('"GET /in/k7Qm2xw9Zt4bn8Rc/a.png HTTP/1.1" 500', '"GET /in/***/a.png HTTP/1.1" 500'),
    (  # of `http.client`
        "URL can't contain control characters. '/bot100:k7Qm2xw9-Zt4bn_8Rc\\n/send'",
        "URL can't contain control characters. '/bot100:***\\n/send'",
    ),
    ("wss://k7Qm2xw9Zt4bn8Rc.example/k7Qm2xw9Zt4bn8Rc?page=2", "wss://k7Qm2xw9Zt4bn8Rc.example/***?page=2"),
    ("sent Bearer hunter2 twice", "sent Bearer *** twice"),
    ("Command '['db', '--password', 'hunter2']' failed", "Command '['db', '--password', '***']' failed"),
    ("db --api-token hunter2 --fast", "db --api-token *** --fast"),
    ("bad eyJhbGciOiJub25lIn0.eyJhIjoxfQ.c2ln here", "bad *** here"),
    ("No such key sk_test_" + "hunter2" * 3, "No such key sk_test_***"),
    (
        "PRIVATE KEY-----\nhun\nter2\n-----END PRIVATE KEY----- is bad",
        "PRIVATE KEY-----***-----END PRIVATE KEY----- is bad",
    ),
]
HARMLESS = [
    'password authentication failed for user "shop"',
    "https://shop.example:8443/users/ann@shop.example?page=2",
    "cannot reach http://[::1]:80/a, kafka://a:9092,b:9092 or (http://db:5432).",
    "https://shop.example/@ann and file:///tmp/a:b",
    "max_tokens=100, key=order-1, 'token' is missing",
    "a bearer token is required; if token == other",
    "GET /services/TEAM/BILLING/invoices, /services/tax/v1/calculateTotalAmount and /bot12345/status",
    "https://shop.example/api/webhooks/42/deliveries_of_the_last_week and http://bot12345:8080/a",
    "https://discord.com/api/webhooks/100000000000000000/messages",
    "/api/workflows/ETL/2027/customerInvoicesExport and /services/EMEA/V2/getCustomerInvoices",
    "https://shop.example/k8s-production-cluster/getCustomerByIdAndName/invoice-2027-01-09T16.pdf",
    "https://shop.example/v1beta1_custom_resources/order12345678901234/ANNUAL_REPORT_2027/r%C3%A9sum%C3%A9",
    'File "/nix/store/k7qm2xw9zt4bn8rc1vy6hd3jf5-shop/lib/jobs.py", line 3, in charge',
    "No such file or directory: '/data/3f2b8c1e-7d4a-4e9b-a6c5-0d1e2f3a4b5c.pdf'",
    "No such file or directory: '/uploads/3f2b8c1e-7d4a-4e9b-a6c5-0d1e2f3a4b5c'",
    "Permission denied: '/var/folders/zz/k7qm2xw9zt4bn8rc1vy6hd3jf50000gn/T/shop/.tidelog/postgres'",
    "curl: cannot write /tmp/export-k7qm2xw9zt4bn8rc or file:///tmp/export-k7qm2xw9zt4bn8rc",
    "No URL for the job default/01a2fb5b23ed7fd8bd3190b1d5593f47",
    "The jobs default/01a2fb5b23ed7fd8bd3190b1d5593f47 and eu.mail/01a2fb5b23ed7fd8bd3190b1d5593f47 failed",
]
MADE_UP = "hunter2" * 4
SECRET_PATHS = [
    ("hooks.slack.com", "/services/T00000000/B00000000/{}"),
    ("hooks.slack.com", "/workflows/T00000000/A00000000/100000000000000000/{}"),
    ("hooks.slack.com", "/triggers/E00000000/1000000000000/{}"),
    ("hooks.slack.com", "/commands/T00000000/1000000000000/{}"),
    ("discord.com", "/api/webhooks/100000000000000000/{}?wait=true"),
    ("discord.com", "/api/v10/webhooks/100000000000000000/{}/messages/1"),
    ("shop.webhook.office.com", "/webhookb2/0-0@0-0/IncomingWebhook/{}"),
    ("api.telegram.org", "/bot100000000:{}/sendMessage"),
    ("api.telegram.org", "/file/bot100000000%3A{}/photos/1.jpg"),
    ("hooks.example", "/{}"),
    ("hooks.example", "/hooks/catch/1234567/{}/"),
    ("hooks.example", "/trigger/sale/with/key/{}"),
]


def test_credentials_are_replaced_and_the_rest_stays():
    redact = Redactor()
    assert [redact(text) for text, _ in REDACTED] == [clean for _, clean in REDACTED]
    unchanged = [*HARMLESS, *(clean for _, clean in REDACTED)]
    assert [redact(text) for text in unchanged] == unchanged


@pytest.mark.parametrize(
    ("alphabet", "length"),
    [
        (ascii_letters + digits, 24),  # Slack
        (f"{ascii_letters}{digits}_-", 68),  # Discord
        (f"{digits}abcdef", 32),  # Teams
        (f"{ascii_letters}{digits}_-", 35),  # Telegram
    ],
)
def test_random_tokens_in_a_path_are_found_even_without_a_digit(alphabet, length):
    random = Random(0)  # noqa: S311
    redact = Redactor()
    tokens = ["".join(random.choices(alphabet, k=length)) for _ in range(2_000)]
    assert {redact(f"https://hooks.example/in/{token}") for token in tokens} == {
        "https://hooks.example/in/***"
    }


def test_no_text_takes_quadratic_time():
    """These take a few seconds in all. One quadratic pattern would exceed the limit."""
    script = r"""
from tidelog.util.redaction import Redactor
for start in ("", "a://", "token='"):
    for part in ("a", " ", ":", "@", "[", "\\", "://", "a://a:", "token", "token=", "token=&a", "--", "eyJ-",
                 "eyJaaaaaaaa.", "bearer ", "PRIVATE KEY-----", "cookie:", "?key=", "sk_test_"):
        Redactor()(start + part * (50_000 // len(part)))
for start in ("", "/"):
    for part in ("/", "a.", "a.a/", "a.a,", "url:", "url ", "Abc", "a1", "a-", "%"):
        Redactor()(start + part * (50_000 // len(part)))
"""
    subprocess.run(
        [sys.executable, "-c", script],
        check=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CPU, (15, 15)),
    )


class Refused(Exception):
    def __str__(self):
        return "401 for https://crm.example/?api_key=hunter2\nsecond line"


def fail_in_every_way():
    longer_than_what_is_stored = "x" * 9_000 + " token=" + "hunter2" * 2_000
    try:
        try:
            raise ExceptionGroup("many", [ValueError(longer_than_what_is_stored)])  # noqa: TRY301
        except ExceptionGroup:
            raise OSError("postgresql://u:hunter2@db")  # noqa: B904
    except OSError as cause:
        error = Refused()
        error.add_note("password: hunter2")
        raise error from cause


async def run(handler, caplog, payload=None, **options):
    """The job after its only attempt, and everything that was stored or logged."""
    app = App(**options)
    app.job("call")(handler)
    with caplog.at_level(logging.DEBUG):
        async with Harness(app) as h:
            job_id = await h.enqueue("call", payload, retry=Retry(1))
            await h.run_until_idle()
            events = [event for event in h.transitions() if event.TYPE != "enqueued"]
            return h.job(job_id), f"{events}\n{caplog.text}"


async def test_no_part_of_an_exception_is_stored_or_logged_with_its_secrets(caplog):
    job, everything = await run(fail_in_every_way, caplog)
    assert "hunter2" not in everything
    assert job.terminal_cause == f"{__name__}.Refused: 401 for https://crm.example/?api_key=***\nsecond line"
    [record] = [record for record in caplog.records if record.exc_info]
    for part in ("in fail_in_every_way", "OSError: postgresql://u:***@db", "token=***", "password: ***"):
        assert part in record.exc_text
    assert "\nsecond line" not in caplog.text
    tracked = record.exc_info[1]  # what an error tracker reads
    chain = [tracked, tracked.__cause__, tracked.__cause__.__context__.exceptions[0]]
    assert [type(each).__name__ for each in chain] == ["Refused", "OSError", "ValueError"]
    assert "hunter2" not in repr([(str(each), each.args, vars(each)) for each in chain])


@pytest.mark.parametrize(("host", "path"), SECRET_PATHS)
async def test_the_secret_in_the_path_of_a_webhook_is_not_stored(host, path, caplog):
    def handler():
        with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(404))) as client:
            client.post(f"https://{host}{path.format(MADE_UP)}").raise_for_status()

    job, everything = await run(handler, caplog)
    assert f"for url 'https://{host}{path.format('***')}'" in job.terminal_cause
    stored = everything.partition("\n")[0]  # httpx also writes the URL into its own log
    assert ("HTTP Request" in stored, "hunter2" in stored) == (True, False)

    of_requests = f"Max retries exceeded with url: {path} (Caused by SSLError())"  # it has no host
    for secret in (MADE_UP, "***"):
        assert Redactor()(of_requests.format(secret)) == of_requests.format("***")


async def test_an_exception_without_secrets_is_logged_itself(caplog):
    class InvalidToken(Exception): ...

    error = InvalidToken("it has expired")

    def handler():
        raise error

    job, _ = await run(handler, caplog)
    assert job.terminal_cause.endswith("InvalidToken: it has expired")
    assert [record.exc_info[1] for record in caplog.records if record.exc_info] == [error]


async def test_progress_and_reasons_are_redacted(caplog):
    async def report(ctx: JobContext):
        ctx.progress(1, message="reading ftp://u:hunter2@files")
        await ctx.cancelled.wait()

    app = App()
    app.job("report")(report)
    async with Harness(app) as h:
        job_id = await h.enqueue("report")
        await h.advance(5)
        assert h.job(job_id).progress.message == "reading ftp://u:***@files"

    def handler(n: int): ...

    job, everything = await run(handler, caplog, {"n": 1, "token=hunter2": 2})
    assert (job.state, "token=***" in job.terminal_cause) == ("Quarantined", True)
    assert "hunter2" not in everything


def broken(text):
    raise ValueError(text)


@pytest.mark.parametrize(
    ("redact", "stored"),
    [
        (Redactor(names=["iban"], patterns=[r"\d{4}"]), "tidelog.GiveUp: IBAN=*** pin *** token=***"),
        (str.upper, "tidelog.GiveUp: IBAN=DE1 PIN 1234 TOKEN=HUNTER2"),
        (None, "tidelog.GiveUp: IBAN=DE1 pin 1234 token=hunter2"),
        (broken, "tidelog.GiveUp"),
        (lambda _: None, "tidelog.GiveUp"),
    ],
)
async def test_an_application_extends_or_replaces_the_redaction(redact, stored, caplog):
    def handler():
        raise GiveUp("IBAN=DE1 pin 1234 token=hunter2")

    job, everything = await run(handler, caplog, redact=redact)
    assert job.terminal_cause == stored
    assert ("hunter2" in everything) == (redact is None)
    assert ("App(redact=...)" in everything) == (stored == "tidelog.GiveUp")


async def test_a_failed_lifespan_is_redacted():
    @asynccontextmanager
    async def lifespan(_):
        raise OSError("pin=hunter2")
        yield

    with pytest.raises(LifespanFailed, match=r"pin=\*\*\*") as caught:
        async with Harness(App(lifespan=lifespan, redact=Redactor(names="pin"))) as h:
            await h.run_until_idle()
    assert "hunter2" not in str(caught.value.__notes__)


def test_wrong_options_are_refused():
    with pytest.raises(DefinitionError, match=r"Redactor\(names"):
        App(redact=["iban"])
    with pytest.raises(ValueError, match="empty"):
        Redactor(names=[""])
    with pytest.raises(ValueError, match=r"pattern '\(' is invalid"):
        Redactor(patterns=["("])
