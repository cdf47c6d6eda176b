"""What attaching, mounting and unmounting say of a cause or a loss."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest

from repl.attach.attachments import Attachment, Leftover
from repl.attach.client.handshake import HandshakeFailed
from repl.attach.host.host import RunResult
from repl.attach.host.kernel_log import Message
from repl.attach.host.mounts import Mount
from repl.attach.mount.mount import Mounting
from repl.messages.errors import ReplError
from tests.attach.client.test_connect import ACK, GREETING, conversation, option_reply
from tests.attach.conftest import stage  # noqa: F401  (a fixture)
from tests.attach.fakes import DEVICE, NOTHING_FOUND, failure, refusal
from tests.attach.stage import Stage

BUSY = RunResult(32, "umount: target is busy.")
CASES: list[tuple[Callable[[Stage], object], tuple[str, ...]]] = []


def says(*words: str):
    """Enter a case in the table. Its error, its result or what it tells must have these words."""
    return lambda case: CASES.append((case, words)) or case


def mount(on: Stage, **fields: object) -> list[str]:
    """Mount with --promote. Return what was told before an interrupt."""
    told: list[str] = []
    mounting = Mounting(on.attachments, on.volumes, on.host, tell=told.append)
    with pytest.raises(KeyboardInterrupt):
        mounting.mount(on.request(promote=True, **fields))
    return told


@says("File name too long", "choose a shorter one")
def long_directory(on):
    mount(on, directory=f"/{'n' * 300}")


@says("does not exist")
def absent_directory(on):
    mount(on, directory=f"{on.directory}/absent")


@says("it would be overwritten", "may be incomplete if mkfs was killed")
def mkfs_over_a_filesystem(on):
    mount(on, mkfs="xfs")


@says("a gpt partition table")
def mkfs_over_partitions(on):
    on.host.says["blkid"] = RunResult(0, "PTTYPE=gpt\n")
    mount(on, mkfs="xfs")


@says("unrecognized data, starting at byte 4711")
def mkfs_over_unknown_data(on):
    on.host.says["blkid"], on.host.first = NOTHING_FOUND, 4711
    mount(on, mkfs="xfs")


@says("partial filesystem")
def mkfs_that_cannot_be_undone(on):
    def freeze_and_interrupt(_program: str) -> None:
        on.attachments.current = Attachment("r0", DEVICE, "fake", "mount", "it is secondary")
        raise KeyboardInterrupt

    on.host.says["blkid"], on.host.after = NOTHING_FOUND, freeze_and_interrupt
    return mount(on, mkfs="xfs")


@says("kernel lacks")
def filesystem_that_is_too_new(on):
    on.host.says["mount"] = RunResult(32, "mount: /x: wrong fs type")
    on.host.logged = [Message(3, "EXT4-fs (fake0): unsupported optional features (8)")]
    mount(on)


@says("kernel has no driver for that")
def filesystem_without_a_driver(on):
    on.host.says["mount"] = RunResult(32, "mount: /x: unknown filesystem type 'ext4'.")
    mount(on)


@says("larger than the volume", "its end is missing")
def filesystem_that_is_too_large(on):
    on.host.says["e2fsck"] = RunResult(4, "The physical size of the device is 4 blocks")
    mount(on)


@says("Not undone: r0 may be primary on this node")
def promotion_that_cannot_be_undone(on):
    on.diary.trouble |= {"promote": KeyboardInterrupt(), "demote": refusal(code="PERMISSION")}
    return mount(on)


@says("mount: no; not undone: The device is held.")
def attachment_that_cannot_be_undone(on):
    on.host.says["mount"] = RunResult(32, "mount: no\n")
    on.diary.trouble["detach"] = failure("The device is held.")
    mount(on)


@says("mounted below it: ", "in use by 123 (postgres)")
def busy_filesystem(on):
    on.mounted()
    on.host.table.append(Mount(f"{on.directory}/a", "tmpfs", "tmpfs", "0:6"))
    on.host.says["umount"], on.host.held_by = BUSY, ["123 (postgres)"]
    on.unmounting.umount(str(on.directory))


@says("see where this node's volumes are mounted")
def nothing_to_unmount(on):
    on.unmounting.umount(str(on.directory))


@says("it is still mounted")
def demotion_with_other_clients(on):
    on.mounted()
    on.volumes.others = ["another client"]
    on.unmounting.umount(str(on.directory), demote=True)


@says("is unmounted and r0 is detached already")
def demotion_that_fails_last(on):
    on.mounted()
    on.diary.trouble["demote"] = refusal(code="DEMOTE_CLIENTS")
    on.unmounting.umount(str(on.directory), demote=True)


@says("the monitor of its device was dead")
def mount_of_a_dead_monitor(on):
    on.host.table = [Mount(str(on.directory), "ext4", DEVICE, "7:99")]
    on.attachments.left = Leftover("r0", works=False)
    return on.unmounting.umount(str(on.directory)).lost


@pytest.mark.parametrize(("case", "words"), CASES, ids=[case.__name__ for case, _ in CASES])
def test_mounting_names_the_cause_or_the_loss(stage, case, words) -> None:  # noqa: F811
    try:
        said = str(case(stage))
    except ReplError as error:
        said = error.lines()
    assert all(each in said for each in words), said


@pytest.mark.parametrize(
    ("answers", "words"),
    [
        (b"SSH-2.0-OpenSSH_9.2p1", "not an NBD server"),
        (b"NBDMAGICIHAVEOPT\0\0", "fixed newstyle"),
        (GREETING + option_reply((1 << 31) + 6), "refused with 0x80000006"),
        (GREETING + ACK, "did not report the export's size"),
        (GREETING + option_reply(1, option=6), "invalid option reply"),
        (GREETING + struct.pack(">QIII", 0x3E889045565A9, 7, 3, 1 << 30), "invalid option reply"),
    ],
)
def test_failed_negotiation_is_explained(answers: bytes, words: str) -> None:
    with pytest.raises(HandshakeFailed, match=words):
        conversation(answers)
