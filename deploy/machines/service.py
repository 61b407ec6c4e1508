"""Follows docs/run.md and docs/troubleshooting.md on machines that have no etcd, etcdctl, kv_etcd or gateway."""

import json

from debian import MEMBERS, members, wait_for_members, wait_for_success
from guide import adapted, blocks
from lab import in_parallel, step

GUIDE = "docs/run.md"
RUNBOOK = "docs/troubleshooting.md"
MARKER = "/run/kvstore-bootstrap"


def commands(heading):
    """Returns the shell blocks in a section of the guide."""
    return blocks(GUIDE, heading)


def with_exports(script):
    """Returns `script` with the reader's variables, and with a timeout that a slow host does not exceed."""
    patient = 'kv_client() { command kv_client --timeout-ms 60000 "$@"; }'
    return f"{commands('Add an application')[0]}{patient}\n{script}"


def operate(lab, script):
    """Runs `script` in the reader's shell on the workstation."""
    return lab.workstation.run(with_exports(script))


def call_as(lab, user, arguments):
    """Runs `kv_client` with the certificate of `user`, and returns its `CompletedProcess`."""
    return lab.workstation.attempt(with_exports(f"kv_client --cert certs/{user}.crt --key certs/{user}.key {arguments}"))


def wait_for_log(machine, text):
    """Waits until the node's current process has logged `text`."""
    current = "_SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID kvstore)"
    wait_for_success(machine, f"journalctl -o cat {current} | grep -F '{text}'")


def install_package(machine):
    machine.run(f"rm /usr/local/bin/etcd*\n{commands('Install')[1]}")
    machine.run("rm /usr/bin/kv_etcd /usr/bin/kv_gateway")


def check_data(lab, greeting):
    """Checks that each node serves the greeting, and that each user has its permissions and no more."""
    wait_for_members(lab)
    for machine in members(lab):
        assert call_as(lab, "app", f"--endpoints {machine.address}:9001 get app/greeting").stdout == f"{greeting}\n"
        machine.run(f"test ! -e {MARKER}; systemctl is-active kvstore-backup.timer")
    assert call_as(lab, "dashboard", "get app/greeting").stdout == f"{greeting}\n"
    assert call_as(lab, "guest", "--user jobs:secret put jobs/1 done").returncode == 0
    for user, arguments in [
        ("app", "put jobs/1 undone"),
        ("dashboard", "put app/greeting changed"),
        ("guest", "get app/greeting"),
        ("guest", "--user jobs:secret get app/greeting"),
    ]:
        assert json.loads(call_as(lab, user, f"--json {arguments}").stdout).get("error") == "forbidden", (user, arguments)


def start_cluster(lab):
    step("installing three nodes")
    distribute, _install, start = commands("Install")
    lab.workstation.run("rm /usr/local/bin/etcd* build/kv_etcd build/kv_gateway")
    lab.workstation.run(adapted(distribute, "make deb\n", ""))
    in_parallel(install_package, members(lab))

    step("interrupting the first start by a crash and by a power failure")
    first, second, third = members(lab)
    for machine in first, second:
        machine.run(f"N={machine.number}\n{start}")
        wait_for_log(machine, "no cluster yet")
    first.run("systemctl kill --signal KILL kvstore")
    second.run("sync")
    second.power_off()
    second.power_on(has_cluster=False)
    third.run(f"N=3\n{start}")
    wait_for_log(second, "this node was started to join an existing cluster")
    for machine in first, third:
        machine.run(f"test -e {MARKER}")
    second.run(f"touch {MARKER}; systemctl restart --no-block kvstore")
    wait_for_members(lab)
    assert json.loads(call_as(lab, "app", "--json put app/early write").stdout).get("error") == "forbidden"

    step("adding three users")
    _exports, add, use = commands("Add an application")
    operate(lab, f"""{add}{use}
        for name in dashboard guest; do kvstore certs certs $name; done
        kv_client user add dashboard --prefix app/ --read-only --no-password
        echo secret | kv_client user add jobs --prefix jobs/ --password-stdin""")
    assert "app" in call_as(lab, "app", "whoami").stdout
    check_data(lab, "hello")


def reboot_and_upgrade(lab):
    for machine in members(lab):
        step(f"rebooting {machine.name}")
        machine.reboot()
        check_data(lab, "hello")
    step("upgrading a node")
    lab.machines[1].run(commands("Upgrade")[0] + "curl -fsS 127.0.0.1:2381/readyz; rm /usr/bin/kv_etcd /usr/bin/kv_gateway")


def replace_machine(lab):
    step("replacing a machine")
    third = lab.machines[3]
    confirm, start = blocks(RUNBOOK, "Replace a node")
    third.replace()
    operate(lab, confirm + "scp build/kvstore_*.deb certs/ca.crt certs/root.* certs/node-3.* 10.0.0.3:")
    install_package(third)
    third.run(start)
    check_data(lab, "hello")


def restore_from(lab, choose_backup):
    """Restores the cluster from the backup that the command `choose_backup` chooses on the first machine."""
    stop, _choose, restore, start, add_others = commands("Restore")
    in_parallel(lambda machine: machine.run(stop), members(lab))
    lab.machines[1].run(f"{choose_backup}\n{restore}")
    in_parallel(lambda machine: machine.run(start), members(lab))
    operate(lab, add_others)


def restore_backup(lab):
    step("restoring the timer's backup after all nodes have started on empty directories")
    operate(lab, "kv_client put app/greeting backed-up")
    lab.machines[1].run(r"""
        systemctl stop kvstore-backup.timer
        rm -f /var/backups/kvstore/*
        touch -d '2 days ago' /var/lib/systemd/timers/stamp-kvstore-backup.timer
        install -D -m 644 <(printf '[Timer]\nRandomizedDelaySec=0\nAccuracySec=1ms\n') /run/systemd/system/kvstore-backup.timer.d/now.conf
        systemctl daemon-reload
        systemctl start kvstore-backup.timer""")
    wait_for_success(lab.machines[1], "ls /var/backups/kvstore/*Z.db")
    operate(lab, "kv_client put app/greeting undone")

    in_parallel(lambda machine: machine.run("systemctl stop kvstore; rm -r /var/lib/kvstore/data"), members(lab))
    in_parallel(lambda machine: machine.reboot(has_cluster=False), members(lab))
    for machine in members(lab):
        wait_for_log(machine, "this node was started to join an existing cluster")
    restore_from(lab, commands("Restore")[1])
    check_data(lab, "backed-up")


def save_last_copy(lab):
    step("saving the only running node after the loss of its directory")
    first, *others = members(lab)
    operate(lab, "kv_client put app/greeting last; kv_client --endpoints 10.0.0.1:9001 get app/greeting")
    in_parallel(lambda machine: machine.run("systemctl stop kvstore; rm -r /var/lib/kvstore/data"), others)
    first.run("rm -r /var/lib/kvstore/data")
    wait_for_log(first, "were deleted, moved or replaced")
    assert "last copy" in first.attempt("kvstore-restore /var/backups/kvstore/*Z.db").stderr

    [save] = blocks(RUNBOOK, "KvstoreDataDirectoryLost")
    operate(lab, f"{save}gzip node-1.db; scp node-1.db.gz 10.0.0.1:")
    restore_from(lab, "exec 3< <(zcat node-1.db.gz); backup=/dev/fd/3")
    check_data(lab, "last")


def count_commands():
    """Returns the number of commands from a checkout to the application's user. One in a loop counts once."""
    script = "".join(commands("Install") + commands("Add an application")[:2])
    lines = script.replace("\\\n", "").splitlines()
    return sum(not (line == "done" or line.endswith("; do")) for line in lines)


def service(lab):
    """Runs kvstore from the package, with users, through reboots, a restore and the loss of every directory."""
    in_parallel(lab.boot, MEMBERS)
    start_cluster(lab)
    reboot_and_upgrade(lab)
    replace_machine(lab)
    restore_backup(lab)
    save_last_copy(lab)
    step(f"the guide takes {count_commands()} commands to a secured cluster with one application's user")


PARTS = [service]
