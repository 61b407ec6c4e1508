"""Compares the output of commands with the samples on a page."""

import operator
import re


def without_numbers(text):
    """Removes the sizes and times from `text`, together with the spaces that align them."""
    return re.sub(r"[ \t]*\d+(\.\d+)?", " N", text)


def is_similar(output, shown):
    """Returns whether two texts have the same words, and numbers that differ by a factor of at most 3.

    A number of MiB may differ by more, because it is what the kernel has chosen to buffer.
    """
    numbers = [map(float, re.findall(r"\d+(?:\.\d+)?(?!\d| MiB)", text)) for text in [output, shown]]
    are_close = all(max(pair) <= 3 * min(pair) for pair in zip(*numbers))
    return without_numbers(output) == without_numbers(shown) and are_close


def replay(user, session, matches=operator.eq):
    """Runs the commands of a `console` block, and compares their outputs with the block."""
    for command, shown in session:
        output = user.run(command)
        assert matches(output, shown), f"`{command}` printed\n{output}but the page shows\n{shown}"


def wait_for_calls(terminal, sample, between=""):
    """Waits until strace has printed the system calls in `sample`, in that order.

    The results 0 and -1 and a timeout of 0 must be the same, but other numbers and addresses may
    differ. The regular expression `between` matches the lines that may separate two of the calls.
    """

    def pattern(line):
        parts = re.split(r"(0x[0-9a-f]+|(?<![\w-])[1-9]\d*| +)", line)
        parts[::2] = map(re.escape, parts[::2])
        parts[1::2] = [" +" if part.isspace() else r"(?:0x[0-9a-f]+|[1-9]\d*)" for part in parts[1::2]]
        return f"({''.join(parts)}\n)"

    def threads(trace):
        return len(set(re.findall(r"^\[pid +(\d+)", trace, re.M)))

    # The calls in between do not count, because a node also saves its journal on a thread of its own.
    trace = "".join(terminal.wait_for("(?m)^" + between.join(map(pattern, sample.splitlines()))).groups())
    assert threads(trace) == threads(sample), f"strace printed\n{trace}but the page shows other threads:\n{sample}"
