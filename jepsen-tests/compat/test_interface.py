"""The check of the interface accepts only the differences that the changelog names."""

import unittest

from interface import unnamed

OLD = {"commands": {"get": ["--raw"], "put": ["--raw"]}, "metrics": {"node": ["borough_reads"]}}
NEW = {"commands": {"get": [], "put": ["--raw", "--ttl"]}, "metrics": {"node": ["borough_writes"]}}
DIFFERENCES = ["commands > get > --raw is gone", "metrics > node > borough_reads is gone", "commands > put > --ttl is new"]
NAMES = "- `borough get` loses `--raw`.\n- `borough_reads` is gone.\n- `borough put\n  --ttl 1h` is new.\n"


def refused(changelog: str) -> list[str]:
    return [fault.split(",")[0] for fault in unnamed(OLD, NEW, f"# Changelog\n\n## 0.8\n\n{changelog}")]


class Changelog(unittest.TestCase):
    def test_named_differences_pass(self) -> None:
        assert refused(NAMES) == []

    def test_an_earlier_release_does_not_count(self) -> None:
        assert refused(f"Nothing.\n\n## 0.7\n\n{NAMES}") == DIFFERENCES

    def test_other_commands_longer_names_and_prose_do_not_count(self) -> None:
        assert refused("- `put --raw`\n- `get`\n- `put --ttl-max`\n- borough_reads\n") == DIFFERENCES
