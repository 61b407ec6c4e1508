"""Reads the code blocks of a Markdown page, and keeps track of those that a test has taken."""

import re

FENCED_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.M | re.S)
# tests/quick/repository/quotations.rs checks these blocks.
QUOTATION = re.compile(r"^<!-- \{\{#include [^\n]*\n```rust\n.*?^```$", re.M | re.S)
# This matches a block as well, so that a comment in a block is not mistaken for a heading.
BLOCK_OR_HEADING = re.compile(FENCED_BLOCK.pattern + r"|^#+ ([^\n]*)", re.M | re.S)


class Page:
    """A page whose code blocks are all fenced.

    The language of a block says what it holds: `sh` has one command per line, `console` has commands
    after a `$` and their output, and `text` has only output.
    """

    def __init__(self, path):
        self.path = path
        text = QUOTATION.sub("", path.read_text())
        self.prose = FENCED_BLOCK.sub("", text)
        other = re.search(r"^(    |\t|.*```|.*~~~).*", self.prose, re.M)
        assert not other, f"{path}: put this block between unindented ``` fences: {other[0]}"

        # Maps a heading to the languages and texts of the blocks below it.
        self.remaining = {}
        heading = None
        for language, block, new_heading in BLOCK_OR_HEADING.findall(text):
            if new_heading:
                heading = new_heading
            else:
                self.remaining.setdefault(heading, []).append((language, block))

    def take(self, heading, language):
        """Returns the text of the next block in `language` below `heading`. The caller must test it."""
        blocks = self.remaining.get(heading, [])
        for index, (found, text) in enumerate(blocks):
            if found == language:
                del blocks[index]
                return text
        raise AssertionError(f"{self.path}: expected another `{language}` block below {heading!r}")

    def take_all(self, heading, language):
        """Takes all blocks in `language` below `heading`, and returns their texts."""
        count = sum(found == language for found, _ in self.remaining[heading])
        return [self.take(heading, language) for _ in range(count)]

    def commands(self, heading):
        """Takes the next `sh` block below `heading`, and returns its commands."""
        return self.take(heading, "sh").splitlines()

    def session(self, heading):
        """Takes the next `console` block below `heading`, and returns each command with its output."""
        before, *steps = re.split(r"^\$ ", self.take(heading, "console"), flags=re.M)
        assert not before, f"{self.path}: a `console` block must start with `$ `: {before}"
        return [step.split("\n", 1) for step in steps]

    def prose_below(self, heading):
        """Returns the text between `heading` and the next heading, in one line and without blocks."""
        return " ".join(self.prose.split(f"# {heading}\n")[1].split("\n#")[0].split())

    def inline_code(self):
        """Returns the set of texts that stand between backticks outside blocks."""
        return set(re.findall(r"`([^`]+)`", " ".join(self.prose.split())))

    def ensure_all_taken(self):
        """Fails if a block was not tested."""
        for heading, blocks in self.remaining.items():
            assert not blocks, (
                f"{self.path}: no test checks this block below {heading!r}. "
                f"Add it to tests/tools/walkthrough/run.\n{blocks[0][1]}"
            )
