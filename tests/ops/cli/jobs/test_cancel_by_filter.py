"""`inbox cancel` with filters."""

from tests.rigs.waiting_jobs import add, add_to_outbox


def test_matches_are_cancelled_once_their_count_is_confirmed(place, shell):
    for number in range(3):
        add(place, f"j{number}")
    add_to_outbox(place, "mail")
    cancel = ("inbox", "cancel", "--note", "flood")
    assert "--expect 3" in shell(*cancel, "--task", "pay", code=1).stderr
    assert "but 3 waiting tasks matched" in shell(*cancel, "--task", "pay", "--expect", 2, code=1).stderr
    for unclear in (("--yes",), ("--task", "", "--yes"), ("j0", "--queue", "payments")):
        shell(*cancel, *unclear, code=2)
    assert place.one("SELECT count(*) FROM core.inbox") == 4
    assert shell.json(*cancel, "--task", "pay", "--expect", 4) == {"matched": 3, "cancelled": ["j0", "j1", "j2"]}
    assert "no waiting task matches" in shell(*cancel, "--task", "pay", code=3).stdout
    assert "1 of 1 waiting task cancelled" in shell(*cancel, "--state", "stuck", "--yes").stdout
    assert place.one("SELECT count(*) FROM core.dead_letters WHERE reason = 'revoked'") == 4
