"""The content of a report, and its form as a compressed tar archive."""

from __future__ import annotations

import io
import json
import os
import tarfile
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from repl.api.client import Client
from repl.cli.report import sources
from repl.cli.report.sources import Missing
from repl.config.constants import CONFIG_DEFAULT, CONTROL_DEFAULT
from repl.config.files import files_of
from repl.config.redaction import REMOVED, Redactor
from repl.config.schema import Table
from repl.config.settings import NodeSettings
from repl.messages.errors import ReplError
from repl.messages.sanitize import printable

WITHHELD: Final = (
    "The data of the volumes.",
    "Keys, certificates and token files.",
    "Comments in the configuration.",
    f"Tokens, passwords, the values of unknown keys and the arguments of commands: {REMOVED}",
)
TOKEN_BYTES_MAX: Final = 4096


@dataclass(slots=True)
class SupportReport:
    """The text of each file, and the reason for each part that is missing."""

    files: dict[str, str] = field(default_factory=dict)
    missing: dict[str, str] = field(default_factory=dict)

    def packed(self, folder: str) -> bytes:
        """Return the archive, with the files in `folder`."""
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w:gz", compresslevel=6) as archive:
            for name, text in {"README.txt": self._readme(), **self.files}.items():
                data = text.encode(errors="replace")
                entry = tarfile.TarInfo(f"{folder}/{name}")
                entry.size, entry.mtime = len(data), int(time.time())
                archive.addfile(entry, io.BytesIO(data))
        return packed.getvalue()

    def _readme(self) -> str:
        sections = {
            "Included": list(self.files),
            "Missing": [f"{name}: {why}" for name, why in self.missing.items()] or ["Nothing."],
            "Left out on purpose": list(WITHHELD),
        }
        lines = [f"Written by `replctl report` at {time.strftime('%F %T %z')}."]
        for title, items in sections.items():
            lines += ["", title, *(f"  {item}" for item in items)]
        return "\n".join(lines) + "\n"


def make_report(
    file: Path | None, client: Client, log: Path | None, timeout_s: float
) -> SupportReport:
    """Collect what can be had. With the default socket, ask the daemon that `file` names."""
    config = str(file) if file else _config_in_use(client, timeout_s)
    folder, redactor = Path(config).absolute().parent, Redactor()
    tables = _read_configuration(config, timeout_s)
    parts: dict[str, Any] = {n: each for n, each in tables.items() if isinstance(each, Missing)}
    tables = {name: table for name, table in tables.items() if name not in parts}
    if tables:
        parts["configuration.json"] = {
            name: redactor.configuration(table) for name, table in tables.items()
        }
    node = _node_keys(list(tables.values()), folder)
    tokens = {
        key: partial(_read_token, folder / path)
        for key, path in node.items()
        if key.endswith("token_file")
    }
    for token in sources.collect(tokens, timeout_s).values():
        if isinstance(token, str):
            redactor.learn(token)
    if client.socket_path == CONTROL_DEFAULT:
        client = Client(str(folder / node.get("control", CONTROL_DEFAULT)))
    state_dir = folder / node.get("state_dir", Table.of(NodeSettings).placeholder.state_dir)
    parts |= sources.collect(sources.Node(client, state_dir, log, timeout_s).sources(), timeout_s)

    report = SupportReport()
    for name, part in parts.items():
        if isinstance(part, Missing):
            report.missing[printable(name)] = printable(redactor.text(str(part)))
        elif isinstance(part, str):
            report.files[name] = printable(redactor.text(part))
        else:
            report.files[name] = json.dumps(redactor.json(part), indent=1, default=str) + "\n"
    return report


def _config_in_use(client: Client, timeout_s: float) -> str:
    found = sources.collect({"": lambda: client.status()["config"]["file"]}, timeout_s)[""]
    return found if isinstance(found, str) else CONFIG_DEFAULT


def _read_configuration(config: str, timeout_s: float) -> dict[str, Any]:
    """Return each file's table, or a `Missing`. One broken file does not hide the others."""
    try:
        files, unlisted = files_of(config), {}
    except ReplError as failure:
        files = [config]
        unlisted = {os.path.join(os.path.dirname(config), "conf.d"): Missing(failure.why)}
    readers = {file: partial(sources.read_toml, file) for file in files}
    return sources.collect(readers, timeout_s) | unlisted


def _node_keys(tables: list[dict[str, Any]], folder: Path) -> dict[str, str]:
    """Return the texts in `[node]`, even if the configuration is invalid.

    Of a path with a value for each node, return one that this machine has.
    """
    found = {}
    for node in (table.get("node") for table in tables):
        for key, value in node.items() if isinstance(node, dict) else ():
            given = value.values() if isinstance(value, dict) else [value]
            texts = [text for text in given if isinstance(text, str)]
            if len(texts) > 1:
                texts.sort(key=lambda text: not os.path.lexists(folder / text))
            if texts:
                found[key] = texts[0]
    return found


def _read_token(path: Path) -> str:
    with path.open(errors="replace") as stream:
        return stream.read(TOKEN_BYTES_MAX).strip()
