"""The cases, grouped by the way a job can be lost, duplicated or looped."""

from tests.campaigns.failures.case import Case
from tests.campaigns.failures.scenarios import (
    brokers,
    bundles,
    children,
    databases,
    exceptions,
    forgeries,
    ids,
    losses,
    messages,
    observers,
    payloads,
    pools,
    producers,
    revocations,
    shutdowns,
    workers,
)

ALL: list[Case] = sorted(
    (
        case
        for module in (
            children,
            workers,
            messages,
            revocations,
            exceptions,
            observers,
            brokers,
            databases,
            shutdowns,
            payloads,
            ids,
            producers,
            pools,
            losses,
            forgeries,
            bundles,
        )
        for case in module.CASES
    ),
    key=lambda case: case.way,
)
