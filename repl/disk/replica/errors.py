"""A replica's errors: what failed, why, and the exact command to run next.

Each cause has one function, so that it is worded in one place. The callers decide when to raise. In
the advice, two spaces precede a command, and three spaces separate it from the next alternative.
"""

from __future__ import annotations

import errno
import os
from shlex import quote

from nbdserver.linux.shortage import lacks_resources
from repl.config.backing_checks import PathProblem
from repl.config.backing_content import Objection
from repl.disk.replica.stamp import BackingKind
from repl.messages.errors import PermissionRefused, Refused, ReplError
from repl.messages.settings import change_setting, for_either_kind, restart
from repl.messages.steps import Advice, Step, Steps


class DataGone(OSError):
    """Data that was written to the backing is lost, and the extent of the loss is unknown.

    Unlike an unreadable sector, this cannot be repaired by rewriting the affected range.
    """


def in_use(path: str, name: str, user: str = "") -> Refused:
    """Build the error for a file or device that is in use. `user` names the user, if known."""
    user = user or "another process holds it, perhaps an earlier repld that waits for this disk"
    return Refused(
        f"Volume {name} cannot be opened: {path} is in use.",
        _sentence(user),
        Step(
            "end that use, and the volume opens by itself. To list the processes that use it",
            f"fuser -v {quote(path)}",
        ),
        code="BACKING_IN_USE",
    )


def _sentence(clause: str) -> str:
    return f"{clause[:1].upper()}{clause[1:]}."


def open_failure(path: str, name: str, error: OSError) -> ReplError:
    """Build the error for an OSError from opening or creating one of the volume's files."""
    if error.errno == errno.EBUSY:
        return in_use(path, name)
    if lacks_resources(error):
        return shortage(name, error)
    what = f"Volume {name} cannot be opened: {path}: {error.strerror or error}."
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return PermissionRefused(
            what,
            "The user that runs repld may not read and write there.",
            Advice(
                Step("allow it. Look at", f"ls -ld {_with_folder(path)}"),
                Step("then", restart(name)),
            ),
        )
    if error.errno == errno.EISDIR:
        return not_a_backing(path, name)
    return Refused(
        what,
        "The system refused to open or make it.",
        Step("look at", f"ls -ld {_with_folder(path)}"),
        code="BACKING_UNREADABLE",
    )


def shortage(name: str, error: OSError, *, is_for_snapshots: bool = False) -> Refused:
    """Build the error for a volume that waits for descriptors, memory or a permission."""
    path = str(error.filename or "")
    if error.errno == errno.EMFILE:
        lack = "open files"
        advice = "raise LimitNOFILE:  systemctl edit repld && systemctl restart repld"
    elif error.errno == errno.ENFILE:
        lack = "open files"
        advice = "the machine has too many open files, so look at:  sysctl fs.file-nr"
    elif lacks_resources(error):
        lack = "memory or threads"
        advice = "free some, and the volume opens by itself; see:  systemctl status repld"
    else:
        lack = "a permission"
        advice = f"allow it, and the volume opens by itself; see:  ls -ld {_with_folder(path)}"
    without = _without_snapshots(name) if is_for_snapshots else Advice()
    cause = f"{path}: {error.strerror}" if path else str(error.strerror)
    return Refused(
        f"Volume {name} waits, because repld lacks {lack}"
        + (" for its snapshots." if is_for_snapshots else "."),
        _sentence(cause),
        Advice(advice, without.after("to serve without the snapshots")),
        code="RESOURCE_SHORTAGE",
    )


def _without_snapshots(name: str) -> Advice:
    command = f"replctl set {name} snapshot_size=0"
    in_catalogue = Advice(
        Step(command=command, loses="the snapshots on every node"),
        Step(
            "or, if it has a backup schedule, which needs snapshots",
            f"{command} backup=",
            loses="those snapshots, and the schedule",
        ),
    )
    in_files = Step(
        f"set snapshot_size = 0 in [volumes.{name}], remove any backup schedule there, then",
        "replctl config reload",
        loses="the snapshots on this node",
    )
    return for_either_kind(in_catalogue, in_files)


def missing_snapshots(name: str, folder: str, area: str) -> Refused:
    """Build the error for a volume whose `snapshot_dir` lacks its snapshots.

    An empty directory at the path `area` shows that they are lost, and not merely unmounted.
    """
    return Refused(
        f"Volume {name} waits, because its snapshots are missing.",
        f"They were in {folder}, whose disk may not be mounted.",
        Advice(
            Step("mount it, and the volume opens by itself; see", f"findmnt -T {quote(folder)}"),
            Step(
                "if that disk is lost for good",
                f"mkdir -p {quote(area)}",
                loses="the snapshots that no other node holds",
            ),
        ),
        code="RESOURCE_SHORTAGE",
    )


def _with_folder(path: str) -> str:
    paths = (path, os.path.dirname(path) or ".")
    return " ".join(quote(each) for each in paths if os.path.lexists(each)) or quote(path)


def not_a_backing(path: str, name: str) -> ReplError:
    """Build the error for a path that is neither a regular file nor a block device."""
    return Refused(
        f"The backing {path} of volume {name} cannot be used.",
        "It is neither a regular file nor a block device.",
        _use_other_backing(name, "use another backing"),
        code="BACKING_UNREADABLE",
    )


def unusable_path(name: str, path: str, problem: PathProblem) -> Refused:
    """Build the error for a path at which no backing can be opened or created."""
    return Refused(
        f"The backing {path} of volume {name} cannot be used.",
        _sentence(problem.cause),
        Advice(
            Step("correct what the path names, then", restart(name)),
            problem.advice,
            _use_other_backing(name, "or use another backing"),
        ),
        code="BACKING_UNREADABLE",
    )


def _use_other_backing(name: str, words: str) -> Advice:
    return change_setting(name, "backing", "PATH", is_local=True).after(words)


def _discard(name: str) -> str:
    return f"replctl volume adopt {name} --discard --confirm {name}"


def _move_away(path: str) -> str:
    return f"mv --backup=numbered {quote(path)} {quote(path + '.old')}"


#: New metadata names no snapshot area.
_SNAPSHOTS = "this node's snapshots"
_REPLICA = "this replica and its snapshots"
_IF_COMPLETE = "if another node has every write"


def _keep_replica(name: str, metadata_path: str) -> str:
    """Return the command that keeps a replica whose metadata is mismatched or unreadable."""
    return f"{_move_away(metadata_path)} && replctl volume adopt {name}"


def larger_backing(
    name: str, path: str, metadata_path: str, found_bytes: int, size_bytes: int
) -> str:
    """Return the warning for an adopted backing that extends beyond the volume."""
    return (
        f"{path} has {found_bytes} bytes, and only the first {size_bytes} belong to the volume. "
        "If the rest holds data of the volume, a grow cannot take it in. "
        "For a volume of the files, set "
        f"volumes.{name}.size to {found_bytes - found_bytes % 4096} on both nodes, and run here:  "
        f"replctl volume stop {name} && {_move_away(metadata_path)} && replctl config reload;  "
        f"replctl volume start {name};  replctl volume adopt {name}"
    )


def unknown_backing(
    name: str, path: str, kind: BackingKind, found_bytes: int, size_bytes: int
) -> Refused:
    """Build the error for an existing backing that no metadata describes."""
    why = "It exists already, and the volume has no metadata that says what it holds."
    advice: Steps = Advice(
        Step("if this backing holds the data", f"replctl volume adopt {name}"),
        Step(f"{_IF_COMPLETE}, overwrite this backing", _discard(name), loses="what it holds"),
    )
    if found_bytes < size_bytes:
        why += f" It is also too small: {found_bytes} bytes for a volume of {size_bytes}."
        advice = small_backing(name, path, kind, found_bytes, size_bytes).advice
    what = f"The backing {path} of volume {name} is unknown."
    return Refused(what, why, advice, code="BACKING_UNKNOWN")


def missing_backing(name: str, path: str, problem: PathProblem | None) -> Refused:
    """Build the error for metadata whose backing is missing.

    `problem`, if given, is the reason why no file could be created at that path either.
    """
    cause = _sentence(problem.cause) if problem else "Perhaps a filesystem is not mounted."
    replaced = "put a new one in its place first" if problem else "create a new backing"
    return Refused(
        f"The backing {path} of volume {name} does not exist, and nothing was made in its place.",
        f"An empty file would be a replica without its data. {cause}",
        Advice(
            Step("mount or connect the disk, then", restart(name)),
            Step(
                f"if it is lost and another node has every write, {replaced}",
                _discard(name),
                loses=_REPLICA,
            ),
        ),
        code="BACKING_MISSING",
    )


def foreign_backing(name: str, path: str, metadata_path: str, reason: str) -> Refused:
    """Build the error for a backing that is not the one described by the metadata."""
    return Refused(
        f"The backing {path} of volume {name} is not the one that its metadata describes.",
        _sentence(reason),
        Advice(
            Step("put the right one in its place, then", restart(name)),
            Step(f"{_IF_COMPLETE}, overwrite this backing", _discard(name), loses=_REPLICA),
            Step(
                "if only this backing has the data, keep it with any damage, and afterwards "
                "discard the peer's replica",
                _keep_replica(name, metadata_path),
                loses=_SNAPSHOTS,
            ),
        ),
        code="BACKING_FOREIGN",
    )


def backing_of_other(name: str, path: str, owner: str) -> Refused:
    """Build the error for a backing that the metadata of another volume describes."""
    return Refused(
        f"The backing {path} of volume {name} belongs to the volume {owner}.",
        f"This node's metadata of {owner} was made for it. Disks were mixed up, or {owner} was "
        "renamed to a name that was not free.",
        Advice(
            Step(
                "give each volume its own backing again, then",
                f"replctl config reload && {restart(name)}",
            ),
            "rename only one volume at a time, to a name that no other has",
        ),
        code="BACKING_FOREIGN",
    )


def adoption_of_other(name: str, path: str, owner: str, owners_metadata_path: str) -> Refused:
    """Build the refusal to adopt or discard the backing of another volume."""
    refusal = backing_of_other(name, path, owner)
    refusal.advice += Step(
        f"only if you have removed {owner} for good, make this node forget it first",
        _move_away(owners_metadata_path),
        loses=f"the replica of {owner} and its snapshots",
    )
    return refusal


def _replace_small(name: str, path: str, kind: BackingKind) -> Step:
    command = _discard(name)
    if kind is BackingKind.BLOCK:
        words = "enlarge or replace the device, then overwrite it"
    elif os.path.islink(path):
        words = f"enlarge or replace {os.path.realpath(path)}, then overwrite it"
    else:
        words = "replace the file"
        command = f"{_move_away(path)} && {command}"
    return Step(f"{_IF_COMPLETE}, {words}", command, loses=_REPLICA)


def shrunk_backing(
    name: str, path: str, kind: BackingKind, found_bytes: int, size_bytes: int
) -> Refused:
    """Build the error for a backing that has become smaller than its volume."""
    return Refused(
        f"The backing {path} of volume {name} has {found_bytes} bytes, the volume {size_bytes}.",
        "It was cut short or replaced. Making it longer does not bring the data back.",
        Advice(
            Step("put the right one in its place, then", restart(name)),
            _replace_small(name, path, kind),
        ),
        code="BACKING_SIZE",
    )


def small_backing(
    name: str, path: str, kind: BackingKind, found_bytes: int, size_bytes: int
) -> Refused:
    """Build the error for a backing that is too small to be adopted."""
    keep = Step(
        "to keep its data, enlarge it. "
        f"For a volume of the files, you may instead set volumes.{name}.size to at most "
        f"{found_bytes}"
    )
    if kind is BackingKind.FILE:
        grow = f"truncate --size={size_bytes} {quote(path)}"
        keep = Step("if it holds the data", f"{grow} && replctl volume adopt {name}")
    return Refused(
        f"The backing {path} of volume {name} has {found_bytes} bytes, the volume {size_bytes}.",
        "A backing must be at least as large as its volume.",
        Advice(keep, _replace_small(name, path, kind)),
        code="BACKING_SIZE",
    )


def not_adoptable(name: str, objection: Objection) -> Refused:
    """Build the error for a backing whose content speaks against its adoption."""
    return Refused(
        f"The backing of volume {name} was not adopted, and nothing was changed.",
        _sentence(objection.cause),
        objection.advice,
        code=objection.code,
    )


def no_size(name: str, path: str, found_bytes: int | None) -> Refused:
    """Build the error for a volume without a size whose backing gives none. None: it is missing."""
    return Refused(
        f"Volume {name} has no size.",
        f"volumes.{name}.size is not set, and its backing {path} "
        + ("does not exist." if found_bytes is None else f"has only {found_bytes} bytes."),
        (
            f"set volumes.{name}.size, or name an existing image or device of at least 1 "
            "MiB as its backing"
        ),
        code="BACKING_SIZE",
    )


def too_many_peers(name: str, peer_names: tuple[str, ...], limit: int) -> Refused:
    """Build the error for more peers than the metadata file has dirty bitmaps."""
    return Refused(
        f"Volume {name} has {len(peer_names)} peers; its metadata can record only {limit}.",
        f"It remembers what each of these lacks: {', '.join(peer_names)}.",
        "Take a peer out of the configuration.",
        code="METADATA_MISMATCH",
    )


def cannot_make(name: str, path: str, size_bytes: int, error: OSError) -> ReplError:
    """Build the error for a filesystem that refuses a file of the volume's size."""
    return ReplError(
        f"The backing {path} of volume {name} cannot be made with {size_bytes} bytes.",
        f"The filesystem refused: {error.strerror or error}. Nothing was left behind.",
        f"Give {name} a smaller size, or a backing on another filesystem.",
        code="BACKING_UNREADABLE",
    )


def adopt_not_needed(name: str) -> Refused:
    """Build the error for adopting a replica that already has a generation."""
    return Refused(
        f"Volume {name} needs no adoption.",
        "Its metadata exists and already says what its replica holds.",
        Advice(
            Step("to promote this replica", f"replctl promote {name}"),
            Step("to overwrite it with another node's", _discard(name), loses=_REPLICA),
        ),
        code="ADOPT_NOT_NEEDED",
    )


def corrupt_metadata(name: str, metadata_path: str, clause: str) -> Refused:
    """Build the error for metadata damage that no crash can explain."""
    return Refused(
        f"The metadata of volume {name} cannot be trusted.",
        _sentence(clause),
        Advice(
            Step(
                "if only this replica has the data, keep it",
                _keep_replica(name, metadata_path),
                loses=_SNAPSHOTS,
            ),
            Step(f"{_IF_COMPLETE}, overwrite this replica", _discard(name), loses=_REPLICA),
        ),
        code="METADATA_CORRUPT",
    )


def other_format(name: str, found_version: int, version: int) -> Refused:
    """Build the error for metadata of an unsupported format version."""
    return Refused(
        f"The metadata of volume {name} has format version {found_version}.",
        f"This program reads format versions 1 to {version}.",
        "Run the version of repld that wrote it.",
        code="METADATA_FORMAT",
    )


def other_volume(name: str, recorded_name: str) -> Refused:
    """Build the error for a metadata file that belongs to another volume."""
    return Refused(
        f"The metadata of volume {name} cannot be used.",
        f"It was written for volume {recorded_name}.",
        f"Put the right file at volumes/{name}.meta in the state directory, or rename the volume "
        "in the configuration.",
        code="METADATA_MISMATCH",
    )


def no_space(name: str, generations: int, clause: str) -> ReplError:
    """Build the error for a superblock record that is too large for its slot."""
    return ReplError(
        f"The metadata of volume {name} has no space left for its history.",
        f"It would take {clause}. {generations} generations are kept because a disconnected peer "
        "may still need them.",
        "Connect that peer.",
    )
