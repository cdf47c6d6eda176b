"""The sentences with which the store refuses: what, why, and the exact next command.

One function for each reason, so that a reason is worded once. Nothing is decided here.
"""

from __future__ import annotations

import errno
import os
from shlex import quote

from repl.errors import PermissionRefused, Refused, ReplError


def in_use(path: str, name: str, user: str = "") -> Refused:
    """Something else uses the file or device; `user` is a clause that names it, where known."""
    user = user or "another process holds it, perhaps an earlier repld that has not ended yet"
    return Refused(
        f"Volume {name} cannot be opened: {path} is in use.",
        _sentence(user),
        "End that use; the volume then opens by itself. To list the processes that use it: "
        f"fuser -v {quote(path)}",
        code="BACKING_IN_USE",
    )


def _sentence(clause: str) -> str:
    return f"{clause[:1].upper()}{clause[1:]}."


def open_failure(path: str, name: str, error: OSError) -> ReplError:
    """Return the failure for an OSError of opening or making a file of the volume."""
    if error.errno == errno.EBUSY:
        return in_use(path, name)
    what = f"Volume {name} cannot be opened: {path}: {error.strerror or error}."
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return PermissionRefused(
            what,
            "The user that runs repld may not read and write there.",
            f"Allow it, and restart repld. Look at: ls -l {path}",
        )
    if error.errno == errno.EISDIR:
        return not_a_backing(path, name)
    return Refused(
        what,
        "The system refused to open or make it.",
        f"Look at: ls -ld {path} {os.path.dirname(path) or '.'}",
        code="BACKING_UNREADABLE",
    )


def not_a_backing(path: str, name: str) -> ReplError:
    """The path names a folder, a socket or the like."""
    return Refused(
        f"The backing {path} of volume {name} cannot be used.",
        "It is neither a regular file nor a block device.",
        f"Correct volumes.{name}.backing in the configuration.",
        code="BACKING_UNREADABLE",
    )


def _anew(name: str) -> str:
    """How a copy is kept whose metadata does not fit it or cannot be read."""
    return (
        f"move volumes/{name}.meta in the state directory away, then: replctl volume adopt {name}"
    )


def unknown_backing(name: str, path: str) -> Refused:
    """A backing that was not made here, and no metadata that knows it."""
    return Refused(
        f"The backing {path} of volume {name} is unknown.",
        "It exists already, and the volume has no metadata that says what it holds.",
        f"If another node has every write: replctl volume adopt {name} --discard, and this "
        f"copy is made like that one. If this copy is the good one: replctl volume adopt {name}",
        code="BACKING_UNKNOWN",
    )


def missing_backing(name: str, path: str) -> Refused:
    """Metadata without its backing: a filesystem that is not mounted, most likely."""
    return Refused(
        f"The backing {path} of volume {name} does not exist, and nothing was made in its place.",
        "The volume holds data, so an empty file would be a lost copy. "
        "Perhaps a filesystem is not mounted.",
        f"Mount it and restart repld. If the disk was replaced: "
        f"replctl volume adopt {name} --discard",
        code="BACKING_MISSING",
    )


def foreign_backing(name: str, path: str, reason: str) -> Refused:
    """The backing is another one than the metadata was made for."""
    return Refused(
        f"The backing {path} of volume {name} is not the one that its metadata describes.",
        f"{reason[:1].upper()}{reason[1:]}.",
        f"Put the right one in its place and restart repld. If another node has every write: "
        f"replctl volume adopt {name} --discard. If only this one has, and it was moved here: "
        f"{_anew(name)}",
        code="BACKING_FOREIGN",
    )


def resized_backing(name: str, path: str, found_bytes: int, size_bytes: int) -> Refused:
    """The backing had the volume's size and has another one now."""
    return Refused(
        f"The backing {path} of volume {name} has {found_bytes} bytes, the volume {size_bytes}.",
        "It had the volume's size, and was cut short, extended or replaced since.",
        "Put the right one in its place and restart repld. If it was cut short, do not make it "
        "longer, since what it held there is lost: move it away, then: "
        f"replctl volume adopt {name} --discard",
        code="BACKING_SIZE",
    )


def backing_size(name: str, path: str, found_bytes: int, size_bytes: int) -> Refused:
    """A backing that is to be adopted is larger or smaller than the volume."""
    return Refused(
        f"The backing {path} of volume {name} has {found_bytes} bytes, the volume {size_bytes}.",
        "A backing has exactly its volume's size.",
        f"If it holds the volume's data: set volumes.{name}.size to {found_bytes} on every node. "
        f"If it may be overwritten: move it away, then: replctl volume adopt {name} --discard",
        code="BACKING_SIZE",
    )


def size_changed(name: str, recorded_bytes: int, size_bytes: int) -> Refused:
    """The configuration gives another size than the volume was made with."""
    return Refused(
        f"Volume {name} was made with {recorded_bytes} bytes; the configuration says {size_bytes}.",
        "The size of a volume that exists cannot be changed.",
        f"Set volumes.{name}.size to {recorded_bytes}.",
        code="METADATA_MISMATCH",
    )


def too_many_peers(name: str, peer_names: tuple[str, ...], limit: int) -> Refused:
    """The metadata file has no room for another peer's dirty map."""
    return Refused(
        f"Volume {name} has {len(peer_names)} peers; its metadata has room for {limit}.",
        f"It remembers what each of these lacks: {', '.join(peer_names)}.",
        "Take a peer out of the configuration. To forget the earlier ones by a full copy from "
        f"another node: replctl volume adopt {name} --discard",
        code="METADATA_MISMATCH",
    )


def no_folder(name: str, path: str, folder: str) -> ReplError:
    """The folder of a backing that is to be made does not exist."""
    return ReplError(
        f"The backing {path} of volume {name} cannot be made.",
        f"There is no folder {folder}. Perhaps a filesystem is not mounted.",
        f"Mount it, or: mkdir -p {folder}; then restart repld.",
        code="BACKING_UNREADABLE",
    )


def cannot_make(name: str, path: str, size_bytes: int, error: OSError) -> ReplError:
    """The filesystem refuses a file of the volume's size."""
    return ReplError(
        f"The backing {path} of volume {name} cannot be made with {size_bytes} bytes.",
        f"The filesystem refused: {error.strerror or error}. Nothing was left behind.",
        f"Give volumes.{name} a smaller size, or a backing on another filesystem.",
        code="BACKING_UNREADABLE",
    )


def adopt_not_needed(name: str) -> Refused:
    """The volume knows its copy already."""
    return Refused(
        f"Volume {name} needs no adoption.",
        "Its metadata exists and already says what its copy holds.",
        f"To promote this copy: replctl promote {name}. To have it overwritten by another node's: "
        f"replctl volume adopt {name} --discard",
        code="ADOPT_NOT_NEEDED",
    )


def corrupt_metadata(name: str, clause: str) -> Refused:
    """The metadata is damaged beyond what a crash can do."""
    return Refused(
        f"The metadata of volume {name} cannot be trusted.",
        f"{clause[:1].upper()}{clause[1:]}.",
        f"If another node has every write, as one that was in sync until this one stopped: "
        f"replctl volume adopt {name} --discard (this copy is then overwritten). If only this one "
        f"has: {_anew(name)}",
        code="METADATA_CORRUPT",
    )


def other_format(name: str, found_version: int, version: int) -> Refused:
    """The metadata was written by a program with another format."""
    return Refused(
        f"The metadata of volume {name} has format version {found_version}.",
        f"This program reads and writes format version {version} only.",
        "Run the version of repld that wrote it.",
        code="METADATA_FORMAT",
    )


def other_volume(name: str, recorded_name: str) -> Refused:
    """The metadata file was made for another volume."""
    return Refused(
        f"The metadata of volume {name} cannot be used.",
        f"It was written for volume {recorded_name}.",
        f"Put the right file at volumes/{name}.meta in the state directory, or rename the volume "
        "in the configuration.",
        code="METADATA_MISMATCH",
    )


def no_room(name: str, generations: int, clause: str) -> ReplError:
    """The superblock record outgrew its slot."""
    return ReplError(
        f"The metadata of volume {name} has no room for its history.",
        f"It would take {clause}. {generations} generations are kept because a peer that is away "
        "may still need them.",
        "Connect the peer that is away.",
    )
