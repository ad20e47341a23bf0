"""Sentry as the manual sets it up, with tracing. Its transport writes the file `sentry.jsonl`."""

import atexit
import json
import logging
from pathlib import Path

FILE = "sentry.jsonl"


def start_sentry(event_level=logging.ERROR, **options):
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    class File(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            items = [[item.type, json.loads(item.get_bytes())] for item in envelope.items]
            with Path(FILE).open("a", encoding="utf-8") as file:
                file.writelines(f"{json.dumps(item)}\n" for item in items)

    sentry_sdk.init(
        "http://key@127.0.0.1/1",
        transport=File,
        integrations=[LoggingIntegration(event_level=event_level)],
        traces_sample_rate=1.0,
        **options,
    )
    atexit.register(_finish_spans, sentry_sdk.get_client().span_batcher)  # it runs before Sentry's own flush
    return sentry_sdk


def _finish_spans(batcher):
    """Sentry does not wait for the spans that its daemon thread has begun to send."""
    thread = batcher._flusher  # noqa: SLF001
    batcher.kill()
    if thread is not None:
        thread.join()


class Received:
    """What a process in this folder has sent."""

    def __init__(self, folder):
        self.text = (folder / FILE).read_text()
        items = [json.loads(line) for line in self.text.splitlines()]
        self.events = [body for kind, body in items if kind == "event"]
        self.spans = [span for kind, body in items if kind == "span" for span in body["items"]]
        self.breadcrumbs = [crumb for event in self.events for crumb in event["breadcrumbs"]["values"]]
        self.queries = {crumb["message"] for crumb in self.breadcrumbs if crumb["category"] == "query"}
        self.span_names = {span["name"] for span in self.spans}
