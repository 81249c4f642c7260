"""Compute each message's job ID as the harness would, and find its outcome in the database."""

from __future__ import annotations

import base64
import bz2
import hashlib
import json
import lzma
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

from kombu.utils.json import loads as kombu_loads

from harness.arguments.message import job_key
from harness.core.job_ids import normalize_id
from tests.campaigns.fuzz.mutate import Item
from tests.rigs.workers import State


def candidate_bodies(item: Item) -> set[bytes]:
    """Return the bodies that may be stored for the item. A malformed Redis entry is stored whole."""
    found = {item.body}
    if item.raw is not None:
        found.add(item.raw)
        envelope = _envelope(item.raw)
        text = envelope.get("body")
        if isinstance(text, str):
            found.add(text.encode("utf-8", "surrogatepass"))
            try:
                found.add(base64.b64decode(text))
            except ValueError:
                pass
        elif not text:
            found.add(b"")
    return found


def candidate_ids(item: Item) -> set[str]:
    """Return the item's possible job IDs: from its headers, its protocol 1 body or its hash."""
    headers = item.headers if item.raw is None else _envelope(item.raw).get("headers")
    ids = [headers.get("id")] if isinstance(headers, dict) else []
    for body in candidate_bodies(item):
        for plain in _unpacked(body):
            head = _json(plain)
            if isinstance(head, dict):
                ids.append(head.get("id"))
    ids += [*map(normalize_id, ids)]  # an integer is hashed only if the message is not a readable job
    keys = {"sha256:" + hashlib.sha256(body).hexdigest() for body in candidate_bodies(item)}
    return keys | {job_key(raw, b"") for raw in ids if raw not in (None, "")}


def _envelope(raw: bytes) -> dict[str, Any]:
    try:
        found = kombu_loads(raw)
    except Exception:
        return {}
    return found if isinstance(found, dict) else {}


def _unpacked(body: bytes) -> list[bytes]:
    """Return the body in its raw and decompressed forms."""
    found = [body]
    for decompress in (zlib.decompress, bz2.decompress, lzma.decompress):
        try:
            found.append(decompress(body))
        except ValueError, OSError, EOFError, zlib.error, lzma.LZMAError:
            continue
    return found


def _json(body: bytes) -> Any:
    for encoding in ("utf-8", "utf-16", "latin-1", "utf-7"):
        try:
            return json.loads(body.decode(encoding))
        except ValueError, RecursionError:
            continue
    return None


class IndexedItem:
    """An item with its lookup keys, cached because bodies can be large and compressed."""

    def __init__(self, item: Item) -> None:
        self.item = item
        self.hashes = {hashlib.sha256(body).digest() for body in candidate_bodies(item)}
        self.keys = candidate_ids(item)


class Snapshot:
    """A snapshot of the database, for all jobs or those in `ids`."""

    def __init__(self, state: State, ids: Iterable[str] | None = None) -> None:
        def rows(query: str) -> list[Any]:
            where = "" if ids is None else " WHERE job_id = ANY(:ids)"
            return state.sql(query.format(where), **({} if ids is None else {"ids": list(ids)}))

        self.effects: Counter[tuple[str, str]] = Counter({(row.job_id, row.task): row.n for row in rows(_EFFECTS)})
        self.fences: dict[str, dict[str, str]] = defaultdict(dict)
        for row in rows("SELECT job_id, consumer, state FROM core.processed_jobs{}"):
            self.fences[row.job_id][row.consumer] = row.state
        self.letters: dict[str, list[bytes]] = defaultdict(list)
        for row in rows("SELECT job_id, sha256(body) AS hash FROM core.dead_letters{}"):
            self.letters[row.job_id].append(bytes(row.hash))
        self.waiting: dict[str, list[bytes]] = defaultdict(list)
        for row in rows("SELECT job_id, sha256(body) AS hash FROM core.inbox{}"):
            self.waiting[row.job_id].append(bytes(row.hash))

    def doubled(self) -> list[str]:
        """Describe the jobs that took effect more than once."""
        return [f"{n} effects of {job_id!r} by {task}" for (job_id, task), n in self.effects.items() if n > 1]

    def mismatched(self) -> list[str]:
        """Return completed fences without an effect, and effects without a completed fence."""
        has_effect = {job_id for job_id, _ in self.effects}
        done = {job_id for job_id, found in self.fences.items() if "done" in found.values()}
        return [f"{job_id!r}: done without effect" for job_id in done - has_effect] + [
            f"{job_id!r}: effect without a fence" for job_id in has_effect - done
        ]

    def of(self, item: Item | IndexedItem) -> str:
        """Return "done", "letter", "waiting", "other" (another message has its ID) or "" (no record)."""
        indexed = item if isinstance(item, IndexedItem) else IndexedItem(item)
        hashes, keys = indexed.hashes, indexed.keys
        for key in keys:
            if not hashes.isdisjoint(self.letters.get(key, ())):
                return "letter"
            if not hashes.isdisjoint(self.waiting.get(key, ())):
                return "waiting"
        for key in keys:
            if "done" in self.fences.get(key, {}).values():
                return "done"
        for key in keys:
            if key in self.fences or key in self.letters or key in self.waiting:
                return "other"
        return ""


_EFFECTS = "SELECT job_id, task, count(*) AS n FROM ledger{} GROUP BY job_id, task"


def missing(state: State, items: Iterable[IndexedItem]) -> list[IndexedItem]:
    """Return the items that left no record."""
    items = list(items)
    snapshot = Snapshot(state, {key for item in items for key in item.keys})
    return [item for item in items if not snapshot.of(item)]
