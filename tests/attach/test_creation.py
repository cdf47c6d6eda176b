"""`attach` and `mount` beside a volume that may still be under creation."""

from types import SimpleNamespace

import pytest

from repl.attach import operations
from repl.attach.registry import Folder
from repl.messages.errors import TimedOut


def test_a_late_answer_does_not_count_as_the_end_of_a_creation(tmp_path, monkeypatch):
    def time_out(_volume):
        raise TimedOut("The daemon did not answer.", code="TIMED_OUT")

    def locked(_volume):
        pytest.fail("it went on to the device")

    here = SimpleNamespace(
        check_allowed=lambda: None, folder=lambda name: Folder(tmp_path, name), locked=locked
    )
    monkeypatch.setattr(operations, "attachments", lambda *_: here)
    with pytest.raises(TimedOut):
        operations.attach(SimpleNamespace(volume=time_out), "db")
