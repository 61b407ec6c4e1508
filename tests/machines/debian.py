"""Follows docs/operating/deploy/debian.md, and makes the machines fail in between."""

import json
from contextlib import contextmanager

from guide import adapted, blocks
from lab import TIMEOUT_SECONDS, fetched, in_parallel, step, wait_until

NODES = 1, 2, 3
CLIENT = 5
MEMORY_LIMIT_BYTES = 256 << 20
UNITS = "kvstore kv-gateway kvstore-backup.timer"


def commands(heading):
    """Returns the shell blocks in a section of the guide."""
    return blocks("deploy/debian.md", heading)


def install_cluster(lab, gateways=True):
    """Installs a cluster on the running machines 1 to 3, and waits until it serves. It has no keys.

    The workstation's `certs` has `gateway-1.pem` to `gateway-3.pem`, even if `gateways` is false.
    """
    step("installing three nodes")
    script = adapted(commands("Starting a cluster")[0], "make deb\n", "")
    if not gateways:
        for number in NODES:
            script = adapted(script, f" --gateway certs/gateway-{number}.pem", "")
    lab.workstation.run(script)
    wait_for_nodes(lab)
    if gateways:
        in_parallel(wait_for_gateway, nodes(lab))


def install_local_gateway(lab, machine):
    """Starts a gateway on the loopback of `machine`, and leaves a client's `ca.crt` and `app.pem` in /root."""
    step(f"installing a gateway on {machine.name}")
    script = "".join(commands("Adding a gateway")[:2])
    for prefix in "gateway-", "app-", "root@10.0.0.":
        script = adapted(script, f"{prefix}{CLIENT}", f"{prefix}{machine.number}")
    lab.workstation.run(script)
    machine.run(f"cp app-{machine.number}.pem app.pem")
    wait_for_gateway(machine)


def nodes(lab):
    return [lab.machines[number] for number in NODES]


def wait_for_success(machine, script):
    wait_until(f"`{script}` to succeed on {machine.name}", lambda: machine.run(script) is not None)


def wait_for_nodes(lab):
    for machine in nodes(lab):
        wait_for_success(machine, "curl -fsSk https://127.0.0.1:9001/readyz")


def wait_for_gateway(machine):
    wait_for_success(machine, "curl -fsSk https://127.0.0.1:2379/readyz")


def with_exports(script):
    """Returns `script` with the variables that the guide's reader has exported on the workstation."""
    return "\n".join([*(block.splitlines()[0] for block in commands("Checking the cluster")), script])


def operate(lab, script):
    """Runs `script` in the reader's shell on the workstation."""
    return lab.workstation.run(with_exports(script))


def etcdctl(arguments):
    """Returns the command with which the application calls its machine's gateway."""
    command = adapted(commands("Adding a gateway")[2].strip(), "get greeting", arguments)
    return f"{command} --dial-timeout 60s --command-timeout 60s"


def leader(lab):
    def find():
        probe = "curl -fsSk 'https://127.0.0.1:9001/readyz?leader'"
        return next((machine for machine in nodes(lab) if machine.attempt(probe).returncode == 0), None)

    return wait_until("a leader", find)


def process_of(machine, unit):
    pid = int(machine.run(f"systemctl show -P MainPID {unit}"))
    assert pid, f"{unit} is not running on {machine.name}"
    return pid


@contextmanager
def application(lab, key):
    """Writes `key` again and again through the client's gateway. No write may fail, be lost or be applied twice.

    Yields a function that waits until a new write has succeeded.
    """
    client = lab.machines[CLIENT]
    client.run("rm -f stop; : >acknowledged")
    writer = client.start(f"until [ -e stop ]; do {etcdctl(f'put {key} value')} >>acknowledged; sleep 0.1; done")

    def count():
        assert not writer.poll(), "a write failed"
        return client.path("acknowledged").read_text().count("OK")

    def wait_for_write():
        # The next acknowledgement may belong to a write that was committed earlier.
        goal = count() + 2
        wait_until("a write", lambda: count() >= goal)

    wait_for_write()
    yield wait_for_write
    wait_for_write()
    client.write("stop", "")
    writer.wait(TIMEOUT_SECONDS)
    assert json.loads(client.run(etcdctl(f"get {key} -w json")))["kvs"][0]["version"] == count()


def check_gateways(lab):
    """Checks that etcd's tools find the three public gateways, and not the one on the client's loopback."""

    def healthy():
        reports = json.loads(operate(lab, "etcdctl endpoint health --cluster -w json"))
        return sorted(report["endpoint"] for report in reports if report["health"])

    expected = [f"https://{machine.address}:2379" for machine in nodes(lab)]
    wait_until("three healthy gateways", lambda: healthy() == expected)


def check_installation(lab):
    step("checking the installation")
    client = lab.machines[CLIENT]
    check_gateways(lab)
    operate(lab, "".join(commands("Checking the cluster")) + "etcdutl snapshot status snapshot.db")
    assert client.run(commands("Adding a gateway")[2]) == "greeting\nhello\n"
    assert client.run("ss -Hltn 'sport = :2379' | awk '{ print $4 }'") == "127.0.0.1:2379\n"
    anonymous = client.run("""curl -sSk https://127.0.0.1:2379/v3/kv/range -d '{"key": "Z3JlZXRpbmc="}'""")
    assert "certificate" in anonymous and "kvs" not in anonymous, anonymous
    for machine in lab.machines.values():
        assert not machine.run("find /tmp /run -name '*.pem' -o -name bootstrap.env")


def reboot_and_cut_power(lab):
    with application(lab, "failures") as wait_for_write:
        step("rebooting the leader's machine")
        leader(lab).reboot()
        wait_for_nodes(lab)
        step("cutting the power of the leader's machine")
        machine = leader(lab)
        machine.power_off()
        wait_for_write()
        machine.power_on()
        wait_for_nodes(lab)

    step("cutting the power of all machines")
    client = lab.machines[CLIENT]
    client.run(etcdctl("put last write"))
    in_parallel(lambda machine: machine.power_off(), [client, *nodes(lab)])
    # The client's gateway must start although no node is running yet.
    client.power_on()
    in_parallel(lambda machine: machine.power_on(), nodes(lab))
    wait_for_nodes(lab)
    wait_for_gateway(client)
    assert client.run(etcdctl("get last")) == "last\nwrite\n"
    for machine in nodes(lab):
        assert machine.run(f"systemctl is-active {UNITS}") == "active\n" * 3


def replace_machine(lab):
    step("replacing a machine")
    with application(lab, "replacement") as wait_for_write:
        lab.machines[3].replace()
        operate(lab, "".join(commands("Replacing a machine")))
        # Without node 1, a write needs the new node's vote.
        lab.machines[1].run("systemctl stop kvstore")
        wait_for_write()
        lab.machines[1].run("systemctl start kvstore")
    wait_for_nodes(lab)
    check_gateways(lab)


def restore(lab):
    step("restoring a backup while the gateways run")
    first, client = lab.machines[1], lab.machines[CLIENT]
    gateways = {machine: process_of(machine, "kv-gateway") for machine in [client, *nodes(lab)]}
    first.run(commands("Taking backups")[0])
    client.run(etcdctl("put greeting undone"))
    stop, restore_first, start, add_others = commands("Restoring the cluster")
    in_parallel(lambda machine: machine.run(stop), nodes(lab))
    first.run(restore_first)
    in_parallel(lambda machine: machine.run(start), nodes(lab))
    operate(lab, add_others)
    wait_for_nodes(lab)
    in_parallel(wait_for_gateway, gateways)
    assert client.run(etcdctl("get greeting")) == "greeting\nhello\n"
    client.run(etcdctl("put greeting restored"))
    check_gateways(lab)
    assert all(process_of(machine, "kv-gateway") == pid for machine, pid in gateways.items())


def limit_memory(lab):
    step("writing without a pause under a memory limit")
    for machine in nodes(lab):
        machine.run(adapted(commands("Limiting memory")[0], "4G", str(MEMORY_LIMIT_BYTES)))
        wait_for_nodes(lab)
        limit = machine.run("cat /sys/fs/cgroup/memory/system.slice/kvstore.service/memory.limit_in_bytes")
        assert int(limit) == MEMORY_LIMIT_BYTES
    # This node falls behind, so that a snapshot is sent and received under the limit too.
    lab.machines[3].run("systemctl stop kvstore")

    # Each run sends twice the limit, and does not slow down when writes are rejected.
    value_bytes = 64 << 10
    count = 2 * MEMORY_LIMIT_BYTES // value_bytes
    bench = f"build/kv_client bench --clients 4 --pipeline 8 --value-bytes {value_bytes} --count {count}"
    # Overwriting a few keys grows only the history and the log, so every write must succeed.
    operate(lab, f"{bench} --keys 100")
    lab.machines[3].run("systemctl start kvstore")
    filling = lab.workstation.attempt(with_exports(f"{bench} --keys 1000000"))
    assert filling.returncode == 1 and "quota" in filling.stdout + filling.stderr, filling

    # The full cluster must stay ready, and serve reads and deletes, although the writer keeps trying.
    writer = lab.workstation.start(with_exports(f"until [ -e stop ]; do {bench} --keys 1000000 &>/dev/null || true; done"))
    wait_for_success(lab.workstation, "pgrep -x kv_client")
    wait_for_nodes(lab)
    client = lab.machines[CLIENT]
    assert client.run(etcdctl("get last")) == "last\nwrite\n"
    client.run(etcdctl("del --prefix bench/"))
    lab.workstation.write("stop", "")
    writer.wait(TIMEOUT_SECONDS)

    client.run(etcdctl("del --prefix bench/"))
    wait_for_success(client, etcdctl(f"put large $(printf %{value_bytes}s | tr ' ' x)"))
    for machine in nodes(lab):
        process_of(machine, "kvstore")
        assert machine.run("systemctl show -P NRestarts kvstore") == "0\n", f"the node on {machine.name} was killed"


def keep_etcds_certificates(lab):
    step("serving and renewing certificates that only root can read")
    machine, pki = lab.machines[1], "/etc/kubernetes/pki/etcd"
    for name in "ca", "server", "healthcheck-client":
        machine.run(f"kubeadm init phase certs etcd-{name} --kubernetes-version $(kubeadm version -o short)")
    operate(lab, f"scp certs/gateway-1.pem {machine.address}:")
    machine.run(adapted(commands("Keeping etcd's certificates")[0], "--now", "--now --force"))
    machine.reboot()
    gateway = process_of(machine, "kv-gateway")
    login = f"--cert {pki}/healthcheck-client.crt --key {pki}/healthcheck-client.key"
    wait_for_success(machine, f"etcdctl --endpoints https://127.0.0.1:2379 --cacert {pki}/ca.crt {login} get last")

    machine.run("kubeadm certs renew etcd-server")
    served = f"openssl s_client -connect 127.0.0.1:2379 {login} | openssl x509"
    wait_for_success(machine, f"{served} | cmp - {pki}/server.crt")
    assert process_of(machine, "kv-gateway") == gateway
    assert machine.run(f"stat -c %U:%G:%a {pki}/server.key") == "root:root:600\n"
    assert machine.run("stat -c %U:%G:%a /run/kv-gateway-certificates/KEY_FILE") == "root:kvstore-gateway:640\n"


def debian(lab):
    """Installs the package, and survives reboots, power failures, a lost machine, a restore and a memory limit."""
    in_parallel(lab.boot, [*NODES, CLIENT])
    install_cluster(lab)
    install_local_gateway(lab, lab.machines[CLIENT])
    check_installation(lab)
    reboot_and_cut_power(lab)
    replace_machine(lab)
    restore(lab)
    limit_memory(lab)
    keep_etcds_certificates(lab)


def install_previous_release(lab):
    """Installs nodes and gateways as the guide of 0.1.0 did, and edits their settings."""
    step("installing 0.1.0")
    [package] = fetched("previous-package").glob("kvstore_0.1.0_*.deb")
    addresses = " ".join(machine.address for machine in nodes(lab))
    lab.workstation.copy_in(package)
    lab.workstation.run(f"dpkg --extract {package.name} old; old/usr/bin/kvstore certs init prod {addresses}")

    def install(machine):
        number, address = machine.number, machine.address
        lab.workstation.run(f"""
            old/usr/bin/kvstore certs gateway {address} --name gateway-{number}
            scp {package.name} certs/node-{number}.pem certs/gateway-{number}.pem {address}:""")
        machine.run(f"""
            apt install ./{package.name}
            rm {package.name}
            kvstore-setup node node-{number}.pem {addresses}
            kvstore-setup gateway gateway-{number}.pem {address} {addresses}
            echo KVSTORE_NODE_HTTP=127.0.0.1:9101 >>/etc/kvstore/node.env
            echo KVSTORE_NODE_UPGRADE_AFTER_SECS=1 >>/etc/kvstore/node.env
            systemctl enable --now {UNITS}""")

    in_parallel(install, nodes(lab))
    wait_for_nodes(lab)


def debian_upgrade(lab):
    """Upgrades from the package of 0.1.0, one machine at a time, while an application writes."""
    in_parallel(lab.boot, [*NODES, CLIENT])
    install_previous_release(lab)
    install_local_gateway(lab, lab.machines[CLIENT])
    version = operate(lab, "build/kvstore --version").split()[1]

    def members():
        return json.loads(operate(lab, "build/kv_client --json member list"))

    assert [member["version"] for member in members()["members"]] == ["0.1.0"] * 3
    with application(lab, "upgrade") as wait_for_write:
        lab.machines[1].run(commands("Taking backups")[0])
        first_leader = leader(lab)
        for machine in sorted(nodes(lab), key=lambda machine: machine is first_leader):
            step(f"upgrading {machine.name}")
            operate(lab, f"scp build/kvstore_*.deb {machine.address}:")
            machine.run(commands("Upgrading")[0])
            wait_for_nodes(lab)
            in_parallel(wait_for_gateway, nodes(lab))
            wait_for_write()
            # The edited setting still applies, and the file that the operator forgot is gone.
            machine.run("kvstore probe 127.0.0.1:9101/livez; test ! -e /run/kvstore/bootstrap.env")
        wait_until("the new cluster version", lambda: version.startswith(members()["level"]))
    check_gateways(lab)


PARTS = [debian, debian_upgrade]
