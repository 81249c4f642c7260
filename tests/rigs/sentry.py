"""Read what sentry-sdk 2 and 3 send. Version 3 streams spans, and version 2 sends them in a transaction."""

from typing import Any

import sentry_sdk

MAJOR = int(sentry_sdk.VERSION.partition(".")[0])
#: Nothing listens there, and a test's transport never connects.
DSN = "http://key@127.0.0.1:1/1"


class Recorder(sentry_sdk.Transport):
    """A transport that passes each error to `on_event` and each span to `on_span`."""

    def on_event(self, event: dict[str, Any]) -> None: ...

    def on_span(self, span: dict[str, Any]) -> None: ...

    def capture_envelope(self, envelope: Any) -> None:
        if event := envelope.get_event():
            self.on_event(event)
        for span in read_spans(envelope):
            self.on_span(span)


def read_spans(envelope: Any) -> list[dict[str, Any]]:
    """Return each span's `trace`, `name`, `op`, `data`, `is_root` and `is_ok`."""
    spans = []
    for span in (span for item in envelope.items if item.type == "span" for span in item.payload.json["items"]):
        data = {name: attribute["value"] for name, attribute in span["attributes"].items()}
        spans.append(_build_span(span, span["name"], data.get("sentry.op"), data, is_root=span["is_segment"]))
    for event in (item.payload.json for item in envelope.items if item.type == "transaction"):
        for span in event["spans"]:
            spans.append(_build_span(span, span.get("description"), span["op"], span.get("data", {}), is_root=False))
        root = event["contexts"]["trace"]
        spans.append(_build_span(root, event["transaction"], root.get("op"), event.get("tags", {}), is_root=True))
    return spans


def _build_span(span: Any, name: str | None, op: str | None, data: Any, *, is_root: bool) -> dict[str, Any]:
    is_ok = span.get("status") in (None, "ok")
    return {"trace": span["trace_id"], "name": name or "", "op": op, "data": data, "is_root": is_root, "is_ok": is_ok}
