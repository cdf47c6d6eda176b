"""Decide how a source is read. It is raw only if nothing about it says otherwise."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace

from repl.api.images import IMPORT_FORMATS
from repl.images import formats, unpacking
from repl.images.reading import SECTOR_BYTES, ImageFile
from repl.messages.errors import Refused
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Steps


def not_imported(path: str) -> str:
    """Return the first line of each refusal of a source."""
    return one_line(f"{path} is not imported.")


@dataclass(frozen=True, slots=True)
class Source:
    """The file that the user has named, or its unpacked content.

    Its methods raise Refused, Unreadable or OSError.
    """

    path: str
    file: ImageFile
    is_device: bool
    #: The compression that `file` has been unpacked from, or "".
    unpacked_from: str = ""

    def compression(self, named_format: str | None) -> str:
        """Return the compression to unpack first, or ""."""
        found = self._signature()
        # A guest can write any header to its raw disk, but does not choose the file's name.
        if named_format == "raw" and not self._has_compressed_name:
            return ""
        if found not in unpacking.COMPRESSIONS:
            if named_format == "raw":
                self.detected_format()  # refuses another compression, or an error page
            return ""
        if named_format is None and self._promise == "raw":
            otherwise = "Otherwise unpack it, or give it the ending of its compression"
            raise self._ambiguous(found, otherwise)
        replace(self, unpacked_from=found)._refuse_archive(found, named_format)
        return found

    def _refuse_archive(self, compression: str, named_format: str | None) -> None:
        """Spare the user the wait for the unpacking of something that is no image."""
        inner = formats.by_header(unpacking.head(self.file, compression, formats.HEAD_BYTES))
        may_be_raw = self._promise == "raw" or (named_format == "raw" and self._promise != inner)
        if inner in ("tar", "vma") and not may_be_raw:
            raise self._foreign(inner, may_be_raw=False)

    def detected_format(self) -> str:
        """Return one of `IMPORT_FORMATS`."""
        found = self._signature()
        promise = self._promise
        # Every disk has whole sectors. Without them, `--format raw` is bad advice.
        may_be_raw = not self.file.size_bytes % SECTOR_BYTES
        if found == "luks":
            if promise == "raw":
                return "raw"
            raise self._encrypted()
        if found in IMPORT_FORMATS:
            if promise == "raw":
                raise self._ambiguous(found, f"otherwise use  --format {found}")
            return found
        if found:
            raise self._foreign(found, may_be_raw=may_be_raw and promise in ("", "raw"))
        if not self.is_device and (document := formats.by_text(self.file)):
            kind = promise if promise in formats.DESCRIPTIONS else document
            raise self._foreign(kind, may_be_raw=False)
        if promise not in ("", "raw"):
            why = f"its name promises the format {promise}, but it has no such header or footer"
            advice = "download or copy it again"
            # A fixed VHD that is cut looks just like a raw disk.
            if may_be_raw and promise in IMPORT_FORMATS and promise != "vhd":
                advice += "; or " + self.as_raw("if it is a whole raw disk with a wrong name")
            raise self.refusal(why, advice)
        return "raw"

    def as_raw(self, condition: str) -> str:
        """Return the step that imports the disk byte for byte."""
        if self.unpacked_from and not self._has_compressed_name:
            return f"{condition}, unpack it, and import the result with  --format raw"
        return f"{condition}, repeat the command with  --format raw"

    def refusal(self, why: str, advice: Steps, code: str = "IMAGE_UNREADABLE") -> Refused:
        """Return the error for this source. `why` is about `file`."""
        if self.unpacked_from:
            why = f"unpacked with {self.unpacked_from}, {why}"
        return Refused(not_imported(self.path), one_line(why), advice, code=code)

    @property
    def _has_compressed_name(self) -> bool:
        return not self.is_device and formats.by_name(self.path) in formats.COMPRESSED

    @property
    def _promise(self) -> str:
        """The format that the user expects by the name, or ""."""
        if self.unpacked_from and self._has_compressed_name:
            stem, ending = os.path.splitext(self.path)
            return "tar" if ending.lower() == ".tgz" else formats.by_name(stem)
        return "raw" if self.is_device else formats.by_name(self.path)

    def _signature(self) -> str:
        """Return the format that the content names, or "".

        The footer comes first, because the start of a fixed VHD is its guest's data. Read as raw,
        such a file loses nothing.
        """
        footer = "" if self._promise == "raw" else formats.by_footer(self.file)
        return footer or formats.by_header(self.file.read(0, formats.HEAD_BYTES))

    def _ambiguous(self, found: str, otherwise: str) -> Refused:
        why = f"it begins with a {found} header, which a guest may have written to a raw disk"
        advice = Advice(self.as_raw("if it is a raw disk"), otherwise)
        return self.refusal(why, advice, "IMAGE_AMBIGUOUS")

    def _encrypted(self) -> Refused:
        why = "it is encrypted with LUKS, by QEMU or by its guest"
        advice = Advice(
            self.as_raw("if the guest unlocks it"),
            "if QEMU does, decrypt it with qemu-img convert, and import the result",
        )
        return self.refusal(why, advice, "IMAGE_AMBIGUOUS")

    def _foreign(self, found: str, *, may_be_raw: bool) -> Refused:
        why = f"its format is {found}, and not one of {', '.join(IMPORT_FORMATS)}"
        advice = "unpack it, and import the disk image that it contains"
        if found in formats.CONVERTIBLE:
            advice = f"convert it first, with  qemu-img convert -f {found} -O qcow2"
        elif found in formats.DESCRIPTIONS:
            advice = "import the disk image that it names"
        elif found in formats.DOCUMENTS:
            start = self.file.read(0, 60).decode(errors="replace")
            why = f"it is no disk image, but {found} that begins with {start!r}"
            advice = "read it; if it is a server's error message, download the image again"
        if may_be_raw:
            advice += "; or " + self.as_raw("if it is a guest's raw disk")
        return self.refusal(why, advice)
