"""Equivalent arguments match a stored digest, however the caller or a default spells them."""

import hashlib
import json
from collections.abc import Mapping
from decimal import Decimal
from types import MappingProxyType
from typing import Any

import pytest
from celery import Celery

from harness import Harness, Unique
from harness.arguments.digest import arguments_match
from harness.arguments.message import digest
from harness.arguments.validation import Signature

RATES = {"b": Decimal("1.5"), "a": Decimal(2)}
MAPPINGS = [
    (Any, {"b": [1], "a": {"c": 2}}),
    (dict[str, int], {"b": 1, "a": 2}),
    (frozendict[str, int], {"b": 1, "a": 2}),
    (dict[str, Decimal], RATES),
    (Mapping[str, Decimal], RATES),
    (frozendict[str, Decimal], RATES),
]


def build_signature(hint, default=None):
    def handler(rates: hint = default): ...

    return Signature.of(handler, {})


@pytest.mark.parametrize("freeze", [frozendict, MappingProxyType])
@pytest.mark.parametrize(("hint", "rates"), MAPPINGS, ids=str)
def test_frozen_default_matches_the_same_dictionary(hint, rates, freeze):
    signature = build_signature(hint, freeze(rates))
    sent = signature.write([rates], {})
    assert arguments_match(digest(*sent), signature, (), {})
    assert arguments_match(digest((), {}), signature, *sent)
    assert not arguments_match(digest([{"a": 3}], {}), signature, (), {})


@pytest.mark.parametrize(("hint", "rates"), MAPPINGS, ids=str)
def test_frozendict_in_any_order_matches_the_digest_of_the_same_dictionary(hint, rates):
    signature = build_signature(hint)
    plain = signature.write([rates], {})
    frozen = signature.write([frozendict(sorted(rates.items()))], {})
    assert arguments_match(digest(*plain), signature, *frozen)
    assert arguments_match(digest(*frozen), signature, *frozen)
    assert not arguments_match(digest([{"a": 3}], {}), signature, *frozen)


def test_digest_that_0_12_stored_for_a_frozendict_still_matches():
    stored = hashlib.sha256(json.dumps([["frozendict({'a': 1})"], {}], separators=(",", ":")).encode()).digest()
    assert arguments_match(stored, build_signature(Any), (), {"rates": frozendict(a=1)})
    assert arguments_match(stored, build_signature(Any, frozendict(a=1)), (), {})
    assert not arguments_match(stored, build_signature(Any), [frozendict(a=2)], {})


@pytest.mark.parametrize(
    ("hint", "default", "key"),
    [
        (frozendict[str, int], None, "40cc1afa"),
        (Any, frozendict(a=1), "72a45360"),
        (Any, MappingProxyType({"a": 1}), "72a45360"),
    ],
    ids=["hint", "frozendict default", "proxy default"],
)
def test_unique_key_with_a_frozen_mapping_is_the_one_that_0_12_stored(hint, default, key):
    with Celery(broker="memory://", set_as_current=False) as app:
        harness = Harness(app, service="shop", database_url="postgresql:///unused")

        @harness.job(unique=Unique(), shared=False)
        def reprice(v: hint = default): ...

        arguments = reprice.spec.signature.validate([{"a": 1}], {})
        assert reprice.spec.steps[0].build_key(arguments, None).startswith(key)


def test_digest_of_a_frozendict_is_the_one_in_the_ids_of_0_12():
    stored = hashlib.sha256(json.dumps([["frozendict({'a': 1})"], {}], separators=(",", ":")).encode()).digest()
    assert digest([frozendict(a=1)], {}) == stored
