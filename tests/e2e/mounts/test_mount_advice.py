"""Refusals of mount, umount, attach, detach and demote name the cause, and their advice works.

Each case is a shell session. The advice is cut out of the `Next` line and run as it is printed.
"""

import re
import tempfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Demote, Promote
from tests.support.attached import attaching_pair, force_detach, partition_table, shell
from tests.support.daemon import MIB

SIZE_BYTES = 320 * MIB
#: $M is an empty directory whose name needs quoting. The volume starts blank and secondary.
MOUNT = 'replctl mount r0 "$M" --promote'
ATTACH = "replctl promote r0; D=$(replctl attach r0)"
MOUNTED = f"{MOUNT} --mkfs ext4"
IS_MOUNTED = 'mountpoint "$M"'
IS_SECONDARY = 'replctl --json status r0 | grep \'"role": "secondary"\'; ! mountpoint "$M"'
EXT4 = "mkfs.ext4 -q -b 4096 image"
XFS = "mkfs.xfs -q image"
BROKEN_EXT4 = f"{EXT4}; debugfs -w -R 'clri <2>' image; debugfs -w -R 'ssv state 2' image"
PARTITIONED = "dd if=table of=image conv=notrunc; mkfs.ext4 -q -F -E offset=$((17 << 20)) image 16M"
ON_PARTITION = f'{ATTACH}; partx -u $D; mount ${{D}}p2 "$M"'


@dataclass(frozen=True)
class Case:
    name: str
    refused: str
    code: str
    #: A pattern that the first two lines must match: a name, a number, or a tool's own words.
    cause: str
    #: Must succeed after the advice; None where no command can help.
    helped: str | None = IS_MOUNTED
    #: Fills the file `image`, which is then copied to the volume.
    image: str = ""
    before: str = ""
    #: Which of several advised commands is run.
    choice: int = 0
    quick: bool = False


# fmt: off
CASES = [
    Case("damaged ext4", MOUNT, "FSCK_FAILED", "Root inode is not a directory",
         image=BROKEN_EXT4, quick=True),
    Case("damaged ext4, attached", 'replctl mount r0 "$M"', "FSCK_FAILED", "Root inode",
         image=BROKEN_EXT4, before=ATTACH),
    Case("unknown option", f"{MOUNT} --mkfs ext4 --options noatime,bogus=1", "MOUNT_FAILED",
         "bogus", 'findmnt -no OPTIONS "$M" | grep noatime'),
    Case("bad value", f"{MOUNT} --options ro,data=x", "MOUNT_FAILED", "data",
         'findmnt -no OPTIONS "$M" | grep ^ro', image=EXT4),
    Case("conflicting options", f"{MOUNT} --options norecovery", "MOUNT_FAILED", "read-only",
         image=XFS),
    Case("damaged xfs", MOUNT, "MOUNT_FAILED", "(?i)corruption",
         image=f"{XFS}; xfs_db -x -c 'agi 0' -c 'write -d magicnum 0' image"),
    Case("damaged xfs with a dirty log", MOUNT, "MOUNT_FAILED", "(?i)corruption",
         image=f"{XFS}; mount -o loop image a; touch a/f; xfs_io -x -c 'shutdown -f' a; umount a; "
               "xfs_db -x -c 'sb 0' -c 'addr rbmino' -c 'write -d core.magic 0' image"),
    Case("clone of an xfs", MOUNT, "MOUNT_FAILED", "duplicate UUID",
         image=XFS, before="mount -o loop ../image a"),
    Case("no driver", MOUNT, "MOUNT_FAILED", "ReFS", None,
         image=r"printf '\0\0\0ReFS\0' | dd of=image conv=notrunc"),
    Case("ext4 too large", MOUNT, "FSCK_FAILED", "400 MiB.*320 MiB", None,
         image=f"{EXT4} 400M; truncate -s 320M image"),
    Case("xfs too large", MOUNT, "MOUNT_FAILED", "400 MiB.*320 MiB", None,
         image=f"truncate -s 400M image; {XFS}; truncate -s 320M image"),
    Case("partition table", MOUNT, "UNFORMATTED", "dos.*2: ext4", image=PARTITIONED),
    Case("LUKS", MOUNT, "UNFORMATTED", "encrypted", None,
         image=r"printf 'LUKS\272\276\0\1' | dd of=image conv=notrunc"),
    Case("swap", MOUNT, "UNFORMATTED", "swap", "replctl detach r0", image="mkswap image"),
    Case("blank", MOUNT, "UNFORMATTED", "blank"),
    Case("mkfs over a filesystem", MOUNTED, "HOLDS_DATA", "ext4", image=EXT4),
    Case("mkfs over partitions", MOUNTED, "HOLDS_DATA", "dos", MOUNTED,
         image=PARTITIONED, choice=1),
    Case("secondary", 'replctl mount r0 "$M" --mkfs ext4', "NOT_PRIMARY", "secondary"),
    Case("no directory", 'replctl mount r0 "$M/x/y" --promote', "MOUNT_DIRECTORY", "/x/y",
         'test -d "$M/x/y"; test ! -e or; rm -r "$M/x"'),
    Case("mounted elsewhere", MOUNT, "ALREADY_MOUNTED", "/a, .*/b", MOUNT, choice=1,
         before="replctl mount r0 a --promote --mkfs ext4; mount --bind a b"),
    Case("second mount for a backup", f"{MOUNT} --options ro", "ALREADY_MOUNTED", "/a",
         'touch a/f && test -e "$M/f" && ! touch "$M/g"',
         before="replctl mount r0 a --promote --mkfs ext4"),
    Case("attach a secondary", "replctl attach r0", "NOT_PRIMARY", "secondary",
         "replctl attach r0"),
    Case("detach a mounted partition", "replctl detach r0", "DEVICE_IN_USE", r"\$dir",
         "replctl detach r0", image=PARTITIONED, before=ON_PARTITION),
    Case("detach under a loop device", "replctl detach r0", "DEVICE_IN_USE",
         r"/dev/loop\d+.*/dev/loop", "replctl detach r0", image=PARTITIONED,
         before=f"{ATTACH}; mount $(losetup --find --show --offset 17M $D) a"),
    Case("detach under swap", "replctl detach r0", "DEVICE_IN_USE", r"/dev/\S+p1",
         "replctl detach r0", image=PARTITIONED,
         before=f"{ATTACH}; partx -u $D; mkswap ${{D}}p1; swapon ${{D}}p1"),
    Case("directory with control characters", "replctl detach r0", "DEVICE_IN_USE", "/x",
         "replctl detach r0", image=EXT4,
         before=ATTACH + r"""; E=$(printf 'x\nNext  %%\033[2J'); mkdir "$E"; mount $D "$E" """),
    Case("demote with mounted partitions", "replctl demote r0", "DEMOTE_CLIENTS", r"/a\b",
         IS_SECONDARY, image=PARTITIONED, before=f'{ON_PARTITION}; mount --bind "$M" a'),
    Case("umount --demote with a bind mount", 'replctl umount "$M" --demote', "DEVICE_IN_USE",
         "/a", IS_SECONDARY, before=f'{MOUNTED}; mount --bind "$M" a'),
    Case("umount with mounts below", 'replctl umount "$M" --demote', "MOUNT_BUSY", "/x/y",
         IS_SECONDARY,
         before=f'{MOUNTED}; cd "$M"; for at in x x/y; do mkdir $at; mount -t tmpfs t $at; done'),
    Case("umount with a mounted image", 'replctl umount "$M"', "MOUNT_BUSY", r"/a\b",
         '! mountpoint "$M"',
         before=f'{MOUNTED}; mkfs.ext4 -q "$M/i" 8M; mount $(losetup --find --show "$M/i") a'),
    Case("umount a frozen volume", 'replctl umount "$M"', "ATTACH_FROZEN", "frozen",
         '! mountpoint "$M"', choice=1,
         before=f"{MOUNTED}; replctl demote r0 --drop-clients; "
                "until replctl attach r0 2>&1 | grep frozen; do :; done"),
    Case("umount by the volume's name", "replctl umount r0 --demote", "NOT_MOUNTED", "Nothing",
         IS_SECONDARY, before=MOUNTED),
]
# fmt: on


def advised(advice):
    """Return the command on each line of `Next`: `[words:  ]COMMAND`."""
    return [line.strip().rpartition(":  ")[2] for line in advice.splitlines()]


def check(node, case):
    folder = Path(tempfile.mkdtemp(prefix="in-", dir=node.folder))
    directory = folder / "it's a $dir"
    directory.mkdir()

    def run(script, **options):
        return shell(node, f"cd {folder}; {script}", M=directory, **options)

    try:
        run(f"mkdir a b; {case.before or 'true'}")
        done = run(case.refused, check=False)
        assert done.returncode, done.stderr
        cause, _, advice = done.stderr.partition("\nNext  ")
        *_, what, why = cause.splitlines()
        assert what.endswith(f"[{case.code}]") and why.startswith("Why"), done.stderr
        assert re.search(case.cause, f"{what} {why}"), done.stderr
        assert done.stderr.replace("\n", "").isprintable()
        if case.helped is not None:
            done = run(advised(advice)[case.choice], check=False)
            assert done.returncode == 0, f"{advice}\n{done.stdout}{done.stderr}"
            run(case.helped)
    finally:
        run("swapoff $(replctl attach r0)p1" if "swapon" in case.before else "true", check=False)
        run("mountpoint a && findmnt -t xfs a && umount a", check=False)


def fill(pair, script):
    """Give the volume what the script makes of the file `image`, and make both nodes secondary."""
    alpha = pair.alpha
    operator = Client(str(alpha.control))
    pair.wait_in_sync()
    if alpha.volume()["role"] != "primary":
        operator.run(Promote(), "r0")
    (alpha.folder / "table").write_bytes(partition_table(16 * MIB, 16 * MIB))
    making = f"rm -f image; mkdir a; truncate -s {SIZE_BYTES} image; {script or 'true'}; rmdir a"
    # The holes of the image zero what an earlier case has left.
    shell(alpha, f'{making}; nbdcopy --flush image "$URI"', URI=alpha.uri())
    operator.run(Demote(drop_clients=True), "r0")
    pair.wait_in_sync()


SLOW_CASES = [case for case in CASES if not case.quick]
#: The cases of a group share a pair.
GROUP_SIZE = 7


@pytest.mark.parametrize(
    "cases",
    [
        pytest.param([case for case in CASES if case.quick], id="quick"),
        *(
            pytest.param(SLOW_CASES[at : at + GROUP_SIZE], id=f"from {at}", marks=pytest.mark.slow)
            for at in range(0, len(SLOW_CASES), GROUP_SIZE)
        ),
    ],
)
def test_refusal_names_the_cause_and_its_advice_helps(cases):
    with attaching_pair(SIZE_BYTES) as pair:
        pair.start()
        for case in cases:
            print("case:", case.name)
            fill(pair, case.image)
            check(pair.alpha, case)
            assert force_detach(pair.alpha) == [], case.name


@pytest.mark.slow
def test_advice_helps_after_a_failover_whose_promotion_was_undone():
    with attaching_pair(SIZE_BYTES) as pair:
        pair.start()
        fill(pair, BROKEN_EXT4)
        pair.alpha.promote()
        pair.wait_in_sync()
        pair.alpha.kill()
        pair.beta.wait_alone()
        check(pair.beta, Case("", f"{MOUNT} --peer-dead alpha", "FSCK_FAILED", "Root inode"))
