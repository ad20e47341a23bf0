"""An application with what came with 0.8.0: chunks, and a backlog that the engine keeps on its disk.

As in `travel.py`, each job of a chunk appends a line to `steps.txt`. Until a file `repaired` exists, the book
"lost" fails alone, and the book "torn" fails its whole chunk.
"""

from tests.releases.travel import is_repaired, note

from tidelog import App, GiveUp, JobContext, Retry

SHELVED = {key: key for key in ("atlas", "bible", "codex")}
LOST = {"lost": "lost"}
RETRIED = {key: key for key in ("torn", "diary", "epic", "fable")}
BACKLOG = {f"volume-{number}": f"volume {number} " * 50 for number in range(6)}
"""The texts of the books, by the keys of their jobs."""

app = App(name="library")


@app.chunk("index", queue="library", size=4, wait=5, retry=Retry(3, delays=3600))
async def index(contexts: list[JobContext], text: list[str]) -> list[str | Exception]:
    for ctx in contexts:
        note(ctx.job_id, "index")
    if "torn" in text and not is_repaired():
        raise ConnectionError("the scanner has jammed")
    return [GiveUp("not found") if each == "lost" and not is_repaired() else each.upper() for each in text]
