"""Substring search in the errors of dead letters.

The index holds trigrams, like `pg_trgm`, but needs no extension and prefixes each with the row's block of IDs. A search
reads block after block and stops when its page is full, so it is fast whether ten rows match or a million. A plain
trigram index would fetch every match before it could sort them.
"""

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

from sqlalchemy import ARRAY, BigInteger, ColumnElement, Table, bindparam, cast, func, literal_column, select, true
from sqlalchemy.dialects.postgresql import array
from sqlalchemy.orm import Session

#: IDs per block, and keys per block, as in the SQL function `trigram_keys`.
BLOCK = 1 << 14
KEYS = 1 << 24
#: Rows that are scanned before the index is used. This answers searches for a frequent error or in a narrow filter.
SCANNED = 2000
#: Rows sampled to find a query's rarest trigrams, and the maximum number of those to look up.
SAMPLED = 100
MAX_TRIGRAMS = 8

#: Builds the other conditions of a search, for the table or a subquery of it.
Terms = Callable[[Any], Sequence[ColumnElement[bool]]]


def error_text(rows: Any) -> ColumnElement[str]:
    """Return the indexed expression: the error as a traceback prints it."""
    text: ColumnElement[str] = rows.c.error_type + literal_column("': '") + rows.c.error_message
    return text


def error_contains(rows: Any, words: str) -> ColumnElement[bool]:
    """Match a substring of the error, ignoring case."""
    return func.strpos(func.lower(error_text(rows)), func.lower(words)) > 0


def search_errors(
    session: Session, table: Table, terms: Terms, words: str, limit: int, *, oldest_first: bool
) -> list[int]:
    """Return the first `limit` IDs of the rows that match `terms` and contain `words` in their error."""
    t = table.c
    order = t.id if oldest_first else t.id.desc()
    if len(words.lower().encode()) < 3:
        query = select(t.id).where(*terms(table), error_contains(table, words))
        return [*session.scalars(query.order_by(order).limit(limit))]
    head = select(t.id, t.error_type, t.error_message).where(*terms(table)).order_by(order).limit(SCANNED).subquery()
    last_id = (func.max if oldest_first else func.min)(head.c.id)
    matches = func.array_agg(head.c.id).filter(error_contains(head, words))
    scanned, last, ids = session.execute(select(func.count(), last_id, matches)).one()
    found: list[int] = list(ids or ())
    if scanned == SCANNED and len(found) < limit:
        found += _search_index(session, table, terms, words, limit - len(found), last, oldest_first)
    return sorted(found, reverse=not oldest_first)[:limit]


@cache
def _build_sample(table: Table) -> Any:
    """Build a query for `:words` and for errors from all over the table, both in lower case."""
    t = table.c
    low, high = (select(bound(t.id)).scalar_subquery() for bound in (func.min, func.max))
    starts = func.generate_series(low, high, (high - low) // SAMPLED + 1).table_valued("id").render_derived()
    nearest = select(func.lower(error_text(table))).where(t.id >= starts.c.id).order_by(t.id).limit(1)
    sample = select(nearest.scalar_subquery()).select_from(starts).scalar_subquery()
    return select(func.lower(bindparam("words")), func.array(sample))


def _choose_trigrams(session: Session, table: Table, words: str) -> list[str]:
    """Return the most selective parts of a query. Frequent trigrams are slow to intersect and exclude few rows."""
    query, sample = session.execute(_build_sample(table), {"words": words}).one()
    trigrams = {query[index : index + 3] for index in range(max(1, len(query) - 2))}
    counts = {each: sum(each in error for error in sample if error) for each in trigrams}
    rarest = sorted(trigrams, key=lambda each: (counts[each], -sum(map(str.isdigit, each)), each))[:MAX_TRIGRAMS]
    return [each for each in rarest if counts[each] <= len(sample) / 4] or rarest


def _search_index(
    session: Session, table: Table, terms: Terms, words: str, limit: int, start: int, oldest_first: bool
) -> Sequence[int]:
    """Continue a search past the ID `start`."""
    parts = [each.encode() for each in _choose_trigrams(session, table, words)]
    keys = sorted({int.from_bytes(part[at : at + 3]) for part in parts for at in range(len(part) - 2)})
    blocks, rows = _build_lookup(table, len(keys), oldest_first)
    matches = (
        select(rows.c.id)
        .where(*terms(rows), error_contains(rows, words))
        .where(rows.c.id > start if oldest_first else rows.c.id < start)
        .order_by(rows.c.id if oldest_first else rows.c.id.desc())
        .limit(limit)
        .lateral()
    )
    query = select(matches.c.id).select_from(blocks.join(matches, true())).limit(limit)
    return session.scalars(query, {"start": start} | {f"key{at}": key for at, key in enumerate(keys)}).all()


@cache
def _build_lookup(table: Table, keys: int, oldest_first: bool) -> tuple[Any, Any]:
    """Build the blocks from the ID `:start` on, and each block's rows that have the trigrams `:key0`, `:key1`…"""
    # One ID from each block that has rows. PostgreSQL evaluates this lazily and in order.
    blocks = select(cast(bindparam("start"), BigInteger).label("id")).cte("blocks", recursive=True)
    other = table.alias().c.id
    first = blocks.c.id.op("&")(-BLOCK).self_group()
    if oldest_first:
        following = select(func.min(other)).where(other >= first + BLOCK)
    else:
        following = select(func.max(other)).where(other < first)
    blocks = blocks.union_all(select(following.correlate(blocks).scalar_subquery()).where(blocks.c.id.is_not(None)))
    # The same keys as from `trigram_keys`, whose calls would take longer than the index scans.
    prefixed = [blocks.c.id // BLOCK * KEYS + bindparam(f"key{at}", type_=BigInteger) for at in range(keys)]
    wanted = cast(array(prefixed), ARRAY(BigInteger))
    indexed = getattr(func, str(table.schema)).trigram_keys(table.c.id, error_text(table)).op("@>")(wanted)
    # OFFSET 0 hides the other conditions from the planner, which could otherwise scan another index once per block.
    rows = select(table).where(indexed, blocks.c.id.is_not(None)).correlate(blocks).offset(literal_column("0"))
    return blocks, rows.lateral()
