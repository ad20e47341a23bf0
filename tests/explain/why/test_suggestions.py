"""Suggested commands can be pasted into a shell, whatever users have called their jobs."""

import ast
import re
import subprocess
from pathlib import Path

import pytest
from typer.main import get_command

from tidelog import Signal
from tidelog.cli.commands import app
from tidelog.util.formatting import escape
from tidelog.util.shell import suggest
from tidelog_events.states import JobState

ROOT = Path(__file__).parents[3]
TEXTS = [
    "order $(touch marker)",
    "paid 42; touch marker #",
    "it's `touch marker`",
    "`tidelog doctor; touch marker`",
    "two\nlines \x1b[2J \u202e %s \\n !! é",
    "two  blanks",
    "--repair",
    "-`",
    "*",
]


def pasted(sentence, folder, shell="sh"):
    """The arguments that `tidelog` gets from the last suggestion in a sentence, as a terminal shows it."""
    command = re.findall(r"`(tidelog [^`]*)`", escape(sentence))[-1]
    script = f'tidelog() {{ printf "%s\\0" "$@"; }}\n{command}'
    output = subprocess.run([shell, "-c", script], cwd=folder, capture_output=True, check=True).stdout
    assert not (folder / "marker").exists()
    return output.decode().split("\0")[:-1]


def parsed(arguments):
    """The values that the command line reads from them."""
    group = get_command(app)
    command = group.get_command(group.make_context("tidelog", arguments[:1]), arguments[0])
    return list(command.make_context(arguments[0], arguments[1:]).params.values())


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_any_text_stays_one_argument(shell, tmp_path):
    for text in [*TEXTS, *(["line\n\n"] if shell == "bash" else [])]:
        values = parsed(pasted(suggest("signal", text, queue="-q"), tmp_path, shell))
        assert text in values
        assert "-q" in values


async def test_why_quotes_keys_workflows_and_ids(session, tmp_path):
    for number, text in enumerate(TEXTS[:4]):
        waiting = await session.client.enqueue("work", queue="-q", key=f"waits-{number}", signal=Signal(text))
        [sentence] = [reason.sentence for reason in (await session.client.why(waiting)).reasons]
        assert sentence.count("`tidelog") == 1
        assert text in parsed(pasted(sentence, tmp_path))

    failed = await session.client.enqueue("work", queue="-q", key="fails", workflow_id=TEXTS[0])
    await session.report(await session.run(failed), "Failure", error="no", next_due=None)
    await session.until(failed, JobState.DEAD_LETTERED)
    sentence = (await session.why(failed)).sentence
    assert TEXTS[0] in parsed(pasted(sentence, tmp_path))
    assert failed in parsed(pasted(sentence.partition("To repair")[0], tmp_path))


async def test_the_name_of_an_actor_never_looks_like_a_suggestion(session):
    actor = "`tidelog purge --all`"
    job_id = await session.client.enqueue("work", queue="actors")
    await session.client.pause_job(job_id, actor=actor)
    await session.client.pause_queue("actors", actor=actor)
    reasons = {reason.code: reason.sentence for reason in (await session.client.why(job_id)).reasons}
    for code in ("job_paused", "queue_paused"):
        assert re.findall(r"`tidelog (\w+)", reasons[code]) == ["resume"]


def test_no_message_puts_a_value_into_a_command_itself():
    """Only `suggest` does."""
    programs = r"(tidelog|psql|kafka-\S+|chmod|rm)"
    with_value = re.compile(rf"(`|<code>){programs} (?:(?!</code>)[^`])*" + r"(%[sdr]|\{\{|\{\w*\})")
    found = []
    for package in ("services", "projections", "events"):
        for path in (ROOT / package).rglob("*.py"):
            if not re.search(rf"""[`>"']{programs}""", source := path.read_text()):
                continue  # parsing is slow
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.JoinedStr):
                    text = "".join(
                        part.value if isinstance(part, ast.Constant) else "%s" for part in node.values
                    )
                else:
                    text = node.value if isinstance(node, ast.Constant) else None
                if isinstance(text, str) and with_value.search(text.replace("'{}'", "")):
                    found.append(f"{path}:{node.lineno}")
        pages = (ROOT / package).rglob("*.html")
        found += [str(path) for path in pages if with_value.search(path.read_text().replace("'{}'", ""))]
    assert found == []
