"""Compares the timelines of two sides.

A timeline has lines of `SECONDS SUBJECT EVENT[, EVENT...]` in the order in which they happened. The events of one
line are simultaneous. Each subject, usually a pod, is compared separately, because pods do not wait for each other.
"""
import collections, itertools, re

Event = collections.namedtuple("Event", "line seconds subject text")


def parse(text):
    lines = (line.split(" ", 2) for line in text.splitlines())
    return [Event(line, float(seconds), subject, text) for line, (seconds, subject, texts) in enumerate(lines) for text in texts.split(", ")]


def describe(events):
    lines = (list(group) for _, group in itertools.groupby(events, lambda event: event.line))
    return [f"{line[0].seconds - events[0].seconds:7.2f} s  {line[0].subject}: {', '.join(event.text for event in line)}" for line in lines]


def unmatched(events, patterns):
    """Returns the patterns that select nothing, and would therefore make a comparison pass for no reason."""
    return [pattern for pattern in patterns if not select(events, [pattern])]


def select(events, patterns):
    """Returns the matching events of each subject, by a name that also counts repetitions."""
    subjects, counts = collections.defaultdict(dict), collections.Counter()
    for event in events:
        if any(re.fullmatch(pattern, event.text) for pattern in patterns):
            count = counts[event.subject, event.text] = counts[event.subject, event.text] + 1
            subjects[event.subject][f"'{event.text}'" + (f" #{count}" if count > 1 else "")] = event
    return subjects


def differences(reference, ours, patterns, tolerance_s):
    reference, ours = select(reference, patterns), select(ours, patterns)
    return [f"{subject}: {line}" for subject in sorted({*reference, *ours}) for line in compare(reference[subject], ours[subject], tolerance_s)]


def compare(reference, ours, tolerance_s):
    yield from (f"{name} happened only on the reference" for name in reference if name not in ours)
    yield from (f"{name} did not happen on the reference" for name in ours if name not in reference)
    common = [name for name in reference if name in ours]
    for first, second in itertools.combinations(common, 2):
        if reference[first].line < reference[second].line and ours[first].line > ours[second].line:
            yield f"{second} came before {first}, but after it on the reference"
    # Each interval is compared separately, so that small delays do not add up and a large one is reported once.
    for first, second in zip(common, common[1:]):
        expected_s, actual_s = (side[second].seconds - side[first].seconds for side in (reference, ours))
        if abs(actual_s - expected_s) > tolerance_s:
            yield f"from {first} to {second} took {actual_s:.1f} s, but {expected_s:.1f} s on the reference"
