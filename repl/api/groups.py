"""What a volume's status says about the other volumes of its service."""

from __future__ import annotations

from repl.api.schema import VolumeStatus
from repl.messages.steps import Step


def fork_of(volume: VolumeStatus) -> str:
    """Return a text that changes whenever the replica's data may go back in time, or "".

    It has the id of the backups' fork, and after a rollback or a restore also `/OVERWRITE_ID`.
    """
    if (line := volume.get("line")) is None:
        return ""
    overwrite_id = volume.get("overwrite_id")
    return f"{line['id']}/{overwrite_id}" if overwrite_id else line["id"]


def start_step(volume: VolumeStatus) -> Step:
    """Return the advice for services that an operator has stopped. It accepts a group's data."""
    words = "check that all its volumes are of one instant, then" if volume.get("group") else ""
    return Step(words, f"replctl services start {volume['name']}")


def promotion_warning(volume: VolumeStatus) -> str:
    """Return what a forced promotion of this volume means for its group, or ""."""
    if (group := volume.get("group")) is None:
        return ""
    name, leader = volume["name"], group["leader"]
    others = " and ".join(each for each in (leader, *group["mounted"]) if each != name)
    return (
        f"The service that uses {name} also uses {others}. If it waits, check that these "
        f"volumes still fit together before you run `replctl services start {leader}`."
    )


def overwrite_warnings(volume: VolumeStatus) -> tuple[str, ...]:
    """Return what to know before this volume alone is rolled back, or restored in place."""
    if (group := volume.get("group")) is None:
        return ()
    name = volume["name"]
    others = " and ".join(each for each in (group["leader"], *group["mounted"]) if each != name)
    return (
        f"This changes only the volume {name}, and its service also uses {others}. All of them "
        f"must be at the same instant before the services of {group['leader']} start.",
    )
