"""Follows the four steps of docs/learning/small-node.md, first as written and then with each edit."""

import contextlib
import re

from outputs import replay, wait_for_calls


def follow(user, page):
    ensure_no_solution_is_shown(user, page)
    [build] = page.commands("Tutorial, part 2: the small node")
    user.run(build)
    for step in [links, election, log_and_sync, retried_write]:
        step(user, page)


def ensure_no_solution_is_shown(user, page):
    """Fails if the page shows a line that the patch of one of its exercises removes."""
    text = page.path.read_text()
    for patch in re.findall(r"^patch -p1 < (.*)", text, re.M):
        # A shorter line, such as a closing brace, gives nothing away.
        for line in re.findall(r"^- +(\S.{20,})", (user.clone / patch).read_text(), re.M):
            assert line not in text, f"{page.path} shows a line of the solution in {patch}: {line}"


def broken(user, page, heading):
    """Returns a context in which the sources have the edit in the `diff` block below `heading`."""
    path = re.search(r"Break it.*?\]\(\.\./\.\./(.+?)\)", page.prose_below(heading))[1]
    lines = page.take(heading, "diff").splitlines()
    old, new = ([line[1:] for line in lines if line[0] != other] for other in "+-")
    # The page leaves out the indentation.
    indentation = re.search(f"( *){re.escape(old[0])}", (user.clone / path).read_text())
    assert indentation, f"{path} does not contain `{old[0]}`"
    return user.edit(path, *(f"\n{indentation[1]}".join(side) for side in [old, new]))


def log_pattern(lines):
    """Returns a regular expression for consecutive log lines, which the page shows without their prefix."""
    return "".join(rf"\[.*\] {re.escape(line)}\n" for line in lines)


def wait_for_any(terminals, sample):
    """Waits until these nodes know the second leader, and checks that one has logged `sample`."""
    for terminal in terminals:
        terminal.wait_for(r"leader id=.* term=(?!1\n)")
    # After a split vote, a later term has the election.
    pattern = log_pattern(sample.splitlines()).replace("term=2", r"term=\d+")
    logs = "".join(terminal.output() for terminal in terminals)
    assert re.search(pattern, logs), f"no node has logged\n{sample}Their logs are:\n{logs}"


@contextlib.contextmanager
def cluster(user, commands):
    """Starts a node with each command, and yields their terminals once all of them know the leader."""
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(user.start(command)) for command in commands]
        for node in nodes:
            node.wait_for("leader id=1")
        yield nodes


def links(user, page):
    def experiment():
        lines = page.take(heading, "text").splitlines()
        with user.start(first) as node, contextlib.ExitStack() as peer:
            for count, line in enumerate(lines, 1):
                if line.endswith("Up"):
                    peer.enter_context(user.start(second))
                elif line.endswith("Down"):
                    peer.close()
                node.wait_for("^" + log_pattern(lines[:count]))

    heading = "1. Links between peers"
    first, second = page.commands(heading)
    experiment()
    with broken(user, page, heading):
        experiment()


def election(user, page):
    heading = "2. An election"
    commands = page.commands(heading)
    with cluster(user, commands) as (leader, *followers):
        leader.wait_for(log_pattern(page.take(heading, "text").splitlines()))
        leader.close()
        wait_for_any(followers, page.take(heading, "text"))
    with broken(user, page, heading), cluster(user, commands) as nodes:
        wait_for_any(nodes, page.take(heading, "text"))


def log_and_sync(user, page):
    def crash():
        user.run(reset)
        with user.start(crash_once):
            replay(user, page.session(heading))

    heading = "3. The log and its sync"
    reset, traced = page.commands(heading)
    user.run(reset)
    with user.start(traced) as node:
        replay(user, page.session(heading))
        wait_for_calls(node, page.take(heading, "text"))
    with user.start(traced):
        replay(user, page.session(heading))
    reset, crash_once = page.commands(heading)
    crash()
    with broken(user, page, heading):
        crash()


def retried_write(user, page):
    def experiment():
        user.run(reset)
        with cluster(user, commands) as (leader, *_):
            replay(user, writes)
            leader.close()
            replay(user, page.session(heading))

    heading = "4. A retried write"
    [reset] = page.commands(heading)
    commands = page.commands(heading)
    writes = page.session(heading)
    experiment()
    with broken(user, page, heading):
        experiment()
