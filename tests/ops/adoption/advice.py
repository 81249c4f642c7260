"""Read and apply the advice in the output of `harness adopt`."""

import re

#: The author's answer for each task that calls the network.
ANSWERS = {"refresh": "If it is safe to repeat:", "redeem": "If it is not safe to repeat:"}


def read_advice(report, task):
    """Return the lines under a task's `change`, or only those under its author's answer."""
    section = re.search(rf"^{task} \(.*?^    change    (.*?)\n(?! {{14}})", report, re.MULTILINE | re.DOTALL)[1]
    section = re.sub(r"(?m)^ {14}", "", section) + "\n"
    if task in ANSWERS:
        section = re.sub(r"(?m)^  ", "", re.search(rf"{ANSWERS[task]}\n((?:  .*\n)+)", section)[1])
    return section


def apply_diff(source, advice):
    for removed, added in re.findall(r"(?m)^((?:-.*\n)*)((?:\+.*\n)+)", advice.replace("'", '"')):
        old, new = (re.sub(r"(?m)^.", "", lines) for lines in (removed, added))
        assert not old or source.count(old) == 1, old
        source = source.replace(old, new, 1)
    return source
