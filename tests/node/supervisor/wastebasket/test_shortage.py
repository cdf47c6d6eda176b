"""A file that cannot be looked at for a moment does not count as gone."""

import contextlib
import errno
import itertools
import os

import pytest

from repl.messages.errors import ReplError
from tests.node.supervisor.wastebasket.test_files import Site


@pytest.mark.parametrize("step", ["put_away", "bring_back"])
def test_a_replica_comes_back_whole_whichever_look_meets_a_shortage(tmp_path, monkeypatch, step):
    whole = Site(tmp_path / "whole")
    whole.put_away()
    whole.bring_back()
    for failing in itertools.count():
        site = Site(tmp_path / str(failing))
        if step == "bring_back":
            site.put_away()
        calls = itertools.count()

        def look(call, *arguments, calls=calls, failing=failing, **options):
            if next(calls) == failing:
                raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
            return call(*arguments, **options)

        has_ended = False
        with monkeypatch.context() as patched, contextlib.suppress(OSError, ReplError):
            for call in (os.stat, os.lstat):
                patched.setattr(os, call.__name__, lambda *a, call=call, **k: look(call, *a, **k))
            getattr(site, step)()
            has_ended = True
        if not has_ended:
            getattr(site, step)()
        if step == "put_away":
            site.bring_back()
        assert site.files() == whole.files(), failing
        if next(calls) <= failing:
            return
