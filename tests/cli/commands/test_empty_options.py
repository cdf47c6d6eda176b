"""An option that a script's unset variable has left empty does not count as left out."""

import pytest

from repl.messages.errors import UsageError


@pytest.mark.parametrize(
    "words",
    [
        ("delete", "db", "--purge", "--confirm=db", "--id="),
        ("undelete", "db", "--id="),
        ("create", "vm", "1G", "--from="),
    ],
    ids=" ".join,
)
def test_it_is_refused_before_any_request(daemon, replctl, words):
    assert replctl(*words).exit_status == UsageError.exit_status
    assert not daemon.requests
