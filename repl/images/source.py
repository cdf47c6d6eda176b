"""The file or block device that an import reads, and the checks before any volume is made."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import stat
import struct
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from repl.api.paths import absolute
from repl.backup.observer import Observer
from repl.images import formats, qemu_img, unpacking
from repl.images.chain import BrokenLink, Chain, Layer, has_changed
from repl.images.layouts import blocks, qcow2, raw
from repl.images.reading import ImageFile, Unreadable, Unsupported
from repl.images.recognition import Source, not_imported
from repl.images.sink import Sink
from repl.messages.errors import PermissionRefused, Refused, ReplError, UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step

_BLKROGET: Final = 0x125E
#: The exit statuses of `qemu-img check` for leaked clusters, and for a format without a check.
_HARMLESS_CHECKS: Final = (3, 63)
_SNAPSHOTS_NAMED_MAX: Final = 5
_STOP_WRITER: Final = "stop what writes to it, and repeat the command"


class SourceImage:
    """An open image that has passed the checks. Each method raises ReplError."""

    def __init__(
        self, source: Source, named_format: str | None, *, allows_references: bool
    ) -> None:
        self.path = source.path
        self._source = source
        self._descriptor = source.file.descriptor
        self._opened = os.fstat(self._descriptor)
        self._chain = Chain()
        with _explained(source):
            self.format = named_format or source.detected_format()
            reference = formats.reference(source.file, self.format)
            if reference:
                self._require_allowed(reference, allows_references)
            if named_format != "raw":
                self._chain.check_image(self.path, source.file, self.format)
            self._pinned_name = self._name_of_descriptor()
            #: The arguments that name the image to `qemu-img`, which must inherit the descriptor.
            self._arguments = ["-f", self.format, self.path] if reference else [self._pinned_name]
            layers = self._layers()
            self._chain.check_references(self.path, layers)
        self.size_bytes: int = layers[0]["virtual-size"]
        if not self.size_bytes:
            raise source.refusal("it is empty", "name another image")
        self._require_consistent(self._arguments, "it")
        for layer in layers[1:]:
            # JSON cannot hold every name. `Chain` has checked such a file's length.
            if "\N{REPLACEMENT CHARACTER}" not in (name := layer["filename"]):
                self._require_consistent(["-f", layer["format"], name], name)
        #: Sentences about what the volume may lack.
        self.notes = [*self._chain.notes, *_notes_on_snapshots(layers[0])]

    def _require_allowed(self, reference: str, allows_references: bool) -> None:
        why = f"it takes data from {reference}"
        advice = "if you trust the image, repeat the command with  --allow-references"
        if self._source.unpacked_from:
            advice = "unpack it beside the files that it names, and import the result"
        elif allows_references:
            return
        if not allows_references:
            why += (
                ". An image can name any file or URL, and so copy this machine's secrets into a "
                "volume"
            )
        raise self._source.refusal(why, advice, "IMAGE_HAS_REFERENCES")

    def _name_of_descriptor(self) -> str:
        """Return a name that leads to the very file that was checked, whatever its path holds."""
        driver = "host_device" if self._source.is_device else "file"
        options: dict[str, object] = {
            "driver": self.format,
            "file": {"driver": driver, "filename": f"/proc/self/fd/{self._descriptor}"},
        }
        if self.format in ("qcow2", "vmdk"):
            options["backing"] = None
        elif self.format == "vhd":
            if (fixed_bytes := blocks.check_vhd(self._source.file)) is not None:
                options |= {"driver": "raw", "size": fixed_bytes}
            else:
                # For most creators QEMU would go by the geometry, which leaves the disk's end out.
                options |= {"driver": "vpc", "force_size_calc": "current_size"}
        return f"json:{json.dumps(options)}"

    def _layers(self) -> list[Layer]:
        """Return what QEMU knows of the image, and then of each of its parents."""
        arguments = ["info", "--output=json", "--backing-chain", *self._arguments]
        try:
            info = qemu_img.run(arguments, [self._descriptor])
        except qemu_img.Failed as failure:
            raise self._unreadable(failure) from None
        layers: list[Layer] = json.loads(info.decode(errors="replace"))
        return layers

    def _require_consistent(self, arguments: Sequence[str], subject: str) -> None:
        """Refuse an image whose tables contradict each other. The check leaves parents out."""
        try:
            qemu_img.run(["check", *arguments], [self._descriptor])
        except qemu_img.Failed as failure:
            if failure.exit_status not in _HARMLESS_CHECKS:
                why = f"{subject} fails its check. {self._described(failure)}"
                advice = "copy it again; or look at it with  qemu-img check"
                raise self._source.refusal(why, advice) from None

    def copy_to(self, sink: Sink, on_percent: Callable[[float], None]) -> None:
        """Write the image's data to a blank target. Zeroes are left out, and so stay holes."""
        options = ["-n", "--target-is-zero", "--target-image-opts"]
        arguments = [*options, *self._arguments, qemu_img.nbd_options(sink.client_end)]
        try:
            descriptors = [self._descriptor, sink.client_end.fileno()]
            qemu_img.convert(arguments, descriptors, on_percent, sink)
        except qemu_img.Failed as failure:
            raise self._unreadable(failure) from None
        _require_unchanged(self._source, self._opened)
        with _explained(self._source):
            if path := self._chain.changed_file():
                raise self._source.refusal(f"{path} has changed while it was read", _STOP_WRITER)

    def _unreadable(self, failure: qemu_img.Failed) -> ReplError:
        """Return the error for a failure of `qemu-img` on this image."""
        advice = f"check that it is a whole {self.format} image; --format names another format"
        if "lock" in str(failure).split():
            advice = "stop the guest that uses it, and repeat the command"
        return self._source.refusal(self._described(failure), advice)

    def _described(self, failure: qemu_img.Failed) -> str:
        text = str(failure).replace(self._pinned_name, self.path)
        return text.replace(f"/proc/self/fd/{self._descriptor}", self.path)


def _notes_on_snapshots(layer: Layer) -> list[str]:
    if not (names := [repr(each["name"]) for each in layer.get("snapshots", ())]):
        return []
    told = ", ".join(names[:_SNAPSHOTS_NAMED_MAX])
    if len(names) > _SNAPSHOTS_NAMED_MAX:
        told += f" and {len(names) - _SNAPSHOTS_NAMED_MAX} more"
    return [
        f"The image's internal snapshots are not imported: {told}. To keep them, keep the file."
    ]


def _require_unchanged(source: Source, opened: os.stat_result) -> None:
    """Refuse a file that has changed since its checks. What was read may be a mixture."""
    if has_changed(opened, os.fstat(source.file.descriptor)):
        raise source.refusal("it has changed while it was read", _STOP_WRITER)


@contextlib.contextmanager
def _explained(source: Source) -> Iterator[None]:
    """Turn what the checks raise into the error for the user."""
    try:
        yield
    except BrokenLink as error:
        raise source.refusal(str(error), _remedy(error.cause, "that file")) from None
    except raw.ShortDisk as error:
        as_raw = source.as_raw("if the disk was shortened on purpose")
        advice = f"{_remedy(error, 'it')}; or {as_raw}"
        raise source.refusal(f"it {error}", advice) from None
    except Unreadable as error:
        raise source.refusal(f"it {error}", _remedy(error, "it")) from None
    except OSError as error:
        raise _not_opened(source.path, error) from None


def _remedy(cause: Unreadable, file: str) -> str:
    match cause:
        case qcow2.Encrypted():
            return (
                "decrypt the image with qemu-img convert, which takes the passphrase as "
                "--object secret, and import the result"
            )
        case blocks.Differencing():
            return f"merge {file} with its parent in the hypervisor that has made it"
        case Unsupported():
            return f"convert {file} to another format with the program that has made it"
        case unpacking.TrailingData():
            return (
                "download it again; or if its publisher appends a signature, unpack it by hand, "
                "and import the result"
            )
    return f"download or copy {file} again"


@contextlib.contextmanager
def opened_image(
    name: str,
    named_format: str | None,
    *,
    allows_references: bool,
    observer: Observer | None = None,
) -> Iterator[SourceImage]:
    """Open an image, unpack it if it is compressed, and check it. Raises ReplError."""
    path = absolute(name)
    with contextlib.ExitStack() as stack:
        try:
            descriptor = _open(path)
            stack.callback(os.close, descriptor)
            opened = os.fstat(descriptor)
            source = Source(path, ImageFile(descriptor), stat.S_ISBLK(opened.st_mode))
        except OSError as error:
            raise _not_opened(path, error) from None
        with _explained(source):
            if compression := source.compression(named_format):
                content = _unpacked(source, compression, stack, observer or Observer())
                _require_unchanged(source, opened)
                source = replace(source, file=content, is_device=False, unpacked_from=compression)
        yield SourceImage(source, named_format, allows_references=allows_references)


def _unpacked(
    source: Source, compression: str, stack: contextlib.ExitStack, observer: Observer
) -> ImageFile:
    """Return the content in a file without a name. Even a killed process frees it."""
    qemu_img.program()
    folder = unpacking.folder()
    label = one_line(f"unpacking {os.path.basename(source.path)}")
    try:
        target = stack.enter_context(tempfile.TemporaryFile(dir=folder)).fileno()  # noqa: SIM115
    except OSError as error:
        raise _not_stored(source, folder, str(error.strerror)) from None
    try:
        with observer.running(label) as progress:
            unpacking.unpack(source.file, compression, target, progress)
    except unpacking.NotStored as error:
        raise _not_stored(source, folder, str(error)) from None
    return ImageFile(target)


def _not_stored(source: Source, folder: str, cause: str) -> ReplError:
    advice = "set TMPDIR to a writable directory with enough free space, and repeat the command"
    return source.refusal(
        f"it cannot be unpacked in {folder}: {cause}", advice, "IMAGE_NOT_UNPACKED"
    )


def _open(path: str) -> int:
    mode = os.stat(path).st_mode
    if stat.S_ISREG(mode):
        return os.open(path, os.O_RDONLY)
    if not stat.S_ISBLK(mode):
        why = "it is neither a regular file nor a block device"
        raise UsageError(not_imported(path), why, "save the image to a file first")
    try:
        # The kernel refuses this while the device is mounted, and refuses a mount meanwhile.
        return os.open(path, os.O_RDONLY | os.O_EXCL)
    except OSError as error:
        if error.errno != errno.EBUSY or not _is_read_only(path):
            raise
    return os.open(path, os.O_RDONLY)


def _is_read_only(device: str) -> bool:
    with open(device, "rb", buffering=0) as file:
        return bool(struct.unpack("i", fcntl.ioctl(file, _BLKROGET, bytes(4)))[0])


def _not_opened(path: str, error: OSError) -> ReplError:
    what = not_imported(path)
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        advice = Advice(
            "name a file on this node, or VOL@SNAPSHOT",
            Step("to copy a volume", "replctl clone --help"),
        )
        return UsageError(what, "there is no such file", advice)
    if isinstance(error, PermissionError):
        return PermissionRefused(what, "this user may not read it", "run the command as root")
    if error.errno == errno.EBUSY:
        why = "the device is mounted or in use, so its data may change while it is read"
        return Refused(what, why, "unmount it, or import a snapshot of it", code="IMAGE_UNREADABLE")
    return Refused(what, str(error.strerror), "check that file or disk", code="IMAGE_UNREADABLE")
