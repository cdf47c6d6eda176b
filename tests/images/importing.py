"""An import into memory, with the real `qemu-img`."""

import contextlib
import subprocess

import pytest

from repl.images.sink import Sink
from repl.images.source import opened_image
from repl.messages.errors import ReplError


def imported(path, named_format=None, *, allows_references=False):
    """Return the bytes that an import would leave in a blank volume, and how many it writes."""
    with opened_image(str(path), named_format, allows_references=allows_references) as image:
        disk, lengths = bytearray(image.size_bytes), []

        def write(offset, length, data):
            disk[offset : offset + length] = data
            lengths.append(length)

        with contextlib.closing(Sink(image.size_bytes, write)) as sink:
            image.copy_to(sink, lambda _percent: None)
    return bytes(disk), sum(lengths)


def refusal(path, named_format=None, **options):
    with pytest.raises(ReplError) as caught:
        imported(path, named_format, **options)
    return caught.value


def notes_on(path, *, allows_references=False):
    with opened_image(str(path), None, allows_references=allows_references) as image:
        return image.notes


def packed(program, data, *options):
    """Return `data` as a compressor such as xz writes it."""
    command = [program, "-c", *options]
    return subprocess.run(command, input=data, check=True, capture_output=True).stdout


def written(path, content):
    path.write_bytes(content)
    return path


def offers_raw(error):
    return "--format raw" in error.next_step
