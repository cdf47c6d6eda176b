"""The advice about a backing that does not fit its volume works as printed, without a restart."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.daemon import MIB, ROOT, VolumeSpec
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


def follow(node, commands):
    """Run a line of advice in a shell."""
    replctl = f'replctl() {{ {sys.executable} -m repl.cli.main --socket {node.control} "$@"; }}'
    subprocess.run(["bash", "-c", f"{replctl}; {commands}"], cwd=ROOT, check=True, timeout=120)


def test_data_beyond_a_size_that_was_too_small_is_kept():
    data = os.urandom(8 * MIB)
    with Pair.make((VolumeSpec("r0", 4 * MIB),)) as pair:
        alpha, beta = pair.nodes
        alpha.backing().write_bytes(data)
        alpha.start()
        alpha.wait_closed()
        done = alpha.ctl("volume", "adopt", "r0")
        warning = re.search(r"size to (\d+) .*?:  (replctl .*)", done.stdout + done.stderr)
        alpha.volumes = (VolumeSpec("r0", int(warning[1])),)
        alpha.write_config()
        follow(alpha, warning[2])
        beta.start()
        pair.wait_in_sync()
        assert alpha.backing().read_bytes() == beta.backing().read_bytes() == data


def test_a_size_that_cuts_a_filesystem_off_is_corrected_by_a_reload():
    with Pair.make((VolumeSpec("r0", 4 * MIB),)) as pair:
        alpha = pair.alpha
        subprocess.run(["mkfs.ext4", "-q", alpha.backing(), "8M"], check=True)
        alpha.start()
        alpha.wait_closed()
        refusal = alpha.ctl("volume", "adopt", "r0").stderr
        advice = re.search(r"size to (\d+) .*\n.*?:  (replctl .*)", refusal)
        alpha.volumes = (VolumeSpec("r0", int(advice[1])),)
        alpha.write_config()
        follow(alpha, advice[2])
        assert alpha.wait_open()["size_bytes"] == 8 * MIB


def test_a_backing_that_was_missing_is_opened_by_a_restart_of_its_volume(small_pair):
    alpha, away = small_pair.alpha, small_pair.folder / "away"
    small_pair.start_in_sync()
    alpha.stop()
    alpha.backing().rename(away)
    alpha.start()
    advice = alpha.wait_closed()["problem"]["next"]
    away.rename(alpha.backing())
    follow(alpha, re.search(r"replctl .*?(?=   )", advice)[0])
    small_pair.wait_in_sync()
