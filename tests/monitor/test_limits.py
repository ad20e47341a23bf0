"""Oversized and odd requests to every route of a monitor, whose memory and CPU time are capped."""

import os
import re
import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import pytest
from tests.monitor.conftest import Site

from tidelog.monitor.app import monitor_app
from tidelog.settings import Settings

pytestmark = pytest.mark.new_interpreters  # a fork would share some of its memory

MB = 1024 * 1024
MOST_MEMORY = 150 * MB
"""Above what the monitor has after its first requests."""
MOST_CPU_SECONDS = 1.5
"""For one request. All take a tenth of it on a quiet machine."""
JSON = {"Content-Type": "application/json"}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
BROWSER = {"Accept": "text/html", "Sec-Fetch-Site": "same-origin"}
FILTERS = (
    "wire_name concurrency_key workflow_id member_of worker_id failure_group since after q search actor "
    "target next at"
)

# Query, headers, body, and the status and text with which every route must refuse it, if there is one.
REQUESTS = [
    ("tag=" + "=" * 40_000, {}, None, (414, "16,384 bytes")),
    ("a&" * 5_000, {}, None, (414, "1,000 query parameters")),
    ("", {"Cookie": "a=b;" * 20_000}, None, (431, "65,536 bytes")),
    ("tag=" + "=" * 16_000, BROWSER, None, None),
    ("&".join(["tag=" + "=" * 200] * 70), BROWSER, None, None),
    ("&".join(f"{name}=1" for name in ("path", "self", "query", *range(990))), BROWSER, None, None),
    ("&".join(f"{name}=//[%00%ff%0a" for name in FILTERS.split()), BROWSER, None, None),
    ("", {"Origin": "http://[", "Referer": "//[", "Accept": "text/html", "Cookie": '="\xff;;'}, None, None),
    ("", {"Referer": "//[", "Last-Event-ID": "9" * 5_000, "If-Match": "\xff", **BROWSER}, None, None),
    ("", FORM | BROWSER, b"a&" * 10_001, None),
    ("", FORM | BROWSER, b"%ff=%00&job=1&next=//[&total=" + b"9" * 5_000, None),
    ("", JSON, b"[" * 400_000 + b"]" * 400_000, None),
    ("", JSON, b'{"payload":[' + b"{}," * 300_000 + b"{}]}", None),
    ("", JSON, b'{"\\ud800":1e999}', None),
    ("", JSON, b'{"\\ud800":' + b"9" * 5_000 + b"}", None),
]


@dataclass
class Monitor:
    pid: int
    port: int
    token: str

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def memory(self, name):
        status = Path(f"/proc/{self.pid}/status").read_text(encoding="utf-8")
        return int(re.search(rf"{name}:\s+(\d+)", status)[1]) * 1024

    def send(self, method, address, headers=None, body=None, *, is_signed_in=True):
        """The status and the text of the response. That of a stream is empty."""
        signed_in = {"Authorization": f"Bearer {self.token}"} if is_signed_in else {}
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            connection.request(method, address, body, signed_in | (headers or {}))
            with connection.getresponse() as response:
                is_stream = response.headers.get_content_type() == "text/event-stream"
                return response.status, "" if is_stream else response.read().decode()

    @contextmanager
    def capped(self, what):
        began = self.cpu_seconds()
        yield
        assert self.cpu_seconds() - began < MOST_CPU_SECONDS, what


@pytest.fixture(scope="module")
def monitor(site: Site) -> Iterator[Monitor]:
    """A monitor in its own process."""
    token = site.token("limits", "all")
    with site.installation.start("monitor", "--port", "0") as process:
        line = process.expect("Dashboard: ")
        monitor = Monitor(process.popen.pid, int(re.search(r":(\d+) ", line)[1]), token)
        for address in ("/", "/api/v1/problems", "/api/v1/openapi.json"):  # they load modules
            assert monitor.send("GET", address)[0] == 200
        monitor.send("POST", "/mcp", JSON, b"{}")
        before = monitor.memory("VmHWM")
        resource.prlimit(monitor.pid, resource.RLIMIT_DATA, (monitor.memory("VmData") + 4 * MOST_MEMORY,) * 2)
        yield monitor
        assert monitor.memory("VmHWM") - before < MOST_MEMORY
        process.stop()


def test_the_type_of_an_error_is_the_same_on_every_python(monitor):
    for name, request in {
        "ContentTooLarge": ("GET", "/api/v1/jobs", JSON, b" " * 2_000),
        "URITooLong": ("GET", "/api/v1/jobs?" + "a&" * 5_000),
        "UnprocessableContent": ("GET", "/api/v1/jobs?colour=red"),
    }.items():
        assert f'"type":"urn:tidelog:problem:{name}"' in monitor.send(*request)[1]


def routes(folder):
    """The method and an address of every route."""
    app = monitor_app(Settings(monitor_access=f"{folder}/monitor.toml"))
    found = {(method.upper(), path) for path, methods in app.openapi()["paths"].items() for method in methods}
    for route in app.routes:
        found |= {
            (method, route.path) for method in getattr(route, "methods", None) or () if method != "HEAD"
        }
    names = {"kind": "cancel", "type": "enqueue"}
    return sorted(
        (method, re.sub(r"{(\w+)[^}]*}", lambda match: names.get(match[1], "limits"), path))
        for method, path in found
    )


@pytest.mark.long
def test_no_request_to_any_route_takes_much_or_fails(monitor, tmp_path):
    found = routes(tmp_path)
    assert len(found) > 70
    for method, path in found:
        for number, (query, headers, body, refusal) in enumerate(REQUESTS):
            for is_signed_in in (False, True):
                what = method, path, number, is_signed_in
                with monitor.capped(what):
                    status, text = monitor.send(
                        method, f"{path}?{query}", headers, body, is_signed_in=is_signed_in
                    )
                assert status < 500, (what, text)
                assert len(text) < 500_000, what
                if refusal:
                    assert (status, refusal[1] in text) == (refusal[0], True), (what, text)


def test_a_large_body_is_refused_with_its_limit(monitor):
    def array(item, number):
        return b"[" + b",".join([item] * number) + b"]"

    job = b'{"queue":"limits","wire_name":"w","payload":%s}'
    for address, body, status, said in (
        ("POST /api/v1/jobs", job % (b'"%s"' % (b"x" * 1_000_000)), 413, "1,000,000 bytes"),
        ("POST /api/v1/jobs", job % (b'"%s"' % (b"x" * 999_940)), 413, "1000000"),
        ("POST /api/v1/jobs", job % array(b"{}", 300_000), 413, "100,000 brackets"),
        ("POST /api/v1/jobs", array(job % array(b"{}", 5_000_000), 1), 413, "1,000,000 bytes"),
        ("POST /api/v1/jobs", array(b'{"wire_name":"x"}', 100_000), 413, "10,000 jobs"),
        ("POST /api/v1/jobs", array(b"1", 8_000_000), 413, "10,000 jobs"),
        ("POST /api/v1/jobs", b"[" * 16_000_000, 422, "512 levels"),
        ("POST /api/v1/jobs", b" " * (16 * MB + 1), 413, "16,777,216 bytes"),
        ("POST /api/v1/jobs", iter([b" " * MB] * 17), 413, "16,777,216 bytes"),  # of unknown length
        ("PUT /api/v1/schedules/limits/s", array(b"{}", 5_000_000), 413, "1,000,000 bytes"),
        ("POST /mcp", array(b"{}", 1_000_000), 413, "1,000,000 bytes"),
        ("GET /api/v1/jobs", array(b"{}", 5_000_000), 413, "1,024 bytes"),
        ("GET /api/v1/jobs", b"{}", 200, ""),
        (f"GET /jobs?tag={'=' * 402}", None, 422, "401"),
    ):
        with monitor.capped((address, said)):
            answer = monitor.send(*address.split(), JSON, body)
        assert (answer[0], said in answer[1]) == (status, True), (address, answer[1][:500])
    refused = monitor.send("POST", "/sign-in", FORM, b"a&" * 1_000, is_signed_in=False)
    assert (refused[0], "1,000 fields" in refused[1]) == (413, True)


def test_the_largest_payload_is_accepted_however_it_is_written(monitor):
    job = b'{"queue":"limits","wire_name":"w","due_time":"2100-01-01T00:00:00Z","payload":%s}'
    for payload in (b"[" + b",\n    ".join([b"[]"] * 21_845) + b"]", b'"' + b"\\u0078" * 65_534 + b'"'):
        assert monitor.send("POST", "/api/v1/jobs", JSON, job % payload)[0] == 201
