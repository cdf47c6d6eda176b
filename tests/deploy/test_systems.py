"""The README's commands and the package work on a minimal Debian 13."""

import os
import subprocess

import pytest

from tests.support.daemon import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

PACKAGE = """
rm -rf dist
make deb
trap 'apt-get -y purge repl' EXIT
apt-get -y install --no-install-recommends ./dist/repl_*.deb e2fsprogs
dpkg --listfiles repl | grep html/searchindex.js
cd "$(mktemp -d)"
cat > repld.toml <<END
node = { name = "alpha", state_dir = "$PWD/state" }
nbd = { socket = "/run/repl/nbd.sock" }
volumes.r0 = { size = "64MiB", backing = "$PWD/r0.img", peers = [] }
END
mkdir -p /run/repl mnt
repld --config repld.toml &
timeout 60 sh -c 'until replctl promote r0; do sleep 1; done'
replctl version | grep compiled
replctl mount r0 mnt --mkfs ext4
echo "from the package" > mnt/file
replctl umount mnt
grep "from the package" r0.img
"""


@pytest.mark.parametrize("command", ["make demo", "make test", pytest.param(PACKAGE, id="package")])
def test_command_succeeds_on_debian_13(command):
    script, folder = ROOT / "deploy/setup/on-debian.sh", ROOT / ".cache/debian-13"
    subprocess.run([script, folder, "trixie", command], stdin=subprocess.DEVNULL, check=True)
