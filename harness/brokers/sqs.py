"""Amazon SQS. boto3 is optional, so nothing here imports kombu's transport."""

import logging
from typing import Any

log = logging.getLogger("harness")


class MarksRedelivery:
    """Message mixin that derives `redelivered`, which crash counting relies on, from SQS's receive count."""

    delivery_info: dict[str, Any]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if received := (self.delivery_info or {}).get("sqs_message"):
            # Without the attribute, as in kombu 5.5's blocking loop, every delivery has to be counted.
            count = received.get("Attributes", {}).get("ApproximateReceiveCount")
            self.delivery_info["redelivered"] = str(count) != "1"


class KeepsPolling:
    """Channel mixin that treats a server error or a timeout as an empty reply.

    kombu replaces such a reply with a list, on which version 5.7 then raises an error that stops the worker.
    """

    _is_failing = False

    def _on_messages_ready(self, queue: str, qname: str, messages: Any) -> Any:
        was_failing, self._is_failing = self._is_failing, isinstance(messages, list)
        if self._is_failing and not was_failing:
            log.warning("Could not poll the SQS queue %s. Retrying.", qname)
        return super()._on_messages_ready(queue, qname, messages or {})  # type: ignore[misc]


def is_rejection(error: BaseException) -> bool:
    """Return whether SQS rejected the message itself: its size, characters or group ID."""
    response = getattr(error, "response", None)
    if getattr(error, "operation_name", None) != "SendMessage" or not isinstance(response, dict):
        return False
    return response.get("Error", {}).get("Code") in ("InvalidParameterValue", "InvalidMessageContents", "413")
