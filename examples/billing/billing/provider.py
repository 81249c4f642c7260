"""A client of the payment provider, whose API follows Stripe's rules."""

import os
from typing import Literal

import httpx2
from pydantic import BaseModel

from billing.models import Payment

# The jobs of a pool process share one event loop, and so can share a client.
client = httpx2.AsyncClient(
    base_url=os.environ.get("PROVIDER_URL", "http://127.0.0.1:12111"),
    headers={"Authorization": f"Bearer {os.environ.get('PROVIDER_KEY', 'for-development')}"},
    timeout=20,
)


class Result(BaseModel):
    id: str
    status: Literal["pending", "succeeded", "failed"]
    metadata: dict[str, str]


class Page(BaseModel):
    data: list[Result]
    has_more: bool


def _locate(payment: Payment) -> tuple[str, dict[str, str]]:
    """Return the path of the payment's kind, and the parameter that says whose it is."""
    if payment.refund_of is None:
        return "/v1/charges", {"customer": payment.customer}
    return "/v1/refunds", {"charge": payment.refund_of}


async def find(payment: Payment) -> Result | None:
    """Look a payment up by its name. This reads every page of a list, because a search may lag."""
    path, query = _locate(payment)
    while True:
        page = Page.model_validate_json((await client.get(path, params=query)).raise_for_status().content)
        found = next((each for each in page.data if each.metadata.get("name") == payment.name), None)
        if found is not None or not page.has_more:
            return found
        query["starting_after"] = page.data[-1].id


async def create(payment: Payment) -> Result:
    """Create a payment, with its name as the idempotency key. Any error but a decline raises."""
    path, owner = _locate(payment)
    body = {**owner, "amount": payment.cents, "metadata": {"name": payment.name}}
    response = await client.post(path, json=body, headers={"Idempotency-Key": payment.name})
    if response.status_code != 402:  # declined
        response.raise_for_status()
    return Result.model_validate_json(response.content)
