"""Finds the commands in the guides, so that the tests run what a reader would type."""

import re

from lab import ROOT

BLOCK_OR_HEADING = re.compile(r"^```(\w*)\n(.*?)^```$|^#+ ([^\n]+)", re.MULTILINE | re.DOTALL)


def blocks(page, heading, language="sh"):
    """Returns the code blocks in `language` between `heading` and the next heading of `page`, a path from the root.

    Fails if there are none, so that a test cannot pass without running anything.
    """
    found, section = [], None
    for block_language, block, title in BLOCK_OR_HEADING.findall((ROOT / page).read_text()):
        if title:
            section = title
        elif (section, block_language) == (heading, language):
            found.append(block)
    assert found, f"{page} has no {language} block under {heading!r}"
    return found


def adapted(commands, old, new):
    """Replaces `old` by `new`, where the guide asks its reader to do so. Fails if `commands` no longer contain `old`."""
    assert old in commands, f"{old!r} is not in the guide's commands:\n{commands}"
    return commands.replace(old, new)
