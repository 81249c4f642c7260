"""Amazon SQS. boto3 is optional, so nothing here imports kombu's transport."""

import logging
import re
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from queue import Empty
from typing import Any

log = logging.getLogger("harness")


class MarksRedelivery:
    """Message mixin that derives `redelivered`, which crash counting relies on, from SQS's receive count."""

    delivery_info: dict[str, Any]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if received := (self.delivery_info or {}).get("sqs_message"):
            # Without the attribute, every delivery has to be counted.
            count = received.get("Attributes", {}).get("ApproximateReceiveCount")
            self.delivery_info["redelivered"] = str(count) != "1"


class KeepsPolling:
    """Channel mixin that treats a failed poll as an empty one. Throttling and expired credentials pass by themselves.

    kombu raises an error that stops the worker. It replaces a server error or a timeout with a list, on which it then
    fails too.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: The queues whose last poll failed.
        self._failing: set[str] = set()
        super().__init__(*args, **kwargs)

    def asynsqs(self, *args: Any, **kwargs: Any) -> Any:
        client = super().asynsqs(*args, **kwargs)  # type: ignore[misc]
        vars(client).setdefault("_on_list_ready", partial(_read_reply, client._on_list_ready))
        return client

    def _on_messages_ready(self, queue: str, qname: str, messages: Any) -> Any:
        problem = messages if isinstance(messages, str) else None
        self._note_poll(qname, problem)
        return super()._on_messages_ready(queue, qname, {} if problem else messages)  # type: ignore[misc]

    def _get_bulk(self, queue: str, *args: Any, **kwargs: Any) -> Any:
        """Poll without an event loop, as on gevent."""
        problem = None
        try:
            return super()._get_bulk(queue, *args, **kwargs)  # type: ignore[misc]
        except Exception as error:
            if getattr(error, "operation_name", None) != "ReceiveMessage":
                raise
            problem = vars(error)["response"].get("Error", {}).get("Code") or "an unknown error"
            raise Empty from error
        finally:
            self._note_poll(queue, problem)

    def _note_poll(self, queue: str, problem: str | None) -> None:
        if problem is None:
            self._failing.discard(queue)
        elif queue not in self._failing:
            self._failing.add(queue)
            log.warning("Could not poll the SQS queue %s (%s). Retrying until it succeeds.", queue, problem)


def _read_reply(read: Callable[..., Any], parent: Any, markers: Any, operation: str, response: Any) -> Any:
    """Return a reply's contents, or the description of a failed poll."""
    if operation != "ReceiveMessage" or response.status == HTTPStatus.OK:
        return read(parent, markers, operation, response)
    # Only the error's code is kept, because its message can quote the signed request.
    code = re.search(rb'(?:<Code>|"__type": ?")([\w.#]+)', response.read() or b"")
    return f"HTTP {response.status}" + (f", {code[1].decode()}" if code else "")


def is_rejection(error: BaseException) -> bool:
    """Return whether SQS rejected the message itself: its size, characters or group ID."""
    response = getattr(error, "response", None)
    if getattr(error, "operation_name", None) != "SendMessage" or not isinstance(response, dict):
        return False
    return response.get("Error", {}).get("Code") in ("InvalidParameterValue", "InvalidMessageContents", "413")
