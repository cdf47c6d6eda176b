"""Matching of a client's metadata context queries against the available names. No I/O.

The protocol defines `base:allocation`. Third-party names begin with `x-`, and the code that builds
an export chooses them. The backend determines the status that a context reports for a block.

Spec: proto.md, "Metadata querying", "NBD_OPT_LIST_META_CONTEXT", "NBD_OPT_SET_META_CONTEXT".
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

BASE_ALLOCATION = "base:allocation"


def listed(available: Sequence[str], queries: Sequence[str]) -> list[str]:
    """Return the contexts for LIST_META_CONTEXT: those that match a query, or all without queries.

    A query that ends with a colon ("base:", "x-repl:", "x-repl:out-of-sync:") matches every name
    with that prefix. Unknown queries are ignored.
    """
    if not queries:
        return list(available)
    return [name for name in available if any(_matches(query, name) for query in queries)]


def selected(available: Sequence[str], queries: Iterable[str]) -> list[str]:
    """Return the contexts for SET_META_CONTEXT: exact matches, once each, in `available` order."""
    asked = frozenset(queries)
    return [name for name in available if name in asked]


def _matches(query: str, name: str) -> bool:
    return query == name or (query.endswith(":") and name.startswith(query))
