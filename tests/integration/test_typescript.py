"""The usual generators make types of the schemas, and the manual's programs in TypeScript run with them."""

import re
import subprocess
from pathlib import Path

import pytest
from tests.docs.blocks import ROOT, blocks_of
from tests.docs.command_line import command_lines, words_of
from tests.docs.page import starts_role
from tests.docs.test_pages import page_on_kafka
from tests.providers.npm import find_packages
from tests.providers.programs import program

from tidelog_events.codec import REPLIES
from tidelog_events.transitions import TRANSITION_CLASSES

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

MESSAGES = {
    "Transitions": {cls.__name__ for cls in TRANSITION_CLASSES},
    "Replies": {"Hello", "InvalidReply", "Reply", *(cls.__name__ for cls in REPLIES.values())},
}
COMPILE = "npx tsc --noEmit --strict --module nodenext --types node --allowImportingTsExtensions"
SELECTING = """
import type { KnownEvent } from "./Transitions.d.ts";
import type { KnownReply } from "./Replies.d.ts";

export const attempt = (event: KnownEvent): number => (event.type === "leased" ? event.attempt : 0);
export const partition = (reply: KnownReply): number => reply.partition;
"""
IN_GO = """package tidelog

import (
    "encoding/json"
    "testing"
)

func TestMessages(t *testing.T) {
    command := EnqueueSendMail{Type: "enqueue", WireName: "send-mail", Payload: PayloadSendMail{To: "ann"}}
    text, _ := json.Marshal(command)
    if string(text) != `{"payload":{"to":"ann"},"type":"enqueue","wire_name":"send-mail"}` {
        t.Fatal(string(text))
    }
    var event SucceededSendMail
    err := json.Unmarshal([]byte(`{"output":"sent","job_tags":["urgent",{"of":"ann"}]}`), &event)
    if err != nil || event.Output != "sent" || event.JobTags[1].StringMap["of"] != "ann" {
        t.Fatal(err, event)
    }
}
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "node_modules").symlink_to(find_packages("typescript") / "node_modules")
    return tmp_path


def run(folder: Path, line: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(words_of(line), cwd=folder, capture_output=True, text=True, check=False)


def succeeds(folder: Path, line: str) -> None:
    done = run(folder, line)
    assert done.returncode == 0, done.stdout + done.stderr


def types_in(file: Path) -> set[str]:
    return set(
        re.findall(r"^(?:export interface|type) (\w+)", file.read_text(encoding="utf-8"), re.MULTILINE)
    )


def test_json_schema_to_typescript_makes_a_union_of_the_events_and_of_the_replies(folder: Path) -> None:
    for topic, names in MESSAGES.items():
        succeeds(folder, f"npx json2ts {ROOT}/docs/schemas/{topic.lower()}.json {topic}.d.ts")
        assert names <= types_in(folder / f"{topic}.d.ts")
    (folder / "selecting.mts").write_text(SELECTING, encoding="utf-8")
    succeeds(folder, f"{COMPILE} selecting.mts")


def test_the_producer_and_the_subscriber_of_the_manual(kafka, postgres_dsn, folder, monkeypatch) -> None:
    blocks = blocks_of(ROOT / "docs/how-to/other-languages.md")
    listed = [line for block in blocks if block.language == "bash" for line in command_lines(block.source)]
    _install, *generate, produce, subscribe = listed
    with page_on_kafka(kafka, postgres_dsn, folder, monkeypatch) as page:
        for block in blocks:
            if block.title or starts_role(block) or "tidelog asyncapi" in block.source:
                page.run(block)
        for line in generate:
            succeeds(folder, line)
        expected = {f"{topic}{name}" for topic, names in MESSAGES.items() for name in names}
        expected |= {"EnqueueSendMail", "PayloadSendMail", "SucceededSendMail"}
        assert expected <= types_in(folder / "tidelog.ts") & types_in(folder / "tidelog.go")
        (folder / "tidelog_test.go").write_text(IN_GO, encoding="utf-8")
        succeeds(folder, f"{program('go')} test tidelog.go tidelog_test.go")

        succeeds(folder, f"{COMPILE} produce.mts subscribe.mts")
        (folder / "wrong.mts").write_text((folder / "produce.mts").read_text().replace("{ to:", "{ too:"))
        assert "'too' does not exist" in run(folder, f"{COMPILE} wrong.mts").stdout

        succeeds(folder, produce)
        with subprocess.Popen(words_of(subscribe), cwd=folder, stdout=subprocess.PIPE, text=True) as reader:
            try:
                assert "mail/welcome-43 sent to cleo@example.org\n" in iter(reader.stdout.readline, "")
            finally:
                reader.kill()
