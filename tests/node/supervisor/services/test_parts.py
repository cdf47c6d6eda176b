"""Whether a mount shows the part of its filesystem that an entry chooses."""

import pytest

from repl.attach.host.mounts import parse_mounts
from repl.node.supervisor.services.kinds.parts import shows_other_part

SUBVOLUME = "1 0 0:7 /old /db rw - btrfs /dev/loop0 rw,subvolid=256,subvol=/old"
BELOW_SUBVOLUME = SUBVOLUME.replace(" /old ", " /old/v2 ")
WHOLE = "1 0 7:0 / /db rw - ext4 /dev/loop0 rw"


@pytest.mark.parametrize(
    ("line", "options", "is_other"),
    [
        (SUBVOLUME, "noatime,subvol=old", False),
        (SUBVOLUME, "subvol=/old/", False),
        (SUBVOLUME, "subvolid=256", False),
        (SUBVOLUME, "", False),  # it may be the default one
        (SUBVOLUME, "subvol=new", True),
        (SUBVOLUME, "subvolid=257", True),
        (SUBVOLUME, "X-mount.subdir=v2", True),
        (BELOW_SUBVOLUME, "subvol=old,X-mount.subdir=v2", False),
        (WHOLE, "noatime", False),
        (WHOLE, "X-mount.subdir=v2", True),
    ],
)
def test_only_the_chosen_part_passes(line, options, is_other):
    (mount,) = parse_mounts(line.encode())
    assert shows_other_part(mount, options) is is_other
