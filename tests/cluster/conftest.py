"""Cluster directories for the tests."""

import pytest

from tests.support.cluster import done

MACHINES = ("alpha=10.0.0.1", "beta=10.0.0.2", "witness=10.0.0.3")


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
