"""Check that every file of an image is whole: its own, its extents, and those of its parents."""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections.abc import Iterator, Sequence
from typing import Any

from repl.images import formats
from repl.images.layouts import blocks, qcow2, raw, vmdk
from repl.images.reading import ImageFile, Unreadable, Unsupported
from repl.messages.units import format_size
from repl.system.files import opened

#: One image in the output of `qemu-img info --backing-chain`.
Layer = dict[str, Any]


class BrokenLink(Exception):
    """A file that the image refers to is not whole."""

    def __init__(self, path: str, cause: Unreadable) -> None:
        super().__init__(f"it takes data from {path}, which {cause}")
        self.cause = cause


class Chain:
    """The checks of one import. Each method raises Unreadable, BrokenLink or OSError."""

    def __init__(self) -> None:
        #: Sentences about what the checks cannot decide.
        self.notes: list[str] = []
        self._checked: dict[str, os.stat_result] = {}
        #: The length that the data file of a qcow2 needs, by the image's path.
        self._data_bytes: dict[str, int] = {}

    def check_image(self, path: str, file: ImageFile, image_format: str) -> None:
        """Check one image with its extents. Only those are opened."""
        match image_format:
            case "raw":
                self._check_raw(path, file)
            case "qcow2":
                self._data_bytes[path] = qcow2.check(file)
            case "vmdk":
                for extent in vmdk.check(file):
                    with self._linked(os.path.join(os.path.dirname(path), extent.name)) as linked:
                        extent.check(linked)
            case "vdi":
                blocks.check_vdi(file)
            case "vhd" | "vpc":
                blocks.check_vhd(file)
            case "vhdx":
                blocks.check_vhdx(file)
            case _:
                raise Unsupported(f"has the format {image_format}, whose length cannot be checked")

    def check_references(self, path: str, layers: Sequence[Layer]) -> None:
        """Check the data files and the parents of an image that has passed `check_image`."""
        self._check_data_file(path, layers[0])
        for child, layer in itertools.pairwise(layers):
            name = layer["filename"]
            if not os.path.isabs(name):
                self.notes.append(f"{name} is no local file, so its length was not checked.")
                continue
            if "\N{REPLACEMENT CHARACTER}" in name:  # JSON cannot hold the directory's name
                name = os.path.join(os.path.dirname(path), child["backing-filename"])
            path = name
            with self._linked(path) as file:
                if layer["format"] == "raw":
                    self._check_raw_parent(path, file, child)
                self.check_image(path, file, layer["format"])
            self._check_data_file(path, layer)

    def changed_file(self) -> str:
        """Return a file that the image refers to and that has changed since its check, or ""."""
        for path, before in self._checked.items():
            try:
                if has_changed(before, os.stat(path)):
                    return path
            except FileNotFoundError:
                return path
        return ""

    def _check_raw(self, path: str, file: ImageFile) -> None:
        if stat.S_ISBLK(os.fstat(file.descriptor).st_mode):
            return
        raw.check(file)
        file.require(_length_in_descriptor(path))
        if (end := raw.end_of_mbr(file)) > file.size_bytes:
            self.notes.append(
                f"{path} may be truncated: its disk has {file.size_bytes} bytes, and its partition "
                f"table lists {end}."
            )

    def _check_raw_parent(self, path: str, file: ImageFile, child: Layer) -> None:
        found = formats.by_text(file)
        if "backing-filename-format" not in child:  # QEMU has found no header that it knows
            found = found or formats.by_header(file.read(0, formats.HEAD_BYTES))
            if not found and (promise := formats.by_name(path)) not in ("", "raw"):
                raise Unreadable(f"lacks the header of the format {promise} that its name promises")
        if found:
            raise Unreadable(f"is no raw disk, but has the format {found}")
        if file.size_bytes < child["virtual-size"]:
            self.notes.append(
                f"{path} has only {format_size(file.size_bytes)}, and the rest was read as zeroes. "
                "Unless the image that is based on it was made larger, it is truncated."
            )

    def _check_data_file(self, path: str, layer: Layer) -> None:
        # QEMU takes a relative name from the working directory.
        if name := layer.get("format-specific", {}).get("data", {}).get("data-file"):
            with self._linked(name) as file:
                file.require(self._data_bytes[path])

    @contextlib.contextmanager
    def _linked(self, path: str) -> Iterator[ImageFile]:
        """Open a file that an image names, and blame that file for a failure in the block."""
        try:
            # A named pipe must not block the open.
            with opened(path, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
                self._checked[path] = os.fstat(descriptor)
                yield ImageFile(descriptor)
        except Unreadable as cause:
            raise BrokenLink(path, cause) from None
        except OSError as error:
            raise BrokenLink(path, Unreadable(f"cannot be read: {error.strerror}")) from None


def _length_in_descriptor(path: str) -> int:
    """Return the length that NAME.vmdk gives for the file NAME-flat.vmdk beside it, or 0."""
    if not path.endswith("-flat.vmdk"):
        return 0
    try:
        name = path.removesuffix("-flat.vmdk") + ".vmdk"
        with opened(name, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
            extents = vmdk.check(ImageFile(descriptor))
    except (OSError, Unreadable):
        return 0  # the user has not named that file
    own = (each for each in extents if each.name == os.path.basename(path))
    return max((each.flat_bytes or 0 for each in own), default=0)


def has_changed(before: os.stat_result, now: os.stat_result) -> bool:
    """Return whether a file was written or replaced. A block device does not tell."""
    if stat.S_ISBLK(before.st_mode):
        return False
    is_same = os.path.samestat(before, now) and before.st_size == now.st_size
    return not is_same or before.st_ctime_ns != now.st_ctime_ns
