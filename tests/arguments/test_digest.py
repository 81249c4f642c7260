"""Equivalent arguments match a stored digest, however the caller or a default spells them."""

import hashlib
import json
from collections.abc import Mapping
from decimal import Decimal
from types import MappingProxyType
from typing import Any

import pytest

from harness.arguments.digest import arguments_match, named_digest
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
    assert named_digest(signature, *sent) == named_digest(signature, (), {})
    assert not arguments_match(digest([{"a": 3}], {}), signature, (), {})


@pytest.mark.parametrize(("hint", "rates"), MAPPINGS, ids=str)
def test_frozendict_matches_the_same_dictionary_in_any_order(hint, rates):
    signature = build_signature(hint)
    plain = signature.write([rates], {})
    frozen = signature.write([frozendict(sorted(rates.items()))], {})
    assert arguments_match(digest(*plain), signature, *frozen)
    assert arguments_match(digest(*frozen), signature, *plain)
    assert not arguments_match(digest([{"a": 3}], {}), signature, *frozen)


def test_digest_that_0_12_stored_for_a_frozendict_still_matches():
    stored = hashlib.sha256(json.dumps([["frozendict({'a': 1})"], {}], separators=(",", ":")).encode()).digest()
    assert arguments_match(stored, build_signature(Any), (), {"rates": frozendict(a=1)})
    assert arguments_match(stored, build_signature(Any, frozendict(a=1)), (), {})
    assert not arguments_match(stored, build_signature(Any), [frozendict(a=2)], {})
