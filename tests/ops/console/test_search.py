"""Text search returns exactly the rows that a full scan would, however old they are."""

from harness.ops.access.identity import Permission
from harness.ops.letters.causes import count_causes
from harness.store import search
from harness.store.dead_letter_search import Filter
from tests.rigs.dead_letters import SERVICE

ERRORS = ("Ledger 7 is LOCKED", "100% of a_b\\c", "账本已锁定", "abc bcd", "abcd", "it's\nlate", "")
QUERIES = ("locked", "EDG", "timeout: ledger", "% of a_", "\\c", "锁", "abcd", "'s\nl", "7", "meou", "nowhere", "İ")


def test_search_matches_a_full_scan(console, place, monkeypatch):
    monkeypatch.setattr(search, "SCANNED", 2)
    stored = {}
    for start in (1, search.BLOCK - 3, 5 * search.BLOCK, 10**12):
        place.run(f"ALTER TABLE core.dead_letters ALTER id RESTART {start}")
        for error in ERRORS:
            tenant = "acme" if len(stored) % 3 else "globex"
            letter = place.dead(f"job-{len(stored)}", tenant=tenant)
            place.run("UPDATE core.dead_letters SET error_message = :error WHERE id = :id", error=error, id=letter)
            stored[letter] = f"timeout: {error.lower()}" if tenant == "acme" else ""
    reader = console.reader(Permission.view, Permission.view_payload, tenants={"acme"})
    for words in QUERIES:
        which, expected = Filter(error=words), [letter for letter, text in stored.items() if words.lower() in text]
        pages = [reader.letters.find(which, limit=2)]
        while pages[-1].older:
            pages.append(reader.letters.find(which, limit=2, before=pages[-1].older))
        assert [row.id for page in pages for row in page.rows] == expected[::-1], words
        assert pages[0].total == len(expected), words
        assert [letter for letter, _ in reader.letters.select_pending(which, 10)] == expected[:10], words


def test_search_finds_an_old_error_that_is_not_the_latest_of_its_cause(console, place):
    place.dead("old-order")
    place.run("UPDATE core.dead_letters SET error_message = 'account 4711', created_at = now() - interval '9 days'")
    place.dead("new-order")
    count_causes(place.database, place.store, SERVICE)
    client = console.client(*Permission)
    assert "old-order" in client.get("/dead-letters?q=4711").text
    assert "old-order" not in client.get("/dead-letters?q=4711&since=1H 30min").text
    assert 'href="/dead-letters?q=4711">Show 1 dead letter' in client.get("/causes?q=4711").text


def test_exact_id_takes_precedence_over_the_stripped_one(console, place):
    place.wait("order")
    place.wait("order ", "ship")
    client = console.client(*Permission)
    assert "<dd>ship</dd>" in client.get("/jobs?id=order%20").text
    assert "<dd>pay</dd>" in client.get("/jobs?id=%20order").text
