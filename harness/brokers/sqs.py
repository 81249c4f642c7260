"""Amazon SQS. boto3 is optional, so nothing here imports kombu's transport."""

from typing import Any


class MarksRedelivery:
    """Message mixin that derives `redelivered`, which crash counting relies on, from SQS's receive count."""

    delivery_info: dict[str, Any]

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if received := (self.delivery_info or {}).get("sqs_message"):
            # Without the attribute, as in kombu 5.5's blocking loop, every delivery has to be counted.
            count = received.get("Attributes", {}).get("ApproximateReceiveCount")
            self.delivery_info["redelivered"] = str(count) != "1"


def is_rejection(error: BaseException) -> bool:
    """Return whether SQS rejected the message itself: its size, characters or group ID."""
    response = getattr(error, "response", None)
    if getattr(error, "operation_name", None) != "SendMessage" or not isinstance(response, dict):
        return False
    return response.get("Error", {}).get("Code") in ("InvalidParameterValue", "InvalidMessageContents", "413")
