"""Cuts the power of a node's machine, and measures what etcd's Go client notices in each layout."""

import json
import subprocess
import time

import debian
from lab import ROOT, TIMEOUT_SECONDS, in_parallel, print_table, shell, step

ETCD_PORT = 12379
LOOPBACK = ["https://127.0.0.1:2379"]
MAX_STALL_SECONDS = 1
# In the comparison, sessions last long enough for the client's keepalive to save them.
LONG_TTL_SECONDS, LONG_OUTAGE_SECONDS = 20, 25
SHORT_TTL_SECONDS, SHORT_OUTAGE_SECONDS = 3, 6


class Load:
    """A run of load.go on `machine`. It has begun when the constructor returns."""

    def __init__(self, machine, endpoints, ttl_seconds, has_keepalive=False):
        options = f"-key load-{id(self)} -ttl {ttl_seconds} -keepalive={has_keepalive} -cacert ca.crt -cert app.pem"
        command = f"./load {options} {' '.join(endpoints)}"
        self.process = machine.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.process.stdout.readline() == "ready\n", f"`{command}` did not start"

    def finish(self):
        """Ends the run, and returns its report."""
        return json.loads(self.process.communicate(timeout=TIMEOUT_SECONDS)[0])


def columns(report):
    return {
        "failed calls": f"{report['FailedCalls']} of {report['Calls']}",
        "longest call": f"{report['LongestCall']:.2f} s",
        "longest watch stall": f"{report['LongestStall']:.2f} s",
        "lost sessions": f"{report['LostSessions']} of {report['Sessions']}",
    }


def is_hidden(report):
    """Returns whether the clients got what the README promises with a gateway on their loopback."""
    return report["FailedCalls"] == report["LostSessions"] == 0 and report["LongestStall"] <= MAX_STALL_SECONDS


def urls(machines, port):
    return [f"https://{machine.address}:{port}" for machine in machines]


def make_leader(lab, machine):
    if debian.leader(lab) is not machine:
        debian.operate(lab, f"build/kv_client transfer {machine.number}")


def start_etcd(lab, client, leader):
    """Starts etcd beside the nodes, with the gateways' certificates and with its leader on the machine `leader`."""
    machines = debian.nodes(lab)
    peers = ",".join(f"{machine.name}=http://{machine.address}:2380" for machine in machines)
    for machine, url in zip(machines, urls(machines, ETCD_PORT)):
        peer = f"http://{machine.address}:2380"
        machine.run(f"""systemd-run --unit etcd --collect etcd --name {machine.name} --data-dir /var/lib/etcd \
            --initial-cluster {peers} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
            --listen-client-urls {url} --advertise-client-urls {url} \
            --cert-file /etc/kvstore/gateway.pem --key-file /etc/kvstore/gateway.pem""")
    etcdctl = f"etcdctl --cacert ca.crt --endpoints {','.join(urls(machines, ETCD_PORT))}"
    debian.wait_for_success(client, f"{etcdctl} endpoint health")
    members = json.loads(client.run(f"{etcdctl} member list -w json"))["members"]
    client.run(f"{etcdctl} move-leader {next(member['ID'] for member in members if member['name'] == leader.name):x}")


def compare_layouts(lab, client):
    """Puts all layouts through the same power failure, so that the host's noise affects them equally."""
    step("starting etcd beside the nodes")
    machines, leader = debian.nodes(lab), debian.leader(lab)
    start_etcd(lab, client, leader)
    layouts = {"loopback gateway": LOOPBACK, "shared gateways": urls(machines, 2379), "etcd": urls(machines, ETCD_PORT)}
    cases = [(layout, has_keepalive) for layout in layouts for has_keepalive in (False, True)]
    loads = in_parallel(lambda case: Load(client, layouts[case[0]], LONG_TTL_SECONDS, case[1]), cases)
    # Starting etcd and the six loads can pause a node for long enough to cause an election.
    make_leader(lab, leader)

    step(f"cutting the power of the machine with both leaders for {LONG_OUTAGE_SECONDS} s")
    leader.power_off()
    time.sleep(LONG_OUTAGE_SECONDS)
    reports = dict(zip(cases, in_parallel(Load.finish, loads)))
    print_table([
        {"layout": layout, "keepalive": "yes" if has_keepalive else "no", **columns(report)}
        for (layout, has_keepalive), report in reports.items()
    ])
    # The other layouts must notice, or this test would also pass with a power failure that closes connections.
    for (layout, _), report in reports.items():
        assert is_hidden(report) == (layouts[layout] is LOOPBACK), f"the README is wrong about the layout {layout!r}"

    in_parallel(lambda machine: machine.run("pkill -KILL -x etcd"), [machine for machine in machines if machine.pid])
    leader.power_on()
    debian.wait_for_nodes(lab)


def fail_each_machine(lab, client):
    """Cuts and restores the power of each follower's machine, and then of the leader's."""
    leader, rows, reports = debian.leader(lab), [], []
    for machine in sorted(debian.nodes(lab), key=lambda machine: machine is leader):
        make_leader(lab, leader)
        role = "leader" if machine is leader else "follower"
        step(f"cutting the power of {machine.name} for {SHORT_OUTAGE_SECONDS} s, with sessions of {SHORT_TTL_SECONDS} s")
        load = Load(client, LOOPBACK, SHORT_TTL_SECONDS)
        machine.power_off()
        time.sleep(SHORT_OUTAGE_SECONDS)
        machine.power_on()
        debian.wait_for_nodes(lab)
        reports.append(load.finish())
        rows.append({"power failure of": f"{machine.name} ({role})", **columns(reports[-1])})
    print_table(rows)
    assert all(map(is_hidden, reports)), "the clients of a loopback gateway noticed a power failure"


def power(lab):
    """A gateway on the client's loopback hides the power failure of any node's machine."""
    step("booting four machines, and building the Go client")
    *_, client = in_parallel(lab.boot, [*debian.NODES, debian.CLIENT])
    source = ROOT / "tests/machines/load.go"
    shell(f"GO111MODULE=off GOPATH=/usr/share/gocode CGO_ENABLED=0 go build -o {client.path('load')} '{source}'")
    debian.install_cluster(lab)
    debian.install_local_gateway(lab, client)
    compare_layouts(lab, client)
    fail_each_machine(lab, client)


PARTS = [power]
