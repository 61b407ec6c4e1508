"""The README's example, and the service."""

import re
from pathlib import Path

from conftest import Run, Servers

from kvstore import Client

PACKAGE = Path(__file__).parent.parent


def test_example_of_the_readme(run: Run, tmp_path: Path) -> None:
    readme = (PACKAGE.parent / "README.md").read_text()
    [example] = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    assert re.fullmatch(r"1 \d+", run(f"os.chdir('{tmp_path}')\n{example}").finish())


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
