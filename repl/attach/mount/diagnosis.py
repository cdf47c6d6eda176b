"""Explain why a volume's filesystem cannot be mounted, and advise a command that helps.

The evidence is the output of blkid, e2fsck and mount, and the kernel's log. Each function returns
the error to raise. `Attempt` words the advice for the state after the rollback.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from repl.attach.host import partitions, shell
from repl.attach.host.host import Host, RunResult
from repl.attach.host.kernel_log import Message
from repl.attach.host.usage import listed
from repl.attach.mount import filesystems
from repl.attach.mount.filesystems import Content
from repl.attach.mount.request import Attempt
from repl.messages import units
from repl.messages.errors import Refused, ReplError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

#: How many lines of a checker or of the kernel are quoted.
LINES_MAX: Final = 4

_E2FSCK_NOISE = re.compile(
    r"UNEXPECTED INCONSISTENCY|without -a or -p|check forced|recovering journal|^e2fsck \d"
    r"|Clearing orphaned|Trying to load superblock"
)
_KERNEL_NOISE = re.compile(r"First \d+ bytes|lost filesystem error report|[Pp]lease unmount")
_TOO_LARGE = re.compile(
    r"physical size of the device|exceeds size of device|last sector read failed"
    r"|total_bytes should be at most"
)
_TOO_NEW = re.compile(
    r"unsupported (optional )?feature|unknown (\S+ )?(compatible |incompatible )?features", re.I
)
_BAD_OPTION = re.compile(
    r"(?:unknown parameter|(?:bad|unexpected) value for|(?:unrecognized|unknown) mount option)"
    r" ['\"\[]([^'\"\]=]+)",
    re.I,
)
_DAMAGED = re.compile(
    r"corrupt|needs cleaning|xfs_repair|e2fsck|checksum|bad message|log mount.* failed"
    r"|error loading journal|open_ctree failed",
    re.I,
)
_IN_USE = re.compile(r" is (mounted|in use)\.|resource busy|already mounted|Can't open blockdev")
_XFS_LOG_DIRTY = re.compile(r"Starting recovery|log mount.* failed")


def no_filesystem(host: Host, attempt: Attempt, content: Content) -> Refused:
    """Explain a volume that is blank, or holds something other than a filesystem."""
    volume, directory = attempt.request.volume, attempt.request.directory
    options = ["-o", attempt.request.options] if attempt.request.options else []

    def mounting(device: str) -> str:
        return f"{shell.command('mount', *options)} {device} {shell.quoted(directory)}"

    why = f"it holds {content.other}"
    if content.blank:
        why, advice = "it is blank", f"make one:  {attempt.again(mkfs='ext4')}"
    elif content.signature == "crypto_LUKS":
        why = "it holds an encrypted LUKS container (crypto_LUKS), which must be opened first"
        opening = f"cryptsetup open $D {volume}"
        advice = attempt.with_device(opening, mounting(f"/dev/mapper/{volume}"))
    elif content.signature == "LVM2_member":
        why = "it holds an LVM physical volume (LVM2_member); filesystems are in logical volumes"
        group = "G=$(pvs --noheadings -o vg_name $D)"
        advice = attempt.with_device(group, "vgchange -ay $G", "lsblk $D")
    elif content.partitioned:
        found = {
            number: filesystems.probe(host, path) or Content()
            for number, path in partitions.scan(host, attempt.device).items()
        }
        kinds = [f"{at}: {it.filesystem or it.signature or 'unknown'}" for at, it in found.items()]
        why += f", with the partitions {listed(kinds)}" if kinds else ", without partitions"
        first = next((number for number, held in found.items() if held.filesystem), None)
        advice = attempt.with_device("lsblk $D" if first is None else mounting(f"${{D}}p{first}"))
    else:
        advice = f"use it as a device:  {attempt.with_device('echo $D')}"
    return Refused(f"{volume} holds no filesystem.", why, advice, code="UNFORMATTED")


def holds_data(attempt: Attempt, content: Content) -> Refused:
    """Explain why --mkfs does not overwrite the volume."""
    request, held = attempt.request, content.filesystem or content.other
    why = "it would be overwritten"
    if content.filesystem:
        why += "; it may be incomplete if mkfs was killed or the power failed"
    advice = Advice(
        Step(
            f"{'mount' if content.filesystem else 'see how to mount'} what is there",
            attempt.again(),
        ),
        Step(
            "or, if nothing on it is needed, erase it",
            attempt.clearing(),
            loses="all that it holds",
        ),
    )
    what = f"No {request.mkfs} is made on {request.volume}: it holds {held}."
    return Refused(what, why, advice, code="HOLDS_DATA")


def mkfs_failed(attempt: Attempt, ran: RunResult) -> ReplError:
    """Explain a failed mkfs."""
    kind = attempt.request.mkfs
    other = next(name for name in filesystems.MAKERS if name != kind)
    return ReplError(
        f"No {kind} could be made on {attempt.request.volume}.",
        f"{filesystems.MAKERS[kind][0]}: {ran.refusal}",
        f"choose another kind:  {attempt.again(mkfs=other)}",
        code="MKFS_FAILED",
    )


def check_failed(host: Host, attempt: Attempt, kind: str, ran: RunResult) -> Refused:
    """Explain an ext filesystem that `e2fsck -p` has rejected."""
    prefix = re.compile(rf"^({re.escape(attempt.device)}|e2fsck): *")
    lines = [prefix.sub("", line) for line in ran.lines if not _E2FSCK_NOISE.search(line)]
    # e2fsck lists what it has repaired, and stops at the first problem that needs a decision.
    unrepaired = [line for line in lines if line and not re.search(r"\b[A-Z]{5,}\.$", line)]
    shown = unrepaired[:LINES_MAX] if ran.status & 8 else unrepaired[-LINES_MAX:]
    found = f"e2fsck: {' '.join(shown).rstrip('.') or ran.last_line}"
    subject = f"The {kind} on {attempt.request.volume}"
    if _IN_USE.search(ran.output):
        what = f"{subject} is in use; it was not mounted."
        return Refused(what, *_in_use(attempt, found), code="DEVICE_IN_USE")
    if _TOO_LARGE.search(ran.output):
        what = f"{subject} is larger than the volume; it was not mounted."
        why, advice = _too_large(host, attempt, kind, found)
    elif _TOO_NEW.search(ran.output):
        what = f"{subject} is too new for this node's e2fsck; it was not mounted."
        why, advice = found, f"install a newer e2fsprogs, then:  {attempt.again()}"
    else:
        what = f"{subject} is damaged; it was not mounted."
        why, advice = _repair(attempt, kind, found)
    return Refused(what, why, advice, code="FSCK_FAILED")


def mount_failed(
    host: Host, attempt: Attempt, kind: str, ran: RunResult, logged: Sequence[Message]
) -> ReplError:
    """Explain a failed mount(8). logged: the kernel's messages while it ran."""
    request = attempt.request
    # The kernel's option parser names the filesystem type, but no device.
    about = rf"\b{re.escape(attempt.device.rpartition('/')[2])}\b"
    about += rf"|^{re.escape(kind)}(-fs)?: " if request.options else ""
    ours = [message for message in logged if re.search(about, message.text, re.I)]
    complaints = [
        one_line(message.text)
        for message in ours
        if message.is_complaint and not _KERNEL_NOISE.search(message.text)
    ]
    evidence = "\n".join([*(message.text for message in ours), ran.output])
    found = ran.complaint
    if complaints:
        found = f"the kernel says: {'; '.join(list(dict.fromkeys(complaints))[:LINES_MAX])}"
    why, advice = _cause(host, attempt, kind, evidence, found)
    what = f"{request.volume} could not be mounted on {request.directory}."
    return ReplError(what, why, advice, code="MOUNT_FAILED")


def _cause(host: Host, attempt: Attempt, kind: str, evidence: str, found: str) -> tuple[str, str]:
    """Return the reason and the advice for a failed mount(8)."""
    options = _split_options(attempt.request.options)
    # The directory's name is in mount's message, and may contain any of the words looked for.
    evidence = evidence.replace(f"mount: {attempt.request.directory}:", "")
    rejected = set(_BAD_OPTION.findall(evidence))
    kept = [option for option in options if option.partition("=")[0] not in rejected]
    if kept != options:
        return f"{kind} rejects a mount option; {found}", attempt.again(options=",".join(kept))
    if _IN_USE.search(evidence):
        return _in_use(attempt, found)
    if "unknown filesystem type" in evidence:
        return (
            f"it holds {kind}, and this node's kernel has no driver for that",
            f"install the kernel module {kind} or boot a kernel with it, then:  {attempt.again()}",
        )
    if "duplicate UUID" in evidence:
        return (
            f"a filesystem with the same UUID, such as a clone, is mounted on this node; {found}",
            attempt.again(options=",".join([*options, "nouuid"])),
        )
    if _TOO_LARGE.search(evidence):
        return _too_large(host, attempt, kind, found)
    if _TOO_NEW.search(evidence):
        return (
            f"the {kind} has features that this node's kernel lacks; {found}",
            f"boot a newer kernel, then:  {attempt.again()}",
        )
    if _DAMAGED.search(evidence):
        is_log_dirty = _XFS_LOG_DIRTY.search(evidence) is not None
        return _repair(attempt, kind, f"the {kind} is damaged; {found}", is_log_dirty)
    read_only = [option for option in options if option == "ro"]
    if options != read_only:
        return found, f"try it without the options:  {attempt.again(options=','.join(read_only))}"
    return found, "see what the kernel says:  dmesg | tail"


def _in_use(attempt: Attempt, found: str) -> tuple[str, str]:
    return (
        f"another program has mounted or opened {attempt.device}; {found}",
        f"wait until it has ended, then:  {attempt.again()}",
    )


def _repair(attempt: Attempt, kind: str, found: str, is_log_dirty: bool = False) -> tuple[str, str]:
    if kind in filesystems.EXT:
        checker, risk = "e2fsck -fy", "accepts every repair (without -y it asks)"
    elif kind == "xfs" and is_log_dirty:
        checker, risk = "xfs_repair -L", "drops the log, which cannot be replayed"
    elif kind == "xfs":
        checker, risk = "xfs_repair", "removes what it cannot repair"
    elif kind == "btrfs":
        # Its manual warns against --repair, so this only reports.
        return found, attempt.with_device("btrfs check --readonly $D")
    else:
        checker, risk = "fsck -y", "accepts every repair"
    warning = f"{checker} {risk}, on both replicas: copy the device first if its data matters"
    return f"{found}. {warning}", attempt.repairing(checker)


def _too_large(host: Host, attempt: Attempt, kind: str, found: str) -> tuple[str, str]:
    """No checker is advised: it would cut off the part that the source still has."""
    needed_bytes, volume_bytes = filesystems.sizes(host, attempt.device, kind)
    why, size = f"the {kind} is larger than the volume", "that is large enough"
    if needed_bytes > volume_bytes:
        why += f" ({units.format_size(needed_bytes)} against {units.format_size(volume_bytes)})"
        size = f"with size = {-(-needed_bytes // 4096) * 4096} or more"
    return (
        f"{why}, so its end is missing; {found}",
        f"copy the filesystem from its source again, to a volume {size}",
    )


def _split_options(options: str) -> list[str]:
    """Split at commas, except inside double quotes, where SELinux contexts have them."""
    return re.findall(r'(?:"[^"]*"|[^,])+', options)
