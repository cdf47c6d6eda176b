"""The cluster that successive tests of a file share. Each test has guests of its own."""

import contextlib

import pytest

from tests.e2e.proxmox.scene import running_site

#: Each test leaves its disks behind. With those of a whole file, three nodes starve two cores.
TESTS_PER_SITE = 12


class Sites(contextlib.ExitStack):
    """Gives each test the running site, and replaces that after `TESTS_PER_SITE` tests."""

    _tests_left = 0

    def take(self):
        if not self._tests_left:
            self.close()
            self._site = self.enter_context(running_site(3))
            self._tests_left = TESTS_PER_SITE
        self._tests_left -= 1
        return self._site


@pytest.fixture(scope="module")
def sites():
    with Sites() as made:
        yield made


@pytest.fixture
def site(sites):
    return sites.take()


@pytest.fixture
def alpha(site):
    return site.storage("alpha")
