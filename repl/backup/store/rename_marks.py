"""The marks by which a store knows that backups now belong to a volume of another name.

No manifest and no index entry changes in a rename. A reader applies the marks instead. The path of
a mark tells all but the new name's text, so a mark still counts if its content is damaged.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from repl.backup.store.manifest import ID_PATTERN

RENAMES: Final = "renames"
_TAG: Final = "([0-9a-f]{16})"
_KEY: Final = re.compile(
    rf"{RENAMES}/{_TAG}\.{_TAG}\.{_TAG}\.([0-9]{{1,19}})(?:\.({ID_PATTERN.pattern}))?"
)


class RenameMark(NamedTuple):
    """The backups of `line` that were stored under the name `former` now have the name `present`.

    All three are tags. Of two marks for the same backups, the later one counts.
    """

    line: str
    former: str
    present: str
    renamed_s: int
    #: Empty for a line of the renamed volume itself. For a line that the volume only continues,
    #: it is that line's last backup. A later backup shows that another volume still runs under
    #: the former name, and voids the mark.
    through: str = ""

    @property
    def key(self) -> str:
        fields = (self.line, self.former, self.present, str(self.renamed_s), self.through)
        return f"{RENAMES}/{'.'.join(filter(None, fields))}"

    @classmethod
    def parse(cls, key: str) -> RenameMark | None:
        """Return None for the path of any other object."""
        found = _KEY.fullmatch(key)
        if found is None:
            return None
        return cls(found[1], found[2], found[3], int(found[4]), found[5] or "")
