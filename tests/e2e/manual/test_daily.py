"""The manual leads from an image through `top`, `list` and a limit to an image."""

import itertools
import os
import re

import pytest

from repl.api.cluster_commands import ClusterList
from tests.e2e.readme_blocks import section_of
from tests.e2e.site import readme_site
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.images import qemu_img

DAILY = "docs/operations/daily.md"
DISKS = "docs/operations/disks.md"
IMAGES = "docs/operations/images.md"
IO_LIMITS = "docs/operations/io-limits.md"
DATA_BYTES = 96 * MIB
READER = """qemu-img bench -f raw -d 8 -s 64k -c 100000000 \
    'nbd+unix:///vm?socket=/run/repl/nbd.sock' >/dev/null 2>&1 &
echo $! >reader.pid"""


def make_guest_image(folder):
    with (folder / "guest.raw").open("wb") as file:
        file.write(os.urandom(DATA_BYTES))
        file.truncate(2048 * MIB)
    qemu_img("convert", "-f", "raw", "-O", "qcow2", "guest.raw", "debian.qcow2", cwd=folder)


def shape(line):
    """Return a line's words, without the figures and paths that differ from run to run."""
    return re.sub(r"[\d.]+( [KMG]?i?B)?|/\S+", "N", " ".join(line.split()))


def follow(site, page, heading):
    """Run a section's command, and return its lines. The page must show the first as it is."""
    start = site.output.stat().st_size
    site.follow(page, heading)
    said = site.output.read_bytes()[start:].decode().partition("\n---\n")[2].splitlines()
    lines = section_of((ROOT / page).read_text(), heading).splitlines()
    shown = next(second for first, second in itertools.pairwise(lines) if first.startswith("$ "))
    assert shape(shown) in map(shape, said), (shown, said)
    return said


def volume(site, name):
    volumes = site.client("alpha").run(ClusterList())["volumes"]
    return next((each for each in volumes if each["name"] == name), None)


@pytest.mark.slow
def test_an_image_is_imported_found_limited_renamed_and_exported():
    with readme_site() as site:
        home = site.machines["alpha"].folder
        make_guest_image(home)
        follow(site, IMAGES, "Import an image")

        site.run("alpha", READER)
        wait_for(lambda: site.client("alpha").volume("vm")["clients"], what="the reader runs")
        assert follow(site, DAILY, "Find the busiest volume")[1].startswith("vm ")
        site.run("alpha", "kill $(cat reader.pid)")

        def is_measured():
            usage = volume(site, "vm")["usage"].values()
            return all(each and each["total_bytes"] >= DATA_BYTES for each in usage)

        wait_for(is_measured, deadline_s=90, what="both nodes report the image's size")
        assert follow(site, DISKS, "See what takes the space")[1].startswith("vm ")
        follow(site, DAILY, "See the whole cluster")

        follow(site, IO_LIMITS, "Set and remove a limit")
        follow(site, IMAGES, "Export a volume")
        qemu_img("compare", "-f", "raw", "-F", "qcow2", "guest.raw", "vm.qcow2", cwd=home)

        site.run("alpha", "replctl rename vm web")
        assert volume(site, "vm") is None
        assert volume(site, "web")["settings"]["iops_limit"] == 2000
