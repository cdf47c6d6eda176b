"""Cluster directories for the tests."""

import pytest

from repl.cluster.setup import membership
from tests.support.cluster import done

MACHINES = ("alpha=10.0.0.1", "beta=10.0.0.2", "witness=10.0.0.3")


@pytest.fixture(autouse=True)
def no_vote_has_moved(monkeypatch):
    """Keep the commands from asking the made-up addresses for etcd's members."""

    async def unmoved(*_arguments):
        return None

    monkeypatch.setattr(membership, "moved_listing", unmoved)


@pytest.fixture
def folder(tmp_path):
    """The directory of a cluster with a witness and one volume."""
    done("init", tmp_path / "cluster", *MACHINES, "--volume", "r0=1GiB")
    return tmp_path / "cluster"


@pytest.fixture
def root(tmp_path):
    """An empty root to install into."""
    (tmp_path / "root").mkdir()
    return tmp_path / "root"
