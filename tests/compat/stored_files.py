"""The fixtures in `stored/RELEASE/STATE/`: how they are kept, and how they are put back.

| File | Holds |
|---|---|
| `NODE.meta.gz` | The metadata file |
| `NODE.json` | What the release's own `metadata dump` read from it |
| `NODE.img.gz`, or `NODE.blocks.gz` | The backing: whole, or each block of data after its number |
| `NODE.undo.gz` | The file of undo version 1, if the node has one |
| `discarded.blocks.gz` | The content of that version |
"""

import gzip
import json
import os
import struct
from dataclasses import dataclass
from pathlib import Path

from repl.disk.replica.backing import TAG_ATTRIBUTE
from tests.support.sparse import BLOCK_BYTES, ZEROES, write_blocks

STORED = Path(__file__).parent / "stored"
_NUMBERED_BLOCK = struct.Struct(f">Q{BLOCK_BYTES}s")


def metadata_of(node):
    return node.state_dir / "volumes" / "r0.meta"


def undo_file_of(node):
    return node.state_dir / "undo" / "r0" / "1.whole"


@dataclass(frozen=True)
class Stored:
    """The files that a pair of one release left in one state."""

    release: str
    state: str

    def __str__(self):
        return f"{self.release}-{self.state}"

    @property
    def folder(self):
        return STORED / self.release / self.state

    @property
    def size_bytes(self):
        return self.dump("alpha")["facts"]["size_bytes"]

    def dump(self, name):
        return json.loads((self.folder / f"{name}.json").read_text())

    def has(self, file):
        return (self.folder / f"{file}.gz").exists()

    def read(self, file):
        return gzip.decompress((self.folder / f"{file}.gz").read_bytes())

    def write(self, file, data):
        (self.folder / f"{file}.gz").write_bytes(gzip.compress(data, mtime=0))

    def blocks(self, name):
        """Return an image as `read_blocks` does."""
        if self.has(f"{name}.blocks"):
            return dict(_NUMBERED_BLOCK.iter_unpack(self.read(f"{name}.blocks")))
        whole = struct.iter_unpack(f"{BLOCK_BYTES}s", self.read(f"{name}.img"))
        return {number: block for number, (block,) in enumerate(whole) if block != ZEROES}

    def keep_blocks(self, name, blocks):
        packed = (_NUMBERED_BLOCK.pack(*each) for each in sorted(blocks.items()))
        self.write(f"{name}.blocks", b"".join(packed))

    def restore(self, node):
        """Put a node's files in place."""
        for suffix, path in (("meta", metadata_of(node)), ("undo", undo_file_of(node))):
            if self.has(f"{node.name}.{suffix}"):
                path.parent.mkdir(parents=True)
                path.write_bytes(self.read(f"{node.name}.{suffix}"))
        write_blocks(node.backing(), self.size_bytes, self.blocks(node.name))
        os.setxattr(node.backing(), TAG_ATTRIBUTE, self.dump(node.name)["stamp"]["tag"].encode())
