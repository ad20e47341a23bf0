"""Webhooks use HTTPS, are signed, and fail after any response but 2xx."""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import orjson
import pytest
from msgspec.structs import replace
from tests.events.samples import LIFE
from tests.log.conformance.cluster import SECONDS
from tests.providers.certificates import Certificate, make_certificate
from tests.providers.waiting import until
from tests.roles.observer.stage import Stage

from tidelog.observer.context import ObserverContext, decrypting
from tidelog.observer.errors import BadObserver
from tidelog.observer.webhook import MAX_BODY_BYTES, BadSignature, WebhookRefused, sign, verify, webhook
from tidelog.values.codec import PLAIN
from tidelog_events.jsontext import JsonBytes
from tidelog_events.record import JobRecord
from tidelog_events.transitions import Enqueued, JobEvent
from tidelog_events.wire import Tags

SECRET = "a secret of 16 bytes or more"  # noqa: S105  of these tests
OK = b"204 No Content\r\n\r\n"


class Request(NamedTuple):
    headers: dict[str, str]
    body: bytes


class Receiver(NamedTuple):
    url: str
    requests: list[Request]

    def handler(self, **options: Any) -> Any:
        return webhook(self.url, secret=SECRET, allow_http_localhost=True, **options)


@asynccontextmanager
async def receiving(
    *responses: bytes, is_endless: bool = False, certificate: Certificate | None = None
) -> AsyncIterator[Receiver]:
    """A receiver that sends these responses, and then the last one again. Without any, it never responds."""
    requests: list[Request] = []
    connections: set[asyncio.Task[object]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        connections.add(task)
        try:
            lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines[1:] if line)
            requests.append(Request(headers, await reader.readexactly(int(headers["Content-Length"]))))
            if responses:
                writer.write(b"HTTP/1.1 " + responses[min(len(requests), len(responses)) - 1])
            else:
                await reader.read()
            while is_endless:
                writer.write(b"x" * 4_096)
                await writer.drain()
        except ConnectionError, asyncio.IncompleteReadError:
            pass  # the client has read enough, or has timed out
        finally:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()

    tls: ssl.SSLContext | None = None
    if certificate is not None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate.file, certificate.key_file)
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}/hush?key=hush"
    async with server:
        yield Receiver(f"http{'s' if tls else ''}://{address}", requests)
        if connections:
            await asyncio.wait(connections, timeout=SECONDS)


def delivery(event: JobEvent = LIFE[0]) -> ObserverContext:
    assert isinstance(event, Enqueued)

    async def find_job() -> JobRecord:
        return JobRecord.created(event)

    return ObserverContext(event, observer_id="crm", find_job=find_job)


async def test_each_event_is_posted_with_a_signature_and_the_same_id_in_each_try(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")  # must be ignored
    await stage.partitions[0].enqueued(2)
    async with (
        receiving(b"503 Later\r\nContent-Length: 0\r\n\r\n", OK) as receiver,
        stage.observing(receiver.handler(headers={"X-More": "1"}), "crm") as observer,
    ):
        await until(lambda: observer.counters.delivered == 2)
    headers, body = receiver.requests[0]
    first, repeated, second = (orjson.loads(each)["event_id"] for _, each in receiver.requests)
    assert first == repeated != second
    assert [request.headers["Tidelog-Id"] for request in receiver.requests] == [first, first, second]
    assert (headers["Tidelog-Event"], headers["X-More"]) == ("enqueued", "1")
    sent = orjson.loads(body)
    assert (sent["id"], sent["observer"], sent["transition"]["job_id"]) == (first, "crm", "q/0")
    assert sent["job"] is None
    assert verify(SECRET, headers, body) == first
    for secret, altered in (("another secret, as long", body), (SECRET, body + b" ")):
        with pytest.raises(BadSignature, match="does not match the body"):
            verify(secret, headers, altered)
    with pytest.raises(BadSignature, match="s from this host"):
        verify(SECRET, headers, body, now=time.time() + 301)
    with pytest.raises(BadSignature, match="is missing"):
        verify(SECRET, {}, body)


async def test_a_value_that_cannot_be_decrypted_is_posted_as_its_envelope() -> None:
    envelope = {"$encrypted": 1, "key": "k", "data": "AAAA"}
    event = replace(LIFE[0], payload=JsonBytes(orjson.dumps(envelope)))

    async def find_job() -> JobRecord:
        return JobRecord.created(event)

    context = ObserverContext(
        await PLAIN.for_observer(event), observer_id="crm", find_job=decrypting(find_job, PLAIN)
    )
    async with receiving(OK) as receiver:
        await receiver.handler(with_job=True)(context)
    sent = orjson.loads(receiver.requests[0].body)
    assert sent["transition"]["payload"] == sent["job"]["payload"] == envelope


async def test_ca_file_may_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate = make_certificate(tmp_path)
    monkeypatch.setenv("HOME", str(certificate.file.parent))
    async with receiving(OK, certificate=certificate) as receiver:
        await receiver.handler(ca_file=f"~/{certificate.file.name}")(delivery())
    assert len(receiver.requests) == 1


async def test_the_certificate_is_checked(tmp_path: Path) -> None:
    certificate = make_certificate(tmp_path)
    async with receiving(OK, certificate=certificate) as receiver:
        await receiver.handler(ca_file=str(certificate.file))(delivery())
        with pytest.raises(WebhookRefused, match="certificate"):
            await receiver.handler()(delivery())
        assert len(receiver.requests) == 1


@pytest.mark.parametrize(
    ("response", "is_endless", "words"),
    [
        (b"500 Oops\r\nContent-Length: 4\r\n\r\nboom", False, "responded with 500: boom"),
        (b"302 Found\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n", False, "with 302"),
        (b"500 Oops\r\n\r\n", True, "responded with 500: xxx"),
        (b"nonsense\r\n\r\n", False, "cannot be reached"),
    ],
    ids=["500", "redirect", "endless", "no http"],
)
async def test_every_response_but_2xx_is_a_failure(response: bytes, is_endless: bool, words: str) -> None:
    async with receiving(response, is_endless=is_endless) as receiver:
        with pytest.raises(WebhookRefused, match=words) as caught:
            await receiver.handler()(delivery())
        assert len(receiver.requests) == 1
        assert "hush" not in str(caught.value)
        assert len(str(caught.value)) < 500


async def test_a_receiver_that_does_not_respond_times_out() -> None:
    async with receiving() as receiver:
        with pytest.raises(WebhookRefused, match=r"within 0\.05 s"):
            await receiver.handler(timeout=0.05)(delivery())


async def test_large_fields_are_left_out() -> None:
    large_payload = replace(LIFE[0], payload=JsonBytes(b'"' + b"x" * MAX_BODY_BYTES + b'"'))
    large_tags = replace(LIFE[0], tags=Tags(f"{number:04}{chr(1) * 400}" for number in range(128)))
    async with receiving(OK) as receiver:
        handler = receiver.handler(with_job=True)
        for event in (LIFE[0], large_payload, large_tags):
            await handler(delivery(event))
    assert all(len(request.body) <= MAX_BODY_BYTES for request in receiver.requests)
    whole, *cut = (orjson.loads(request.body) for request in receiver.requests)
    assert whole["job"]["job_id"] == LIFE[0].job_id
    assert "truncated" not in whole
    for body, field in zip(cut, ("payload", "tags"), strict=True):
        assert (body["truncated"], body["transition"][field], body["job"][field]) == (True, None, None)
        assert body["transition"]["job_id"] == LIFE[0].job_id


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("Authorization", "Bearer hush\n", "value of the webhook's header Authorization"),
        ("Authorization", "Bearer hushé", "value of the webhook's header Authorization"),
        ("Authorization", " hush", "value of the webhook's header Authorization"),
        ("X-Number", 5, "value of the webhook's header X-Number"),
        ("X\r\nY", "hush", "not a valid header name"),
        ("tidelog-signature", "v1=hush", "Tidelog sets the webhook's header"),
    ],
)
def test_an_invalid_header_is_rejected_without_showing_its_value(name: str, value: str, words: str) -> None:
    with pytest.raises(BadObserver, match=words) as caught:
        webhook("https://crm.example/", secret=SECRET, headers={name: value})
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    ("header", "value"),
    [
        ("Tidelog-Timestamp", "9" * 400),
        ("Tidelog-Timestamp", "nan"),
        ("Tidelog-Timestamp", "\uff11\uff12"),
        ("Tidelog-Signature", "\udcff"),
        ("Tidelog-Id", "é"),
    ],
)
def test_malformed_requests_have_a_bad_signature(header: str, value: str) -> None:
    headers = {"Tidelog-Id": "0-0", "Tidelog-Timestamp": "1", "Tidelog-Signature": "v1=x", header: value}
    with pytest.raises(BadSignature):
        verify(SECRET, headers, b"{}")


def test_the_signature_is_the_one_that_receivers_in_other_languages_compute() -> None:
    expected = "164d02c3faa0ec7a6562be73a8bc4181e377740579ec4634bd73fdd27c61198b"
    assert sign(SECRET.encode(), "0-7", "1767225600", b"{}") == f"v1={expected}"


@pytest.mark.parametrize(
    ("url", "options", "words"),
    [
        ("http://example.com/", {}, "must start with https://"),
        ("http://127.0.0.1.example.com/", {}, "must start with https://"),
        ("https://", {}, "must start with https://"),
        ("https://ann:hush@example.com/", {}, "has a user or password"),
        ("https://example.com:no/", {}, "is invalid"),
        ("https://exa\nmple.com/", {}, "blanks or control characters"),
        (["https://example.com/"], {}, "must be one string"),
        ("https://xn--a.example/", {}, "is invalid"),
        ("https://example.com/\ud800", {}, "is invalid"),
        ("http://localhost/", {"allow_http_localhost": False}, "allow_http_localhost"),
        ("https://example.com/", {"secret": "short"}, "16 or more"),
        ("https://example.com/", {"ca_file": "missing.pem"}, r"missing\.pem"),
    ],
)
def test_invalid_arguments_are_rejected(url: str, options: dict[str, Any], words: str) -> None:
    with pytest.raises(BadObserver, match=words):
        webhook(url, **{"secret": SECRET, "allow_http_localhost": True, **options})


async def test_the_next_try_waits_for_retry_after(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    await stage.partitions[0].enqueued(1)
    async with (
        receiving(b"429 Later\r\nRetry-After: 120\r\nContent-Length: 0\r\n\r\n") as receiver,
        stage.observing(receiver.handler(), "crm"),
    ):
        await until(lambda: "retrying in" in caplog.text)
    assert ("retrying in 120 s" in caplog.text, len(receiver.requests)) == (True, 1)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("99999", 600),
        ("Fri, 01 Jan 2100 00:00:00 GMT", 600),
        ("Thu, 01 Jan 2015 00:00:00 GMT", 0),
        ("soon", 0),
    ],
)
async def test_retry_after_is_bounded(header: str, seconds: int) -> None:
    async with receiving(
        f"503 Later\r\nRetry-After: {header}\r\nContent-Length: 0\r\n\r\n".encode()
    ) as receiver:
        with pytest.raises(WebhookRefused) as refused:
            await receiver.handler()(delivery())
    assert refused.value.retry_after == seconds


async def test_requests_go_through_a_proxy_that_is_given() -> None:
    async with receiving(OK) as receiver, receiving(OK) as proxy:
        await receiver.handler(proxy=proxy.url.partition("/hush")[0])(delivery())
    assert (len(proxy.requests), receiver.requests) == (1, [])
    with pytest.raises(BadObserver, match="proxy of the webhook") as refused:
        receiver.handler(proxy="ftp://ann:hush@127.0.0.1")
    assert "hush" not in str(refused.value)
