"""What pages show of arguments, and the search for them."""

import re
from html import unescape

import pytest
from tests.monitor.test_any_job import browse
from tests.projections.story import Story, batch_of

from tidelog.client.lists.payload_search import payload_test
from tidelog.monitor.app import monitor_app
from tidelog.monitor.rendering.payloads import json_markup, shorten
from tidelog.monitor.security.access import Access
from tidelog.settings import Settings
from tidelog.values.envelope import Key, Place
from tidelog_events.jsontext import loads
from tidelog_projections.projection import Projection


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (b'{"to": "a, b: c", "n":12345678901234567890123}', 'to="a, b: c", n=12345678901234567890123'),
        (b'{"a":{"b":[1,2]},"c":"M\\u00fcller\\n"}', 'a={b=[1, 2]}, c="Müller\\n"'),
        (b'"\\ud83d\\ude00 \\ud800 \\\\u0041"', '"😀 \\ud800 \\u0041"'),
        (b'{"text":"' + b"x" * 60_000 + b'"}', 'text="' + "x" * 154 + "…"),
        (b'{"a":"$encrypted"}', 'a="$encrypted"'),
        (b"null", ""),
        (b"{}", ""),
    ],
    ids=range(7),
)
def test_arguments_are_one_short_line(payload, text):
    assert shorten(payload) == (text, False)


def test_a_payload_is_indented_and_keeps_its_values_as_they_were_written():
    shown = json_markup(b'{"<a>":["\\":<b>",1.10,12345678901234567890123e999],"c":{}}')
    assert re.findall(r'<span class="(\w+)">', shown) == ["string", "literal", "literal"]
    assert unescape(re.sub("<[^>]*>", "", shown)).split("\n") == [
        "{",
        '  "<a>": [',
        '    "\\":<b>",',
        "    1.10,",
        "    12345678901234567890123e999",
        "  ],",
        '  "c": {}',
        "}",
    ]
    for inner in (b'"\\ud800"', b"[" * 500 + b"]" * 500, b"1," * 30_000 + b"1"):
        assert (
            json_markup(b'["<",' + inner + b"]")
            == "[&#34;&lt;&#34;," + inner.decode().replace('"', "&#34;") + "]"
        )


def test_a_search_finds_parts_of_the_text_and_whole_values_of_fields():
    payload = b'{"order": {"id": 421}, "name": "Ann M\\u00fcller", "paid":true, "url":"/?a=b", "part":"5%"}'
    found = ["42", "id=421", "MÜLLER", 'name="ann müller", paid=true', "a=b", "part=5%", "ann 421"]
    missed = ["id=42", "d=421", "name=ann", "ann 7", '"müller ann"', "4.1", "4%1", "id=.*", "\x00"]
    assert [search for search in found + missed if payload_test(search)(payload)] == found


async def test_arguments_are_shown_and_searched_only_with_sensitive(postgres_dsn, tmp_path, monkeypatch):
    story = Story()
    for number in range(130):
        story.enqueue(f"mail/{number:03}", payload={"to": f"<ann{number}>", "odd": number % 2 == 1})
    envelope = Key("k", bytes(32)).encrypt(b'{"to":"ann"}', Place("payload", "mail", "work"))
    story.enqueue("mail/secret", payload=loads(envelope))
    story.enqueue("other/job", payload={"to": "<ann0>"})
    story.claim("mail", max_jobs=7)  # the list merges several states
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
    settings = Settings.model_validate({"postgres": postgres_dsn, "monitor_access": f"{tmp_path}/m.toml"})
    monitor = monitor_app(settings, authorize=lambda _: Access.of("ann", "view cancel sensitive:mail"))
    monkeypatch.setattr("tidelog_projections.read.payloads._BATCH", 20)

    async def search(query):
        """The keys that each step of a search finds, and the text of its pages."""
        steps, texts, addresses = [], "", [f"/jobs?{query}"]
        while addresses:
            page = (await browser.get(unescape(addresses[0]))).raise_for_status().text
            steps.append(re.findall(r'<tr id="job-mail/(\w+)"', page))
            addresses, texts = re.findall(r'href="([^"]+)">Search further', page), texts + page
        return steps, texts

    async with browse(monitor) as browser:
        page = (await browser.get("/jobs")).text
        assert "to=&#34;&lt;ann129&gt;&#34;, odd=true" in page
        assert " Encrypted<" in page
        tabs = re.findall(r'>([\w ]+) <span class="count">(\d+)<', page)
        assert (len(tabs), tabs[:3]) == (8, [("All", "132"), ("Running", "7"), ("Due", "125")])
        assert ("job-other/job" in page, "ann0" in page, 'name="arguments"' in page) == (True, False, False)
        for query in ("", "&queue=other", "&queue=other&queue=mail", "&wire_name=work"):
            for path in ("/jobs", "/api/v1/jobs"):
                assert (await browser.get(f"{path}?arguments=ann0{query}")).status_code == 403
        first = await browser.get("/api/v1/jobs?queue=mail&arguments=odd=true+ann1&limit=20")
        second = (await browser.get(first.links["next"]["url"])).json()
        assert (len(first.json()["jobs"]), len(second["jobs"]), second["after"]) == (20, 1, None)

        steps, texts = await search("queue=mail&arguments=odd=true")
        assert [len(step) for step in steps] == [50, 15]
        assert sorted(steps[0] + steps[1]) == [f"{number:03}" for number in range(1, 130, 2)]
        assert "cannot read the arguments of 1 encrypted job" in texts
        assert ("/bulk/" in texts, "/ticked/" in texts, "hx-sse:connect" in texts) == (False, True, False)
        assert (await browser.get("/bulk/cancel?queue=mail&arguments=odd&at=1")).status_code == 422
        too_long = (await browser.get("/jobs?queue=mail&arguments=" + "a+" * 6)).text
        assert ("at most 5 words" in too_long, 'value="a a a a a a"' in too_long) == (True, True)
        assert (await search("queue=mail&tab=running&arguments=ann1"))[0] == [["001"]]
        assert (await search("queue=mail&wire_name=other&arguments=ann"))[0] == [[]]

        monkeypatch.setattr("tidelog_projections.read.payloads.MAX_JOBS", 60)
        steps, texts = await search("queue=mail&tab=due&arguments=to=<ann100>")
        assert steps == [[], ["100"], []]
        assert re.findall(r"among (\d+) jobs .*? as far as (<time|its end)", texts) == [
            ("60", "<time"),
            ("60", "<time"),
            ("4", "its end"),
        ]
        monkeypatch.setattr("tidelog_projections.read.payloads.MAX_BYTES", 50)
        assert "among 2 jobs" in (await browser.get("/jobs?queue=mail&tab=due&arguments=x")).text

        # With other filters than queue and type, the open tab has its number.
        assert (
            'Running <span class="count">7<'
            in (await browser.get("/jobs?tab=running&worker_id=worker-1")).text
        )


async def test_every_list_of_jobs_has_their_arguments(postgres_dsn, tmp_path):
    story = Story()
    story.do(
        "put_schedule", schedule_id="mail/news", cron="* * * * *", wire_name="work", payload={"to": "all"}
    )
    story.pass_time(60)
    story.claim("mail")
    story.enqueue("mail/due", payload={"to": "ann"})
    async with await Projection.connect(postgres_dsn, migrate=True) as projection:
        await projection.apply(batch_of(story.events))
    settings = Settings.model_validate({"postgres": postgres_dsn, "monitor_access": f"{tmp_path}/m.toml"})
    pages = {"/upcoming": "ann", "/workers/worker-1": "all", "/schedules/mail/news": "all"}
    scopes = "view sensitive:mail"
    async with browse(monitor_app(settings, authorize=lambda _: Access.of("ann", scopes))) as browser:
        for address, to in pages.items():
            assert f'class="arguments">to=&#34;{to}&#34;<' in (await browser.get(address)).text, address
        scopes = "view"
        for address in pages:
            assert 'class="arguments"' not in (await browser.get(address)).raise_for_status().text
