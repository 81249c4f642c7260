"""Every private name of another library that the package uses is declared, in `patches` or in the startup check."""

from harness.ops.checks.private_names import PRIVATE_NAMES
from tests.project import patch_tables
from tests.project.patches import OTHER_NAMES
from tests.project.private_uses import find_private_uses

VERIFIED = {name for names in PRIVATE_NAMES.values() for name in names}
UNVERIFIED = {name for names in OTHER_NAMES.values() for name in names.split()}
#: The package's own names, which one of its modules uses on an object of another.
OWN = {
    *("_app_task", "_built", "_call_handler", "_get_live_exchanges", "_options_in_use"),
    *(
        "_retry_only",
        "_outline",
        "_read_signature",
        "_refusal",
        "_session",
        "_signature_of_handler",
        "_stack",
        "_subscribers",
    ),
}


def test_every_override_is_verified_at_startup():
    overrides = {
        f"{use.path}: {use.name}" for use in find_private_uses() if use.is_override and use.name not in VERIFIED
    }
    assert overrides == set()
    assert {"_success_was_stored", "_brpop_read"} <= {use.name for use in find_private_uses() if use.is_override}


def test_every_private_name_is_declared():
    known = VERIFIED | UNVERIFIED | OWN
    assert {f"{use.path}: {use.name}" for use in find_private_uses() if use.name not in known} == set()


def test_every_unverified_name_is_used():
    assert UNVERIFIED - {use.name for use in find_private_uses()} == set()


def test_reference_has_the_current_tables():
    assert patch_tables.PAGE.read_text() == patch_tables.build_page(), "Run python -m tests.project.patch_tables"
