"""The clients of both Debian releases, as `deploy/setup/fetch-clients.sh` provides them.

Debian 13's negotiate extended headers, and Debian 12's do not.
"""

import functools
import platform
import subprocess

from tests.support.daemon import ROOT

DEBIAN_12, DEBIAN_13 = SUITES = ("bookworm", "trixie")
#: The release whose libnbd binding is loaded into the test process.
OWN_SUITE = platform.freedesktop_os_release().get("VERSION_CODENAME")


@functools.cache
def programs_of(suite):
    """Return the folder with a release's programs. Fetch them on first use."""
    folder = (ROOT / ".cache").resolve() / "clients"
    subprocess.run([ROOT / "deploy/setup/fetch-clients.sh", folder, suite], check=True)
    return folder / suite / "bin"
