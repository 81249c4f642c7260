"""Send single jobs at given times. Imports neither Celery nor the harness."""

import json
import sys
import time
from collections.abc import Callable


def send_rounds(send: Callable[..., object]) -> None:
    """Send a round for each line of standard input, and answer with a line. It lists each job's seconds from now."""
    for line in sys.stdin:
        began = time.monotonic()
        for seconds in json.loads(line):
            time.sleep(max(0.0, began + seconds - time.monotonic()))
            send(account_id=7, points=50, sent=time.time())
        print("sent", flush=True)
