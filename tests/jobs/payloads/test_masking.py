"""Marks reveal nothing about a masked value."""

import pytest
from pydantic import BaseModel, Field

from harness import Permanent
from harness.arguments import marks
from harness.jobs.masking import Masker
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]


class Login(BaseModel):
    digits: str = Field(default_factory=lambda: "493817", alias="password")


@pytest.mark.parametrize("is_in_signature", [False, True])
def test_checksum_of_a_masked_default_is_masked(harness, harness_jobs, is_in_signature):
    @harness.job(shared=False)
    def invite(login: Login | None = None, callback: dict | None = None):
        raise Permanent

    invite.delay(**({"callback": invite.s(Login())} if is_in_signature else {"login": Login()}))
    harness_jobs.drain()
    message = harness_jobs.assert_dead().message
    (written,), _ = invite.spec.signature.write((Login(),), {})
    checksum = str(marks.get_marks(written)["checksums"]["digits"])
    assert checksum in message.body.decode()

    masker = Masker.for_message(harness, invite.name, message)
    masked = masker.message(message)
    shown = str([masker.arguments, masked.body, masked.headers])
    assert '"493817"' not in shown
    assert checksum not in shown
