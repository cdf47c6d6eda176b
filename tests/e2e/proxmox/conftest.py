"""The cluster that the tests of one file share. Each test has guests of its own."""

import pytest

from tests.e2e.proxmox.scene import running_site


@pytest.fixture(scope="module")
def site():
    with running_site(3) as made:
        yield made


@pytest.fixture
def alpha(site):
    return site.storage("alpha")
