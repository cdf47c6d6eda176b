"""What a backup says on its way."""

import pytest

from repl.backup.taking.run import describe_fallback
from repl.messages.errors import Refused


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("BACKUP_KEY_FILE", "has no usable copy of the key file"),
        ("NO_SUCH_STORE", "does not have this store"),
        ("STORE_FAILED", "could not (It has failed: so)"),
    ],
)
def test_backup_that_another_node_makes_does_not_read_like_an_error(code, reason):
    error = Refused("It has failed.", "so", code=code)
    told = describe_fallback("This node", "beta", error)
    assert told == f"This node makes the backup, because beta {reason}."
