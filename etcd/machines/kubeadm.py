"""Follows etcd/docs/kubeadm.md, with kubelets and real pods."""

import json
import re
from base64 import b64decode
from contextlib import contextmanager

import debian
import kubernetes
from api_load import clients_of, longest_gap
from guide import blocks
from lab import in_parallel, print_table, step, wait_until

STALL_LIMIT_SECONDS = 1
# Each API server keeps a key here, with a lease of 15 seconds.
API_SERVER_LEASES = "/registry/masterleases/"
PKI = "/etc/kubernetes/pki/etcd"
LOGIN = f"--cacert {PKI}/ca.crt --cert {PKI}/healthcheck-client.crt --key {PKI}/healthcheck-client.key"
LOCAL_ETCDCTL = f"etcdctl --endpoints https://127.0.0.1:2379 {LOGIN} --dial-timeout 60s --command-timeout 60s"
# The programs in the pods that every control plane runs, except for etcd.
PROGRAMS = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "busybox httpd"]
# These programs exit if they cannot renew their leases for 10 seconds.
LEASE_HOLDERS = ["kube-controller-manager", "kube-scheduler"]


def commands(heading, language="sh"):
    """Returns the code blocks in a section of the guide."""
    return blocks("etcd/docs/kubeadm.md", heading, language)


def deploy(name, machines):
    """Starts a web server on each machine, which takes the controller manager, the scheduler and every kubelet."""
    container = {"name": name, "image": kubernetes.BUSYBOX, "args": ["httpd", "-f", "-h", "/etc"]}
    pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
    spec = {"selector": {"matchLabels": {"app": name}}, "template": pod}
    daemon_set = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name}, "spec": spec}
    machines[0].run(f"kubectl create -f - <<<'{json.dumps(daemon_set)}'")
    all_ready = f"jsonpath={{.status.numberReady}}={len(machines)}"
    machines[0].run(f"kubectl wait daemonset/{name} --for {all_ready} --timeout -1s")


def pod_processes(machine):
    """Returns the pid and program of each pod's process, except for etcd's. The pods' status could be out of date."""
    pattern = rf"^ *(\d+) (?:\S*/)?({'|'.join(PROGRAMS)}|coredns) "
    processes = machine.run("ps -o pid,args --width 60 --ppid $(pgrep -d , containerd-shim)")
    return set(re.findall(pattern, processes, re.MULTILINE))


def wait_for_control_plane(machine):
    """Waits until the machine runs all of its pods, and its API server is ready."""
    wait_until("all pods", lambda: {name for _, name in pod_processes(machine)} >= {*PROGRAMS}, interval=1)
    debian.wait_for_success(machine, "curl -fsSk https://127.0.0.1:6443/readyz")


@contextmanager
def no_restarts(machines, except_for=()):
    """Checks that no pod on `machines` restarts, other than etcd's and those of the programs in `except_for`."""
    before = [pod_processes(machine) for machine in machines]
    yield
    # Until it has renewed its lease, a controller manager or scheduler may still be about to exit.
    wait_for_renewals(machines[0])
    for machine, processes in zip(machines, before):
        exited = {(pid, name) for pid, name in processes - pod_processes(machine) if name not in except_for}
        assert not exited, f"processes of pods on {machine.name} have exited: {exited}"


def wait_for_renewals(machine):
    """Waits until a controller manager and a scheduler have renewed or acquired their leases."""

    def renewal_times():
        leases = "kubectl -n kube-system get lease kube-controller-manager kube-scheduler"
        return set(machine.run(leases + " -o jsonpath='{.items[*].spec.renewTime}'").split())

    before = renewal_times()
    wait_until("the leaders to renew their leases", lambda: renewal_times().isdisjoint(before), interval=1)


def measurements(event, clients, watches_survive=True):
    """Returns a row of the report. If `watches_survive`, also checks that they have missed nothing."""
    stall = "-"
    if watches_survive:
        for client in clients:
            client.check_watch()
        stall = f"{max(longest_gap(client.watched) for client in clients):.2f} s"
    return {
        "event": event,
        "requests": sum(client.requests for client in clients),
        "failed": sum(len(client.failures) for client in clients),
        "writes paused": f"{max(longest_gap(client.written) for client in clients):.2f} s",
        "watches stalled": stall,
    }


def check_store(machines, program):
    """Checks that `program` listens on etcd's port on every machine."""
    for machine in machines:
        assert f'"{program}"' in machine.run("ss -ltnp 'sport = :2379'")


def api_server_leases(machine):
    """Returns the revision at which each API server's key was created, by address. A lost lease changes it."""
    keys = json.loads(machine.run(f"{LOCAL_ETCDCTL} get --prefix {API_SERVER_LEASES} --keys-only -w json"))["kvs"]
    return {b64decode(key["key"]).decode().removeprefix(API_SERVER_LEASES): key["create_revision"] for key in keys}


def check_undisturbed(clients):
    """Checks that no request of `clients` has failed, and that their watches have not stalled."""
    for client in clients:
        assert not client.failures, client.failures
        stall = longest_gap(client.watched)
        assert stall <= STALL_LIMIT_SECONDS, f"a watch stalled for {stall:.2f} s"


def fail_power(machines, victim, role):
    """Cuts the power of `victim` until its leases have expired and the survivors have taken over."""
    step(f"cutting the power of {victim.name}, whose member is {role}")
    survivors = [machine for machine in machines if machine is not victim]
    witness = survivors[0]
    wait_until("every API server's lease", lambda: len(api_server_leases(witness)) == len(machines), interval=1)
    leases = api_server_leases(witness)
    del leases[victim.address]
    with clients_of(survivors) as clients, no_restarts(survivors):
        victim.power_off()
        wait_until("the victim's lease to expire", lambda: victim.address not in api_server_leases(witness), interval=1)
    row = measurements(f"power failure of {role}", clients)
    assert api_server_leases(witness) == leases, "a surviving API server lost its lease"
    check_undisturbed(clients)
    step(f"booting {victim.name}")
    victim.power_on()
    wait_for_control_plane(victim)
    return row


def kubeadm_init(lab):
    """Creates a Kubernetes cluster on an external kvstore, with a gateway on each control plane's loopback."""
    *_, first, second = in_parallel(lab.boot, [*debian.MEMBERS, 5, 6])
    debian.install_cluster(lab)
    debian.operate(lab, "etcdctl user grant-role app root")
    for machine in first, second:
        debian.install_local_gateway(lab, machine)
    kubernetes.prepare(first)
    step(f"kubeadm init on {first.name}")
    first.write("kubeadm.yaml", kubernetes.configuration(commands("A new cluster", "yaml")[0]))
    first.run(commands("A new cluster")[0])
    kubernetes.configure_kubectl(first)
    kubernetes.start_dns(first)
    kubernetes.join(first, [second])
    step("running pods")
    deploy("web", [second, first])
    check_store([first, second], "kv_gateway")
    assert "/registry/pods/default/web-" in first.run(debian.etcdctl("get --prefix /registry/pods --keys-only"))
    step("cutting the power of the leader")
    in_parallel(wait_for_control_plane, [first, second])
    with clients_of([first, second]) as clients, no_restarts([first, second]):
        debian.leader(lab).power_off()
    print_table([measurements("power failure of the leader", clients)])
    check_undisturbed(clients)


PARTS = [kubeadm_init]
