"""Follows etcd/docs/debian.md, and makes the machines fail in between."""

import json
from contextlib import contextmanager

from guide import adapted, blocks
from lab import TIMEOUT_SECONDS, fetched, in_parallel, step, wait_until

MEMBERS = 1, 2, 3
CLIENT = 5
MEMORY_LIMIT_BYTES = 256 << 20
ETCDCTL_TIMEOUTS = "ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s"
KV_CLIENT = "build/kv_client --endpoints $ETCDCTL_ENDPOINTS --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY"


def commands(heading):
    """Returns the shell blocks in a section of the guide."""
    return blocks("etcd/docs/debian.md", heading)


def members(lab):
    """Returns the machines of the three members."""
    return [lab.machines[number] for number in MEMBERS]


def install_members(lab, machines):
    """Issues certificates and installs a member on each of `machines`, but starts none."""
    distribute, install, _start = commands("Starting a cluster")
    numbers = " ".join(str(machine.number) for machine in machines)
    lab.workstation.run(adapted(adapted(distribute, "make deb\n", ""), "1 2 3", numbers))
    in_parallel(lambda machine: machine.run(f"N={machine.number}\n{install}"), machines)


def install_cluster(lab):
    """Installs a cluster with users on the running machines 1 to 3, and writes the guide's greeting."""
    step("installing three members")
    install_members(lab, members(lab))
    for machine in members(lab):
        machine.run(commands("Starting a cluster")[2])
    wait_for_members(lab)
    operate(lab, commands("Checking the cluster")[1] + commands("Adding users")[0])


def install_local_gateway(lab, machine):
    """Starts a gateway on the loopback of `machine`, and leaves `ca.crt`, `app.crt` and `app.key` in /root."""
    step(f"installing a gateway on {machine.name}")
    distribute, install, _use = commands("Adding a gateway")
    lab.workstation.run(adapted(distribute, f"root@10.0.0.{CLIENT}", f"root@{machine.address}"))
    machine.run(install)
    wait_for_gateway(machine)


def wait_for_success(machine, script):
    wait_until(f"`{script}` to succeed on {machine.name}", lambda: machine.run(script) is not None)


def wait_for_members(lab):
    for machine in members(lab):
        wait_for_success(machine, "systemctl is-active kvstore; curl -fsS 127.0.0.1:2381/readyz")


def wait_for_gateway(machine):
    wait_for_success(machine, "curl -fsS --cacert ca.crt --cert app.crt --key app.key https://127.0.0.1:2379/readyz")


def with_exports(script):
    """Returns `script` with the variables that the guide's reader has exported on the workstation."""
    return f"{commands('Checking the cluster')[0]}export {ETCDCTL_TIMEOUTS}\n{script}"


def operate(lab, script):
    """Runs `script` in the reader's shell on the workstation."""
    return lab.workstation.run(with_exports(script))


def etcdctl(arguments):
    """Returns the command with which the application calls its machine's gateway."""
    return f"{ETCDCTL_TIMEOUTS} " + adapted(commands("Adding a gateway")[2].strip(), "get /app/greeting", arguments)


def statuses(lab, settings=""):
    """Returns the status of each member, by its machine. The commands in `settings` can select other endpoints."""
    responses = json.loads(operate(lab, f"{settings}\netcdctl endpoint status -w json"))
    return {machine: response["Status"] for machine, response in zip(members(lab), responses, strict=True)}


def leader(lab, settings=""):
    """Returns the leader's machine. All members must be running."""

    def find():
        found = statuses(lab, settings).items()
        return next((machine for machine, status in found if status.get("leader") == status["header"]["member_id"]), None)

    return wait_until("a leader", find)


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


def check_access(lab):
    """Checks that the application can read its key through the gateway, and that it can do no more."""
    client = lab.machines[CLIENT]
    assert client.run(etcdctl("get /app/greeting")) == "/app/greeting\nhello\n"
    assert "permission denied" in client.attempt(etcdctl("put /other value")).stderr
    assert client.run("ss -Hltn 'sport = :2379' | awk '{ print $4 }'") == "127.0.0.1:2379\n"


def reboot_and_cut_power(lab):
    with application(lab, "/app/failures") as wait_for_write:
        step("rebooting the leader's machine")
        leader(lab).reboot()
        wait_for_members(lab)
        step("cutting the power of the leader's machine")
        machine = leader(lab)
        machine.power_off()
        wait_for_write()
        machine.power_on()
        wait_for_members(lab)

    step("cutting the power of all machines")
    client = lab.machines[CLIENT]
    client.run(etcdctl("put /app/last write"))
    in_parallel(lambda machine: machine.power_off(), [client, *members(lab)])
    # The client's gateway must start although no member is running yet.
    client.power_on()
    in_parallel(lambda machine: machine.power_on(), members(lab))
    wait_for_members(lab)
    wait_for_gateway(client)
    assert client.run(etcdctl("get /app/last")) == "/app/last\nwrite\n"
    for machine in members(lab):
        machine.run("systemctl is-active kvstore-backup.timer")


def replace_machine(lab):
    step("replacing a machine")
    first, _, third = members(lab)
    readd, start = commands("Replacing a machine")
    with application(lab, "/app/replacement") as wait_for_write:
        third.replace()
        operate(lab, readd)
        install_members(lab, [third])
        third.run(start)
        # Without the first member, a write needs the new member's vote.
        first.run("systemctl stop kvstore")
        wait_for_write()
        first.run("systemctl start kvstore")


def upgrade_members(lab):
    """Upgrades to the package on each member's machine, one machine at a time."""
    step("upgrading the members")
    with application(lab, "/app/upgrade"):
        for machine in members(lab):
            before = machine.run("systemctl show -P MainPID kvstore")
            machine.run(commands("Upgrading")[0])
            assert machine.run("systemctl show -P MainPID kvstore") != before


def restore_from(lab, choose_backup):
    """Restores the stopped cluster from the backup that the command `choose_backup` chooses."""
    first, *others = members(lab)
    _choose, _stop, restore_first, add_others, start_others = commands("Restoring the cluster")
    first.run(f"{choose_backup}\n{restore_first}")
    operate(lab, add_others)
    in_parallel(lambda machine: machine.run(start_others), others)
    wait_for_members(lab)


def restore(lab):
    step("restoring a backup")
    first, client = lab.machines[1], lab.machines[CLIENT]
    first.run(commands("Taking backups")[0] + "etcdutl snapshot status /var/backups/kvstore/*.db")
    client.run(etcdctl("put /app/greeting undone"))
    choose_backup, stop, *_ = commands("Restoring the cluster")
    in_parallel(lambda machine: machine.run(stop), members(lab))
    restore_from(lab, choose_backup)
    client.run("systemctl restart kv-gateway")
    wait_for_gateway(client)
    check_access(lab)


def limit_memory(lab):
    step("writing without a pause under a memory limit")
    for machine in members(lab):
        machine.run(adapted(commands("Limiting memory")[0], "4G", str(MEMORY_LIMIT_BYTES)))
        limit = machine.run("cat /sys/fs/cgroup/memory/system.slice/kvstore.service/memory.limit_in_bytes")
        assert int(limit) == MEMORY_LIMIT_BYTES
    # This member falls behind, so that a snapshot is sent and received under the limit too.
    lab.machines[3].run("systemctl stop kvstore")

    # Each run sends twice the limit, and does not slow down when writes are rejected.
    value_bytes = 64 << 10
    count = 2 * MEMORY_LIMIT_BYTES // value_bytes
    bench = f"{KV_CLIENT} bench --keep --clients 4 --pipeline 8 --value-bytes {value_bytes} --count {count}"
    # Overwriting a few keys grows only the history and the log, so every write must succeed.
    operate(lab, f"{bench} --keys 100")
    lab.machines[3].run("systemctl start --no-block kvstore")
    filling = lab.workstation.attempt(with_exports(f"{bench} --keys 1000000"))
    assert filling.returncode == 1 and "quota" in filling.stdout + filling.stderr, filling

    # The full cluster must stay ready, and serve reads and deletes, although the writer keeps
    # trying.
    writer = lab.workstation.start(with_exports(f"until [ -e stop ]; do {bench} --keys 1000000 &>/dev/null || true; done"))
    wait_for_success(lab.workstation, "pgrep -x kv_client")
    wait_for_members(lab)
    client = lab.machines[CLIENT]
    assert client.run(etcdctl("get /app/last")) == "/app/last\nwrite\n"
    operate(lab, "etcdctl del --prefix bench/")
    lab.workstation.write("stop", "")
    writer.wait(TIMEOUT_SECONDS)

    operate(lab, "etcdctl del --prefix bench/")
    wait_for_success(client, etcdctl(f"put /app/large $(printf %{value_bytes}s | tr ' ' x)"))
    for machine in members(lab):
        restarts = machine.run("systemctl is-active --quiet kvstore; systemctl show -P NRestarts kvstore")
        assert restarts == "0\n", f"the member on {machine.name} was killed"


def debian(lab):
    """Installs the package, and survives reboots, power failures, a lost machine, a restore and a memory limit."""
    in_parallel(lab.boot, [*MEMBERS, CLIENT])
    install_cluster(lab)
    install_local_gateway(lab, lab.machines[CLIENT])
    check_access(lab)
    reboot_and_cut_power(lab)
    replace_machine(lab)
    upgrade_members(lab)
    restore(lab)
    limit_memory(lab)


def debian_upgrade(lab):
    """Upgrades to the package of an imaginary next release, one machine at a time, under writes."""
    in_parallel(lab.boot, [*MEMBERS, CLIENT])
    client = lab.machines[CLIENT]
    [package] = fetched("next-package").glob("kvstore_*.deb")
    lab.workstation.copy_in(package)
    lab.workstation.run(f"mkdir new; mv {package.name} new")
    install_cluster(lab)
    install_local_gateway(lab, client)
    old_version = client.run("kvstore --version")

    for machine in [*members(lab), client]:
        machine.run("rm kvstore_*.deb")
        lab.workstation.run(f"scp new/kvstore_*.deb {machine.address}:")
    upgrade_members(lab)
    step("upgrading the gateway")
    client.run(commands("Upgrading")[0])
    wait_for_gateway(client)
    for machine in [*members(lab), client]:
        assert machine.run("kvstore --version") != old_version, f"{machine.name} still has {old_version}"
    check_access(lab)


PARTS = [debian, debian_upgrade]
