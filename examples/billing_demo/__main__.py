"""Run both services on embedded servers, and print the provider's counts. The exit code is that of examples/billing."""

import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from examples.billing_demo.faults import FAULTS, Result, count_payments, play
from examples.billing_demo.services import Billing, Plain
from examples.demo_kit.running import DemoError
from harness.dev.postgres import Postgres
from harness.dev.process import ServiceError
from harness.dev.valkey import Valkey


@contextmanager
def run[S: (Billing, Plain)](kind: type[S]) -> Iterator[S]:
    print(f"Running {kind.title} against a mock of Stripe, with Valkey as its broker", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="harness-demo-") as folder,
        Postgres(Path(folder, "postgres"), fsync=False) as postgres,
        Valkey(Path(folder, "valkey"), fsync=False) as valkey,
        kind(postgres.url, valkey.url, Path(folder)) as service,
    ):
        yield service


def describe(result: Result, right: int) -> str:
    note = " (wrong)" if result.payments != right else " (dead letter)" if result.needs_person else ""
    return f"{result.payments}{note}"


def count_wrong(results: dict[str, Result]) -> int:
    return sum(results[fault].payments != right for fault, (_, right) in FAULTS.items())


def main() -> int:
    """Run the demo and return its exit code. SIGTERM is handled like Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with run(Billing) as billing:
        ours = play(billing)
    with run(Plain) as peer:
        plain = play(peer)
        peer.sweep()
        swept = count_payments(peer)
    print(f"\n{'Payments that the provider counted':<46}{Billing.title:<19}{Plain.title}")
    for fault, (title, right) in FAULTS.items():
        print(f"{title:<46}{describe(ours[fault], right):<19}{describe(plain[fault], right)}")
    print("\nBoth follow the same recipe. Plain Celery can also resend every due payment from a sweep of your own.")
    print(f"After such a sweep, it has {count_wrong(swept)} wrong results.")
    print(
        f"billing: {'FAILED' if count_wrong(ours) else 'ok'} wrong={count_wrong(ours)} plain_wrong={count_wrong(plain)}"
    )
    return int(count_wrong(ours) > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (DemoError, ServiceError) as error:
        sys.exit(f"billing: FAILED {error}")
    except KeyboardInterrupt:
        sys.exit("billing: FAILED interrupted; everything is stopped")
