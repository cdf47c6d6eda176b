"""What the driver makes of a request's fields."""

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.config.constants import NAME_PATTERN
from repl.csi import arguments, protocol
from repl.csi.calls import CallFailed
from tests.support.csi import BLOCK, EXT4, XFS

MIB, GIB = 1 << 20, 1 << 30


def request(method, **fields):
    return protocol.classes_of(method)[0](**fields)


def outcome(function, *given):
    try:
        return function(*given)
    except CallFailed as failure:
        return failure.status.name


@pytest.mark.parametrize(
    ("required", "limit", "least", "expected"),
    [
        (0, 0, 0, GIB),
        (1, 0, 0, MIB),
        (10**9, 0, 0, 1000001536),
        (0, 5 * MIB + 1, 0, 5 * MIB),
        (2 * MIB, 2 * MIB, 0, 2 * MIB),
        (2 * MIB, 0, 8 * MIB, 8 * MIB),
        (2 * MIB, 4 * MIB, 8 * MIB, "OUT_OF_RANGE"),
        (2 * MIB + 1, 2 * MIB + 2, 0, "OUT_OF_RANGE"),
        (1 << 62, 0, 0, "OUT_OF_RANGE"),
        (-1, 0, 0, "INVALID_ARGUMENT"),
        (2 * MIB, MIB, 0, "INVALID_ARGUMENT"),
    ],
)
def test_size_is_the_smallest_in_the_range(required, limit, least, expected):
    wanted = {"required_bytes": required, "limit_bytes": limit}
    wanted = request("CreateVolume", capacity_range=wanted).capacity_range
    assert outcome(arguments.size_in, wanted, least, GIB) == expected


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [
        ([EXT4], "ext4"),
        ([EXT4, XFS], "xfs"),
        ([EXT4, BLOCK], ""),
        *(([EXT4 | {"access_mode": {"mode": mode}}], "ext4") for mode in (2, 6, 7)),
        *(([EXT4 | {"access_mode": {"mode": mode}}], "INVALID_ARGUMENT") for mode in (0, 3, 4, 5)),
        ([BLOCK | {"access_mode": {"mode": 2}}], "INVALID_ARGUMENT"),
        ([EXT4 | {"mount": {"mount_flags": ["noatime", "ro,helper=x"]}}], "INVALID_ARGUMENT"),
        ([{"access_mode": {"mode": 1}}], "INVALID_ARGUMENT"),
        ([EXT4 | {"mount": {"fs_type": "ntfs"}}], "INVALID_ARGUMENT"),
        ([XFS, EXT4 | {"mount": {"fs_type": "ext4"}}], "INVALID_ARGUMENT"),
    ],
)
def test_capabilities_decide_the_filesystem(capabilities, expected):
    given = request("CreateVolume", volume_capabilities=capabilities).volume_capabilities
    assert outcome(arguments.filesystem_for, given) == expected


@pytest.mark.parametrize(
    "parameters",
    [
        {"start": "command:/bin/true"},
        {"start+": "unit:x"},
        {"snapshot_before": "/bin/true"},
        {"snapshot_after": "/bin/true"},
        {"snapshot_dir": "/etc"},
        {"backup": "{}"},
        {"cache\nstart": "device"},
        *({"cache": f"direct{end}start=device"} for end in "\n\r\x0b\x1c\x85\u2028"),
        {"cache": ""},
        {"mirrors": "3"},
        *({"replicas": count} for count in ("1", "4", "three", " 3")),
    ],
)
def test_no_parameter_is_unknown_or_names_a_program(parameters):
    assert outcome(arguments.settings_of, parameters) == "INVALID_ARGUMENT"


def test_every_parameter_is_a_setting_of_a_volume():
    values = [
        "true",
        "writeback",
        "false",
        "false",
        "true",
        "true",
        "1G",
        "10M",
        "60",
        "2G",
        "24",
        "far",
        "1h",
        "10M",
        "7",
        "10",
        "redundancy",
        "500",
        "50M",
        "strict",
        "3",
    ]
    names = [each.replace("PERIOD", "daily") for each in arguments.PARAMETERS]
    parameters = dict(zip(names, values, strict=True)) | {"csi.storage.k8s.io/pvc/name": "a"}
    settings = keys.edited("r0", {}, arguments.settings_of(parameters))
    keys.check(VolumeEntry(1, "r0", MIB, (), settings), [])
    assert keys.replicas_in("r0", arguments.settings_of(parameters), 2) == 3
    assert settings["backup"]["keep"] == {"daily": 7} and settings["cache"] == "writeback"


def test_any_name_becomes_a_name_of_its_own():
    kept = "pvc-0b7f7c2e-9d1a-4a53-8d8e-2f5a3c1b9e77"
    given = [kept, "a" * 128, "a" * 127, "../x", "-x", "ü", "a@b", "a b", "a\n"]
    names = list(map(arguments.own_name, given))
    assert names[0] == kept and len(set(names)) == len(given)
    assert all(map(NAME_PATTERN.fullmatch, names))


def test_a_deletion_between_pages_skips_nothing():
    entries = {name: {"name": name} for name in "dbca"}
    first = arguments.page_of(entries, request("ListVolumes", max_entries=2))
    del entries["a"], entries["b"]
    rest = arguments.page_of(entries, request("ListVolumes", starting_token=first["next_token"]))
    assert [each["name"] for each in first["entries"] + rest["entries"]] == list("abcd")
    assert not rest["next_token"]
