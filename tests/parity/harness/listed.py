"""Describes differences as lines, and matches them against a differences.yaml."""
import re

import yaml


def difference(key, reference, ours):
    return f"{key}: " + " => ".join("(absent)" if value is None else value for value in (reference, ours))


class Listed:
    """The expected differences. `scope` is the key that restricts an entry to some cases."""

    def __init__(self, directory, scope):
        kinds = yaml.safe_load((directory / "differences.yaml").read_text())
        self.scope, self.entries = scope, [dict(entry, kind=kind, seen=set()) for kind in kinds for entry in kinds[kind]]

    def find(self, case, line, state=""):
        applicable = (entry for entry in self.entries if re.fullmatch(entry.get(self.scope, ".*"), case) and re.search(entry.get("when", ""), state))
        return next((entry for entry in applicable if any(re.fullmatch(pattern, line, re.S) for pattern in entry["lines"])), None)

    def report(self, unit):
        """Prints the entries that were observed, and returns a failure message for each other one."""
        for entry in self.entries:
            if entry["seen"]:
                print(f"{entry['kind']} ({len(entry['seen'])} {unit}): {entry['reason']}")
        return [f"listed, but not observed: {entry['reason']}" for entry in self.entries if not entry["seen"]]
