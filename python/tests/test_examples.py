"""The examples of the README and the manual, and the service."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from conftest import KV_CLIENT, ROOT, Program, Run, Servers, free_address

from kvstore import Client

PACKAGE = Path(__file__).parent.parent


def examples(page: str) -> list[str]:
    text = (PACKAGE.parent / page).read_text()
    # A test of its own runs each file that a page includes.
    return re.findall(r"(?<!-->\n)^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)


def test_example_of_the_readme(run: Run, tmp_path: Path) -> None:
    [example] = examples("README.md")
    assert re.fullmatch(r"1 \d+", run(f"os.chdir('{tmp_path}')\n{example}").finish())


def test_examples_of_the_manual(run: Run, tmp_path: Path) -> None:
    addresses: set[str] = set()
    while len(addresses) < 3:
        addresses.add(free_address())
    program = "".join(examples("docs/use.md"))
    program = re.sub(r"127.0.0.1:900\d", lambda _: addresses.pop(), program)
    failover = (
        "import kvstore.testing\n"
        "with kvstore.testing.Cluster() as cluster:\n"
        "    test_write_survives_a_failover(cluster)\n"
    )
    output = run(f"os.chdir('{tmp_path}')\n{program}{failover}").finish()
    assert output.splitlines() == ["b'shop/colour' b'blue'", "b'red'", "ticket 1", "order 1"]


def test_table_of_calls_has_every_call_and_a_reason_for_each_gap() -> None:
    text = (ROOT / "docs/reference/calls.md").read_text()
    rows = [line.split("|")[2:6] for line in text.splitlines() if line.startswith("| ")][1:]
    assert all(bool(gap.strip()) == (" - " in cells) for *cells, gap in rows)
    shell, rust, python = (
        {name for row in rows for name in re.findall(r"`(\w+)", row[column])} for column in range(3)
    )
    usage = subprocess.check_output([KV_CLIENT, "--help"], text=True)
    assert shell == set(re.findall(r"^  ([a-z]+)  ", usage, re.MULTILINE)) - {"generate", "help"}
    source = (ROOT / "crates/client/src/blocking/mod.rs").read_text()
    settings = {"connect", "on_retryable_error", "set_member_refresh", "set_timeout", "set_tls"}
    assert rust == set(re.findall(r"(?:pub | {8})fn (\w+)", source)) - settings
    assert python == {name for name in dir(Client) if not name.startswith("_")}


def test_counter_of_the_service_is_exact_through_twelve_kills(
    run: Run, servers: Servers, client: Client
) -> None:
    client.put("config/pause", "0.002")
    service = run((PACKAGE / "examples/service.py").read_text())
    lines = []
    for kill in range(12):
        # Skip ahead to the present, so that each kill meets a service that is writing.
        target = int(client.get("invoices") or 0) + 5
        while f"invoice {target}" not in lines:
            lines.append(service.line())
            assert lines[-1], "the service has ended"
        leader = servers.leader()
        victim = [leader, leader % 3 + 1, leader, (leader + 1) % 3 + 1][kill % 4]
        servers.programs[victim].kill()
        servers.start(victim)
    client.put("config/stop", "")
    lines += service.finish().splitlines()
    invoices = [int(line.split()[1]) for line in lines if line.startswith("invoice")]
    assert invoices == list(range(1, int(client.get("invoices") or 0) + 1))


@pytest.mark.slow
def test_service_continues_after_an_outage(tmp_path: Path) -> None:
    code = (PACKAGE / "examples/service.py").read_text()
    servers = Servers(tmp_path)
    run = Run(servers)
    try:
        servers.start(1, 2, 3)
        service = run(code.replace("Client()", "Client(timeout=1)"))
        wait_for_line(service, lambda line: line.startswith("invoice"))
        for id in (2, 3):
            servers.programs[id].kill()
        # The second error is that of a campaign.
        for _ in range(2):
            wait_for_line(service, lambda line: not line.startswith("invoice"))
        servers.start(2, 3)
        wait_for_line(service, lambda line: line.startswith("invoice"))
    finally:
        for program in [*run.programs, *servers.programs.values()]:
            program.kill()


def wait_for_line(program: Program, is_wanted: Callable[[str], bool]) -> None:
    for line in iter(program.line, ""):
        if is_wanted(line):
            return
    raise AssertionError("the program has ended")
