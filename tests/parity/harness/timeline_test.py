"""Tests of timeline.py. `make test` runs them from tests/tidy."""
import unittest

import timeline

REFERENCE = "10 a started|11 a probe|13 a probe|14 a Ready=True, phase=Running|15 b started"
# A description, our timeline, and the differences with a tolerance of one second.
ROWS = [
    ("the same", REFERENCE, []),
    ("another origin, and delays that add up", "50 a started|51.9 a probe|54.8 a probe|56.7 a Ready=True, phase=Running|57 b started", []),
    ("subjects are independent", "1 b started|10 a started|11 a probe|13 a probe|14 a Ready=True, phase=Running", []),
    ("events that are not selected", REFERENCE + "|16 a deleted", []),
    ("simultaneous events in any order", "10 a started|11 a probe|13 a probe|14 a phase=Running|14.1 a Ready=True|15 b started", []),
    ("too early", "10 a started|11 a probe|11.5 a probe|12.5 a Ready=True, phase=Running|15 b started",
     ["a: from 'probe' to 'probe' #2 took 0.5 s, but 2.0 s on the reference"]),
    ("too late", "8 a started|11 a probe|13 a probe|14 a Ready=True, phase=Running|15 b started",
     ["a: from 'started' to 'probe' took 3.0 s, but 1.0 s on the reference"]),
    ("another order within the tolerance", "11 a probe|11 a started|13 a probe|14 a Ready=True, phase=Running|15 b started",
     ["a: 'probe' came before 'started', but after it on the reference"]),
    ("a repetition", REFERENCE + "|16 a started", ["a: 'started' #2 did not happen on the reference"]),
    ("a missing subject", REFERENCE.rpartition("|")[0], ["b: 'started' happened only on the reference"]),
]


def parse(text):
    return timeline.parse(text.replace("|", "\n"))


class Timelines(unittest.TestCase):
    def test_events_are_compared_by_order_and_with_a_tolerance(self):
        for description, ours, expected in ROWS:
            with self.subTest(description):
                self.assertEqual(timeline.differences(parse(REFERENCE), parse(ours), ["started|probe", r"\w+=\w+"], 1), expected)

    def test_a_pattern_must_match_a_whole_event(self):
        self.assertEqual(timeline.unmatched(parse(REFERENCE), ["probe", "start", "Ready=.*"]), ["start"])


unittest.main()
