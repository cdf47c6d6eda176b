"""What the hook reads from a guest's domain XML, and the one element that it adds."""

from __future__ import annotations

import os
import re
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.dom import minidom
from xml.parsers.expat import ExpatError

from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.messages.errors import UsageError

#: The namespace of our element in the domain's `<metadata>`.
NAMESPACE: Final = "urn:repl:libvirt"
#: The elements below `<domain>` whose `<source>`, at any depth, QEMU opens as a disk. The deeper
#: ones are backing stores and mirrors.
_DISKS: Final = (("devices", "disk"), ("os", "nvram"))
#: The cache modes with which QEMU bypasses the host's page cache.
_DIRECT_MODES: Final = ("none", "directsync")
#: A name that needs no quotes in a shell, and that virsh cannot mistake for an id or an option.
_PLAIN_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*")


@dataclass(frozen=True, slots=True)
class Domain:
    """A guest, as its XML describes it."""

    name: str
    uuid: str
    #: The paths of its disks.
    paths: tuple[str, ...]
    #: Those of the paths to which QEMU writes through the host's page cache.
    cached_paths: tuple[str, ...]
    #: The token of this copy of the guest (see `repl.libvirt.tokens`), or "".
    token: str

    @property
    def argument(self) -> str:
        """The word that stands for this guest in a command."""
        return self.name if _PLAIN_NAME.fullmatch(self.name) else self.uuid

    def volumes(self, links: Path) -> list[str]:
        """Return the volumes whose links in the folder `links` the guest uses, each once.

        The devices of snapshots are left out, because they need no hold. Raises UsageError for a
        path in that folder that no volume can have.
        """
        return self._volumes_among(self.paths, links)

    def cached_volumes(self, links: Path) -> list[str]:
        """Return those of `volumes` to which QEMU writes through the host's page cache."""
        return self._volumes_among(self.cached_paths, links)

    def _volumes_among(self, paths: tuple[str, ...], links: Path) -> list[str]:
        found = []
        for path in paths:
            # The link itself may be missing, or lead to a device. So resolve only its folder.
            folder, name = os.path.split(path)
            if os.path.realpath(folder) != os.path.realpath(links) or "@" in name:
                continue
            if not NAME_PATTERN.fullmatch(name):
                raise UsageError(
                    f"The disk {path!r} of the guest {self.argument} names no volume.",
                    f"a volume's name is {NAME_RULE}",
                    f"correct the disk's source:  virsh edit {self.argument}",
                )
            if name not in found:
                found.append(name)
        return found


def read_domain(xml: bytes) -> Domain:
    """Parse a domain's XML. Raises UsageError."""
    root = _parse(xml)
    name = _text_of(_children(root, "name"))
    if not name or "/" in name:
        raise _not_a_domain("it has no usable <name>")
    try:
        identity = uuid.UUID(_text_of(_children(root, "uuid")))
    except ValueError:
        raise _not_a_domain("it has no usable <uuid>") from None
    paths = [
        _path_of(source)
        for section_name, disk_name in _DISKS
        for section in _children(root, section_name)
        for disk in _children(section, disk_name)
        for source in disk.getElementsByTagName("source")
    ]
    cached_paths = [
        _path_of(source)
        for devices in _children(root, "devices")
        for disk in _children(devices, "disk")
        if _is_written_through_cache(disk)
        for source in _children(disk, "source")
    ]
    return Domain(
        name=name,
        uuid=str(identity),
        paths=tuple(filter(None, paths)),
        cached_paths=tuple(filter(None, cached_paths)),
        token=_text_of(_tokens(root)),
    )


def _path_of(source: minidom.Element) -> str:
    return source.getAttribute("dev") or source.getAttribute("file")


def _is_written_through_cache(disk: minidom.Element) -> bool:
    if _children(disk, "readonly"):
        return False
    drivers = _children(disk, "driver")
    return not any(driver.getAttribute("cache") in _DIRECT_MODES for driver in drivers)


def with_token(xml: bytes, token: str) -> bytes:
    """Return the XML with `token` in its metadata, in place of any earlier one."""
    root = _parse(xml)
    document = root.ownerDocument
    assert document is not None
    if not _children(root, "metadata"):
        root.appendChild(document.createElement("metadata"))
    metadata = _children(root, "metadata")[0]
    for earlier in _tokens(root):
        metadata.removeChild(earlier)
    element = document.createElementNS(NAMESPACE, "repl:token")
    element.setAttribute("xmlns:repl", NAMESPACE)
    element.appendChild(document.createTextNode(token))
    metadata.appendChild(element)
    return root.toxml().encode()


def _parse(xml: bytes) -> minidom.Element:
    # Unlike ElementTree, minidom keeps the prefixes of other programs' namespaces.
    try:
        document = minidom.parseString(xml)
    except (ExpatError, ValueError, LookupError) as error:
        raise _not_a_domain(str(error)) from None
    root = document.documentElement
    if root is None or root.tagName != "domain":
        raise _not_a_domain("its root is not <domain>")
    return root


def _children(parent: minidom.Element, name: str) -> list[minidom.Element]:
    elements = [each for each in parent.childNodes if isinstance(each, minidom.Element)]
    return [each for each in elements if each.tagName == name]


def _tokens(root: minidom.Element) -> list[minidom.Element]:
    return [
        each
        for metadata in _children(root, "metadata")[:1]
        for each in metadata.childNodes
        if isinstance(each, minidom.Element) and each.namespaceURI == NAMESPACE
    ]


def _text_of(elements: list[minidom.Element]) -> str:
    """Return the text of the first element, or "" if there is none."""
    if not elements:
        return ""
    return "".join(each.data for each in elements[0].childNodes if isinstance(each, minidom.Text))


def _not_a_domain(why: str) -> UsageError:
    return UsageError(
        "The input is not the XML of a libvirt domain.",
        why,
        "compare it with the output of:  virsh dumpxml GUEST",
    )
