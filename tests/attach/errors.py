"""Expect a `ReplError` by its code, so that a test does not depend on the message's wording."""

import contextlib

import pytest

from repl.messages.errors import ReplError


@contextlib.contextmanager
def raises_code(code, family=ReplError):
    """Like `pytest.raises(family)`, and the error must have this code."""
    with pytest.raises(family) as caught:
        yield caught
    assert caught.value.code == code, caught.value.lines()
