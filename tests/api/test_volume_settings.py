"""`replctl set` takes what `replctl get` prints, for every key, and no secret is printed."""

from __future__ import annotations

import json
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.api.volume_settings import describe_settings
from repl.cluster.catalogue.model import keys
from repl.config.files import FileContents
from repl.config.key_index import settable_keys
from repl.health.cluster_view import settings_lines
from repl.messages.errors import UsageError
from repl.messages.settings import value_text

#: A value for every key that differs from its default.
EVERYTHING = {
    "preallocate": True,
    "alone": "ask",
    "resync_rate_limit": "100 MB/s",
    "resync_priority": "redundancy",
    "iops_limit": 500,
    "bandwidth_limit": "100M",
    "undo_size": 0,
    "snapshots": {"hourly": 24, "daily": 7},
    "snapshot_size": "1.5GiB",
    "snapshot_dir": '/srv/it\'s "here"\u00a0# ä',
    "snapshot_before": "/usr/local/bin/freeze",
    "snapshot_after": ["/usr/local/bin/thaw"],
    "backup": {
        "store": "2024",
        "every": "6h",
        "keep": {"last": 3},
        "rate_limit": "10M",
        "read_back_percent": 0.5,
    },
    "clients": ["true", "a b"],
    "export": "any",
    "spin": False,
    "lane": False,
    "cache": "writeback",
    "wide_intents": False,
    "digests": False,
    "read_check": "off",
    "writers": "one",
    "prefer": "inf",
    "serve_after_outage_s": 90.5,
    "start": [
        {"service": "mount:/srv/db", "options": "noatime,discard", "start_timeout_s": 30},
        "ip:10.0.0.9/24 dev eth0",
        {"service": "command:/usr/local/bin/app", "monitor": True},
    ],
}
SECRETS = {
    "snapshot_before": ["/usr/local/bin/freeze", "-p", "hunter2"],
    "start": [
        {"service": "mount:/srv/db", "options": "noatime,passphrase=hunter2"},
        "command:/usr/local/bin/app --login hunter2",
        {"service": "command:/usr/local/bin/other hunter2", "monitor": True},
    ],
}
TWINS = {"start": ["command:/bin/app hunter2", "command:/bin/app other"]}


def rows(table, pending=None, *, in_catalogue=True):
    found = describe_settings(table, pending or {}, in_catalogue=in_catalogue)
    return {each["key"]: each for each in found}


def words(table):
    return [f"{key}={each['text']}" for key, each in rows(table).items()]


def meaning(table):
    contents = FileContents("/")
    settings = keys._parsed("db", table, contents)
    assert not contents.problems
    return settings


def test_the_sample_sets_every_key():
    is_set = {key for key, each in rows(EVERYTHING).items() if each["is_set"]}
    assert is_set == {each.name for each in settable_keys()} - {"replicas"}


@pytest.mark.parametrize("source", [EVERYTHING, {}], ids=["everything", "defaults"])
@pytest.mark.parametrize("target", [EVERYTHING, {}], ids=["everything", "defaults"])
def test_set_gives_any_volume_the_settings_that_get_prints(source, target):
    assert meaning(keys.edited("db", target, words(source))) == meaning(source)


@pytest.mark.parametrize("table", [EVERYTHING, SECRETS, TWINS, {}])
def test_setting_any_one_printed_value_changes_nothing(table):
    for word in words(table):
        assert meaning(keys.edited("db", table, [word])) == meaning(table), word


def test_set_takes_the_settings_that_list_prints():
    printed = shlex.split("\n".join(settings_lines(EVERYTHING)))
    assert meaning(keys.edited("db", {}, printed)) == meaning(EVERYTHING)


@given(st.text(min_size=1) | st.from_regex(r"[0-9a-fA-Fxobeinf_.:+TZ-]{1,8}", fullmatch=True))
def test_any_text_comes_back_as_that_text(text):
    printed = value_text(text)
    assert printed.isprintable()
    assert keys.edited("db", {}, [f"prefer={printed}"]) == {"prefer": text}


def test_no_secret_is_printed():
    found = rows(SECRETS)
    assert "hunter2" not in json.dumps(found)
    assert {key for key, each in found.items() if each["is_redacted"]} == SECRETS.keys()


def test_an_edited_list_keeps_the_secrets_of_its_entries():
    edited = rows(SECRETS)["start"]["text"].replace("[{", '["unit:new", {', 1)
    found = keys.edited("db", SECRETS, [f"start={edited}"])
    assert found["start"] == ["unit:new", *SECRETS["start"]]


def test_an_entry_is_removed_by_its_printed_form():
    found = keys.edited("db", SECRETS, ["start-=command:/usr/local/bin/app [removed]"])
    assert found["start"] == [SECRETS["start"][0], SECRETS["start"][2]]


@pytest.mark.parametrize(
    ("table", "change"),
    [
        ({}, 'snapshot_before=["/usr/local/bin/freeze", "[removed]"]'),
        (SECRETS, 'snapshot_before=["/usr/local/bin/other", "[removed]"]'),
        (TWINS, 'start=["command:/bin/app [removed]"]'),
    ],
)
def test_a_secret_that_the_volume_lacks_or_has_twice_is_not_guessed(table, change):
    with pytest.raises(UsageError):
        keys.edited("db", table, [change])


def test_services_need_a_restart_only_in_a_volume_of_the_files():
    assert not rows({})["start"]["needs_restart"]
    assert rows({}, in_catalogue=False)["start"]["needs_restart"]


def test_a_key_names_the_nodes_where_it_waits():
    found = rows({}, {"beta": ["cache"], "alpha": ["cache", "spin"]})
    assert found["cache"]["pending_on"] == ["alpha", "beta"]
    assert found["lane"]["pending_on"] == []


@pytest.mark.parametrize(
    ("change", "nearest"),
    [
        ("cahce=direct", "cache"),
        ("Cache=direct", "cache"),
        ("cahce=", "cache"),
        ("resync-rate-limit=1M", "resync_rate_limit"),
        ("iops=5", "iops_limit"),
        ("every=1h", "backup.every"),
        ("backup.evry=1h", "backup.every"),
        ("zzz=1", "volumes"),
    ],
)
def test_an_unknown_key_is_refused_with_the_nearest(change, nearest):
    with pytest.raises(UsageError) as refusal:
        keys.edited("db", {}, [change])
    assert refusal.value.next_step.endswith(f"replctl explain {nearest}")


def test_a_key_of_a_newer_release_can_be_removed():
    assert keys.edited("db", {"future": 1}, ["future="]) == {}
