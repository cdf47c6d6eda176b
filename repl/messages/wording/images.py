"""`replctl create --from FILE` and `replctl export`."""

from repl.messages.wording import Code

CODES = {
    "IMAGE_UNREADABLE": Code(
        error="An image cannot be imported: it is truncated, damaged, encrypted, in use, "
        "or of another format.",
        remedy="No volume is left. Remove the cause in the message, and repeat the command.",
    ),
    "IMAGE_AMBIGUOUS": Code(
        error="A block device, or a file with the name of a raw image, begins with the header of "
        "another format. Or another file begins with a LUKS header.",
        remedy="A guest may have written that header to its disk. Name the format with `--format`.",
    ),
    "IMAGE_HAS_REFERENCES": Code(
        error="An image takes data from other files: a backing file, a data file, extents or a "
        "parent.",
        remedy="An image can name any file or URL that root can read. If you trust it, repeat the "
        "command with `--allow-references`.",
    ),
    "IMAGE_NOT_UNPACKED": Code(
        error="A compressed image cannot be unpacked in `$TMPDIR`, or without that in `/var/tmp`.",
        remedy="Nothing is left. Set `TMPDIR` to a directory with twice as much free space as the "
        "image has data, and repeat the command.",
    ),
    "IMPORT_INTERRUPTED": Code(
        error="The import of an image has not finished, so its volume admits no client.",
        remedy="Remove the cause that the message names, and repeat the command.",
    ),
    "EXPORT_FAILED": Code(
        error="An image was not written, because its file exists or a read or a write has failed.",
        remedy="No file is left. Remove the cause that the message names, and repeat the command.",
    ),
    "QEMU_IMG_MISSING": Code(
        error="The program `qemu-img`, which reads and writes images, is not installed here.",
        remedy="Install it. On Debian: `apt install qemu-utils`.",
    ),
}
