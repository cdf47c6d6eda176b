"""The file or block device that an import reads, and the checks before any volume is made."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import stat
import struct
from collections.abc import Callable, Iterator
from typing import Final

from repl.api.images import FORMATS
from repl.api.paths import absolute
from repl.images import formats, qemu_img
from repl.images.sink import Sink
from repl.messages.errors import PermissionRefused, Refused, ReplError, UsageError
from repl.messages.sanitize import one_line

_BLKROGET: Final = 0x125E
#: These names promise a raw image. ".img" does not: many cloud images in qcow2 have it.
_RAW_SUFFIXES: Final = (".raw", ".iso")
#: The exit statuses of `qemu-img check` for leaked clusters, and for a format without a check.
_HARMLESS_CHECKS: Final = (3, 63)


class SourceImage:
    """An open image that has passed the checks. Each method raises ReplError."""

    def __init__(
        self, path: str, descriptor: int, named_format: str | None, *, allows_references: bool
    ) -> None:
        self.path = path
        self._descriptor = descriptor
        self._opened = os.fstat(descriptor)
        self._is_device = stat.S_ISBLK(self._opened.st_mode)
        self.format = named_format or self._detected_format()
        reference = formats.reference(descriptor, self.format)
        if reference and not allows_references:
            raise Refused(
                self._what,
                one_line(
                    f"it takes data from {reference}. An image can name any file or URL, and so "
                    "copy this machine's secrets into a volume"
                ),
                "if you trust the image, repeat the command with  --allow-references",
                code="IMAGE_HAS_REFERENCES",
            )
        #: The arguments that name the image to `qemu-img`, which must inherit the descriptor.
        self._arguments = ["-f", self.format, path] if reference else [self._pinned_name()]
        self.size_bytes = self._virtual_size()
        self._require_whole()

    @property
    def _what(self) -> str:
        return _not_imported(self.path)

    def _detected_format(self) -> str:
        found = formats.detect(self._descriptor)
        if found == "raw":
            return found
        as_raw = "if it is a raw disk, repeat the command with  --format raw"
        if found not in FORMATS:
            first = "unpack it first"
            if found not in formats.PACKED_FORMATS:
                first = f"convert it first, with  qemu-img convert -f {found} -O qcow2"
            why = f"its format is {found}, and not one of {', '.join(FORMATS)}"
            raise Refused(self._what, why, f"{first}; or {as_raw}", code="IMAGE_UNREADABLE")
        if self._is_device or self.path.lower().endswith(_RAW_SUFFIXES):
            raise Refused(
                self._what,
                f"it begins with a {found} header, which a guest may have written to a raw disk",
                f"{as_raw}   Otherwise use  --format {found}",
                code="IMAGE_AMBIGUOUS",
            )
        return found

    def _pinned_name(self) -> str:
        """Return a name that leads to the very file that was checked, whatever its path holds."""
        driver = "host_device" if self._is_device else "file"
        options: dict[str, object] = {
            "driver": self.format,
            "file": {"driver": driver, "filename": f"/proc/self/fd/{self._descriptor}"},
        }
        if self.format in ("qcow2", "vmdk"):
            options["backing"] = None
        return f"json:{json.dumps(options)}"

    def _virtual_size(self) -> int:
        try:
            info = qemu_img.run(["info", "--output=json", *self._arguments], [self._descriptor])
        except qemu_img.Failed as failure:
            raise self._unreadable(failure) from None
        size_bytes: int = json.loads(info.decode(errors="replace"))["virtual-size"]
        if not size_bytes:
            raise Refused(self._what, "it is empty", "name another image", code="IMAGE_UNREADABLE")
        return size_bytes

    def _require_whole(self) -> None:
        """Refuse a damaged image. QEMU would read the missing end of a download as zeroes."""
        advice = "copy it again; or look at it with  qemu-img check"
        if self.format == "vdi" and formats.is_truncated_vdi(self._descriptor):
            raise Refused(self._what, "it is truncated", advice, code="IMAGE_UNREADABLE")
        if self.format == "raw":
            return
        try:
            qemu_img.run(["check", *self._arguments], [self._descriptor])
        except qemu_img.Failed as failure:
            if failure.exit_status not in _HARMLESS_CHECKS:
                why = f"it fails its check. {self._described(failure)}"
                raise Refused(self._what, why, advice, code="IMAGE_UNREADABLE") from None

    def copy_to(self, sink: Sink, on_percent: Callable[[float], None]) -> None:
        """Write the image's data to a blank target. Zeroes are left out, and so stay holes."""
        options = ["-n", "--target-is-zero", "--target-image-opts"]
        arguments = [*options, *self._arguments, qemu_img.nbd_options(sink.client_end)]
        try:
            descriptors = [self._descriptor, sink.client_end.fileno()]
            qemu_img.convert(arguments, descriptors, on_percent, sink)
        except qemu_img.Failed as failure:
            raise self._unreadable(failure) from None
        self._require_unchanged()

    def _require_unchanged(self) -> None:
        """Refuse a file that has changed since its checks. What was read may be a mixture."""
        now = os.fstat(self._descriptor)
        is_same = (now.st_ctime_ns, now.st_size) == (self._opened.st_ctime_ns, self._opened.st_size)
        if not (is_same or self._is_device):
            why = "it has changed while it was read"
            advice = "stop what writes to it, and repeat the command"
            raise Refused(self._what, why, advice, code="IMAGE_UNREADABLE")

    def _unreadable(self, failure: qemu_img.Failed) -> ReplError:
        """Return the error for a failure of `qemu-img` on this image."""
        advice = f"check that it is a whole {self.format} image; --format names another format"
        if "lock" in str(failure).split():
            advice = "stop the guest that uses it, and repeat the command"
        return Refused(self._what, self._described(failure), advice, code="IMAGE_UNREADABLE")

    def _described(self, failure: qemu_img.Failed) -> str:
        text = str(failure).replace(self._pinned_name(), self.path)
        return one_line(text.replace(f"/proc/self/fd/{self._descriptor}", self.path))


@contextlib.contextmanager
def opened_image(
    name: str, named_format: str | None, *, allows_references: bool
) -> Iterator[SourceImage]:
    """Open and check an image. Raises ReplError."""
    path = absolute(name)
    with contextlib.ExitStack() as stack:
        try:
            descriptor = _open(path)
            stack.callback(os.close, descriptor)
            image = SourceImage(path, descriptor, named_format, allows_references=allows_references)
        except OSError as error:
            raise _not_opened(path, error) from None
        yield image


def _open(path: str) -> int:
    mode = os.stat(path).st_mode
    if stat.S_ISREG(mode):
        return os.open(path, os.O_RDONLY)
    if not stat.S_ISBLK(mode):
        why = "it is neither a regular file nor a block device"
        raise UsageError(_not_imported(path), why, "save the image to a file first")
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
    what = _not_imported(path)
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        advice = (
            "name a file on this node, or VOL@SNAPSHOT. To copy a volume:  replctl clone --help"
        )
        return UsageError(what, "there is no such file", advice)
    if isinstance(error, PermissionError):
        return PermissionRefused(what, "this user may not read it", "run the command as root")
    if error.errno == errno.EBUSY:
        why = "the device is mounted or in use, so its data may change while it is read"
        return Refused(what, why, "unmount it, or import a snapshot of it", code="IMAGE_UNREADABLE")
    return Refused(what, str(error.strerror), "check that file or disk", code="IMAGE_UNREADABLE")


def _not_imported(path: str) -> str:
    return one_line(f"{path} is not imported.")
