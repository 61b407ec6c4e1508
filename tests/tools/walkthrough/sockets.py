"""Follows the course in docs/learning/course as a student would, who solves each exercise in turn."""

import contextlib
import re

from outputs import wait_for_calls, without_numbers
from page import Page

FOLDER = "docs/learning/course"


def set_programs(user):
    """Gives the user the programs that the first page of the tutorial asks for."""
    prose = Page(user.clone / FOLDER / "README.md").prose_below("What you need")
    user.set_programs(*re.findall(r"`(\w+)`", re.search(r"you need Linux with [^.]*", prose)[0]))


def follow(user):
    set_programs(user)
    with contextlib.ExitStack() as solved:
        for path in sorted((user.clone / FOLDER).glob("*.md")):
            page = Page(path)
            if path.name[0].isdigit():
                step(user, page, path.name[0], solved)
            elif path.name == "README.md":
                for command in page.commands("How a step works"):
                    user.run(command)
            page.ensure_all_taken()


def step(user, page, number, solved):
    """Runs the blocks of a page in order. After the section "Exercise", puts the solution in place
    until the exit stack `solved` closes."""
    path = f"examples/course/exercises/step{number}.rs"
    check = f"cargo run -qp course -- check {number}"
    has_failed = False
    for heading in re.findall(r"^#+ (.*)", page.prose, re.M):
        if heading == "Watch the system calls":
            trace(user, page, heading)
        elif heading.startswith("Break it"):
            old, new = re.search(r"replace `(.+?)` with `(.+?)`", page.prose_below(heading), re.I).groups()
            with rewritten(user.clone / path, old, new):
                assert check in sessions(user, page, heading), f"{page.path}: the edit breaks nothing"
        else:
            has_failed |= check in sessions(user, page, heading)
        if heading == "Exercise":
            assert has_failed, f"{page.path} does not show the unfinished step failing"
            solution = (user.clone / path.replace("exercises", "solutions")).read_text()
            solved.enter_context(user.edit(path, (user.clone / path).read_text(), solution))
            user.run(check)


@contextlib.contextmanager
def rewritten(source, old, new):
    """Replaces `old` in `source` for a while. Unlike `User.edit`, this keeps earlier edits."""
    text = source.read_text()
    assert text.count(old) == 1, f"{source} must contain `{old}` once"
    source.write_text(text.replace(old, new))
    try:
        yield
    finally:
        source.write_text(text)


def sessions(user, page, heading):
    """Runs the `console` blocks below `heading`, and returns the commands that failed as shown."""
    failed = []
    while any(language == "console" for language, _ in page.remaining.get(heading, [])):
        for command, shown in page.session(heading):
            output = user.run(command, status=1 if "FAILED" in shown else 0)
            is_same = without_numbers(output) == without_numbers(shown)
            assert is_same, f"`{command}` printed\n{output}but the page shows\n{shown}"
            if "FAILED" in shown:
                failed.append(command)
    return failed


def trace(user, page, heading):
    build, serve = page.commands(heading)
    user.run(build)
    with user.start(serve) as server:
        server.wait_for("listening on")
        user.run("; ".join(page.commands(heading)))
        wait_for_calls(server, page.take(heading, "text"))
