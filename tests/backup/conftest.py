"""The store that most tests of backups begin with."""

import pytest

from repl.backup.store.directory import Directory
from tests.backup.scene import new_store


@pytest.fixture
def store(tmp_path):
    return new_store(Directory(tmp_path / "store"))
