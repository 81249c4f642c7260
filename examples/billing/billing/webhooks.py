"""Look a payment up again when the provider reports a change, such as the end of a bank debit."""

import os

from billing.app import harness
from billing.payments import settle_payment
from harness import Fields, Hmac, Http

harness.source(
    "provider",
    Http(path="/provider", verify=Hmac.stripe(os.environ["WEBHOOK_SECRET"])),
    job=settle_payment,
    read=Fields(arguments={"name": "body.data.object.metadata.billing_payment"}),  # a key that no other product sets
)
hooks = harness.webhooks()
