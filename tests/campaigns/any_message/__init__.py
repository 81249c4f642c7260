"""No message, row or broadcast stops a worker on `harness://`, or delays another."""
