"""Read what sentry-sdk 2 and 3 send. Version 3 streams spans, and version 2 sends them in a transaction."""

from collections.abc import Callable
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


def watch_runs(on_run: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Return the options with which a client reports a task's run as soon as its root span ends.

    A run has the task's `id`, the root's `name`, `status` and `data`, and the status of each call in `calls`.
    """
    calls: list[Any] = []

    def see_span(span: Any, _: Any) -> Any:
        if span["is_segment"]:
            task_id = calls[0]["attributes"].get("messaging.message.id") if calls else None
            run = {"id": task_id, "name": span["name"], "status": span["status"], "data": span["attributes"]}
            on_run(run | {"calls": [each["status"] for each in calls]})
            calls.clear()
        elif span["attributes"].get("sentry.op") == "queue.process":
            calls.append(span)
        return span

    def see_transaction(event: Any, _: Any) -> Any:
        tags, status = event.get("tags", {}), event["contexts"]["trace"].get("status")
        run = {"id": tags.get("celery_task_id"), "name": event["transaction"], "status": status, "data": tags}
        on_run(run | {"calls": [each.get("status", "ok") for each in event["spans"] if each["op"] == "queue.process"]})
        return event

    return {"before_send_transaction": see_transaction} if MAJOR < 3 else {"before_send_span": see_span}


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
