"""A volume's PersistentVolumeClaim in Kubernetes, and the PersistentVolume that binds the two.

Entries, kept replicas and backups store it as the text NAMESPACE/NAME,USE,ACCESS_MODE.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from repl.messages.errors import UsageError

DRIVER_NAME: Final = "csi.repl-nbd"
MEMBER_KEY: Final = f"{DRIVER_NAME}/member"
BLOCK: Final = "block"
ONE_NODE: Final = "ReadWriteOnce"
ONE_POD: Final = "ReadWriteOncePod"

_LABEL: Final = "[a-z0-9](?:[-a-z0-9]*[a-z0-9])?"
_NAME: Final = rf"{_LABEL}(?:\.{_LABEL})*"
_TEXT: Final = re.compile(
    r"(?=[^/]{1,63}/[^,]{1,253}(?:,|$))"
    rf"({_LABEL})/({_NAME})(?:,(ext4|xfs|{BLOCK}))?(?:,({ONE_NODE}|{ONE_POD}))?"
)


class Pvc(NamedTuple):
    """`str` gives the stored text."""

    namespace: str
    name: str
    #: The filesystem, or BLOCK.
    use: str
    access_mode: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name},{self.use},{self.access_mode}"


def parse(text: str, use: str = "", access_mode: str = ONE_NODE) -> Pvc | None:
    """Return None unless the text is valid. The arguments stand for the parts that it lacks."""
    if (match := _TEXT.fullmatch(text)) is None or not (match[3] or use):
        return None
    return Pvc(match[1], match[2], match[3] or use, match[4] or access_mode)


def completed(text: str, former: str, filesystem: str) -> str:
    """Return an operator's text as it is stored. "" stays "". Raises UsageError."""
    old = parse(former)
    new = parse(text, old.use, old.access_mode) if old else parse(text, filesystem)
    if text and new is None:
        why = "Kubernetes would not accept these names, or what follows them is not known"
        raise UsageError(
            f"{text[:400]!r} cannot be the volume's claim.",
            "it is not known how a pod uses the volume" if parse(text, BLOCK) else why,
            f"write NAMESPACE/NAME,USE or NAMESPACE/NAME,USE,{ONE_POD}. USE is ext4, xfs or block",
        )
    return str(new or "")


def to_json(text: str) -> dict[str, str] | None:
    """Return `pvc` of a listing."""
    return found._asdict() if (found := parse(text)) else None


def persistent_volume(volume: dict[str, Any], reclaim_policy: str) -> dict[str, Any]:
    """Return the object that reserves a listed volume for its claim.

    It names no class, because Kubernetes compares none for a reserved volume.
    """
    name, claim = volume["name"], Pvc(**volume["pvc"])
    is_member = {"key": MEMBER_KEY, "operator": "In", "values": ["true"]}
    filesystem = {} if claim.use == BLOCK else {"fsType": claim.use}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name if re.fullmatch(_NAME, name) else f"repl-{volume['id']}",
            # The provisioner deletes only the volumes that it takes for its own.
            "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER_NAME},
        },
        "spec": {
            "capacity": {"storage": f"{volume['size_bytes'] // 1024}Ki"},
            "accessModes": [claim.access_mode],
            "volumeMode": "Filesystem" if filesystem else "Block",
            "persistentVolumeReclaimPolicy": reclaim_policy,
            "claimRef": {"namespace": claim.namespace, "name": claim.name},
            "csi": {"driver": DRIVER_NAME, "volumeHandle": name} | filesystem,
            "nodeAffinity": {
                "required": {"nodeSelectorTerms": [{"matchExpressions": [is_member]}]}
            },
        },
    }
