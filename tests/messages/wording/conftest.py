"""The wording of `replctl` is tested against the same fake daemon as its behaviour."""

from tests.cli.conftest import daemon, replctl

__all__ = ["daemon", "replctl"]
