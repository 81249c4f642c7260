"""The billing service with its waits shortened. Nothing else about it changes."""

from dataclasses import replace

from billing import provider
from billing.app import app
from billing.payments import FOR_A_DAY
from tenacity import stop_after_attempt, wait_fixed

from examples.billing_demo.timing import CLIENT_TIMEOUT, RECOVERY, RETRY_DELAY, SWEEP_INTERVAL

provider.client.timeout = CLIENT_TIMEOUT
app.conf.beat_schedule["renewals"]["schedule"] = SWEEP_INTERVAL
# With such short waits, a worker only starts if the number of attempts is limited too.
stop = FOR_A_DAY.stop | stop_after_attempt(999)
app.conf.harness_policies = {"billing": replace(FOR_A_DAY, stop=stop, wait=wait_fixed(RETRY_DELAY))}
app.conf.harness_run_lease = RECOVERY
