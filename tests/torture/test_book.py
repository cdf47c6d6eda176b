"""A snapshot's window permits exactly the writes that the command's promise leaves open."""

import pytest

from tests.support.ledger import LedgerViolated
from tests.torture.book import Book


def written(book):
    version = book.begin(0)
    book.acknowledge(version)
    return version


def test_a_snapshot_has_each_write_from_before_the_command_and_none_from_after_it():
    for found in ("replaced", "acknowledged", "in flight", "during", "after"):
        book = Book(1, seed=1)
        versions = {"replaced": written(book), "acknowledged": written(book)}
        versions["in flight"] = book.begin(0)
        window = book.open_window()
        book.acknowledge(versions["in flight"])
        versions["during"] = written(book)
        book.close_window(window)
        versions["after"] = written(book)
        violations = window.judge({0: book.content(0, versions[found])}.get)
        assert bool(violations) == (found in ("replaced", "after")), found


def test_a_rollback_makes_later_writes_illegal_and_leaves_windows_alone():
    book = Book(1, seed=1)
    old, new = (book.content(0, written(book)) for _ in range(2))
    window = book.open_window()
    book.close_window(window)
    book.restart_from(old)
    book.judge_content(old, "the volume")
    window.judge_content(new, "the snapshot")
    with pytest.raises(LedgerViolated):
        book.judge_content(new, "the volume")
