"""Follows docs/operating/kubeadm.md, with kubelets and real pods."""

import json
import re
from base64 import b64decode
from contextlib import contextmanager

import debian
import kubernetes
from api_load import clients_of, longest_gap
from guide import adapted, blocks
from lab import in_parallel, print_table, step, wait_until

STALL_LIMIT_SECONDS = 1
ETCD_MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
# Each API server keeps a key here, with a lease of 15 seconds.
API_SERVER_LEASES = "/registry/masterleases/"
LOCAL_ETCDCTL = "etcdctl --endpoints https://127.0.0.1:2379 $ETCD_LOGIN --dial-timeout 60s --command-timeout 60s"
# The programs in the pods that every control plane runs, except for etcd.
PROGRAMS = ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "busybox httpd"]


def commands(heading, language="sh"):
    """Returns the code blocks in a section of the guide."""
    return blocks("kubeadm.md", heading, language)


def operate(machine, script):
    """Runs `script` with the guide's settings."""
    return machine.run(commands("1. Start the nodes", "bash")[0] + script)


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
def no_restarts(machines):
    """Checks that no pod on `machines` restarts, except for etcd's."""
    before = [pod_processes(machine) for machine in machines]
    yield
    # Until it has renewed its lease, a controller manager or scheduler may still be about to exit.
    wait_for_renewals(machines[0])
    for machine, processes in zip(machines, before):
        exited = processes - pod_processes(machine)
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


def move_to_kvstore(lab, machines):
    first = machines[0]
    debian.install_cluster(lab, gateways=False)
    lab.workstation.run(commands("1. Start the nodes")[0])
    step("following etcd")
    follow, start_standbys, wait_for_standbys = commands("2. Follow")
    operate(first, follow)
    lab.workstation.run(start_standbys)
    operate(first, wait_for_standbys)
    step("switching")
    switch, save_snapshot = commands("3. Switch")
    with clients_of(machines) as clients:
        operate(first, switch)
    lab.workstation.run(adapted(start_standbys, "--now --standby", "--force"))
    operate(first, save_snapshot + "etcdutl snapshot status snapshot.db")
    check_store(machines, "kv_gateway")
    deploy("on-kvstore", machines)
    return measurements("move to kvstore", clients)


def check_store(machines, program):
    """Checks that `program` listens on etcd's port on every machine."""
    for machine in machines:
        assert f'"{program}"' in machine.run("ss -ltnp 'sport = :2379'")


def kubeadm_manages_etcd(machine):
    """Returns whether kubeadm would create etcd's pod with the configuration that the cluster has now."""
    output = machine.run("""
        kubectl -n kube-system get configmap kubeadm-config -o jsonpath='{.data.ClusterConfiguration}' >current.yaml
        kubeadm init phase etcd local --config current.yaml --dry-run""")
    return "Creating static Pod manifest" in output


def declare_external(machine):
    step("declaring etcd as external, and running kubeadm upgrade")
    assert kubeadm_manages_etcd(machine)
    operate(machine, commands("4. Declare etcd as external")[0])
    assert not kubeadm_manages_etcd(machine)
    # The lab has only one version of Kubernetes, and its CoreDNS does not accept kubeadm's configuration.
    options = "--yes --skip-phases addon --ignore-preflight-errors SystemVerification"
    machine.run(f"kubeadm upgrade apply {kubernetes.version()} {options}")
    assert not machine.path(ETCD_MANIFEST).exists()


def renew_certificates(machine):
    step("renewing etcd's certificates")
    file = machine.path("/etc/kubernetes/pki/etcd/server.crt")
    old, gateway = file.read_text(), debian.process_of(machine, "kv-gateway")
    machine.run(commands("Renewing etcd's certificates")[0])
    assert file.read_text() != old
    handshake = "openssl s_client -connect 127.0.0.1:2379"
    wait_until("the new certificate", lambda: file.read_text() in machine.attempt(handshake).stdout)
    operate(machine, f"{LOCAL_ETCDCTL} endpoint health")
    assert debian.process_of(machine, "kv-gateway") == gateway


def api_server_leases(machine):
    """Returns the revision at which each API server's key was created, by address. A lost lease changes it."""
    keys = json.loads(operate(machine, f"{LOCAL_ETCDCTL} get --prefix {API_SERVER_LEASES} --keys-only -w json"))["kvs"]
    return {b64decode(key["key"]).decode().removeprefix(API_SERVER_LEASES): key["create_revision"] for key in keys}


def fail_power(machines, victim, role):
    """Cuts the power of `victim` until its leases have expired and the survivors have taken over."""
    step(f"cutting the power of {victim.name}, whose node is {role}")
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
    for client in clients:
        assert not client.failures, client.failures
        assert longest_gap(client.watched) <= STALL_LIMIT_SECONDS, row
    step(f"booting {victim.name}")
    victim.power_on()
    wait_for_control_plane(victim)
    return row


def move_back(machines):
    step("going back to etcd")
    create_pods, *remaining_steps = commands("Going back")
    operate(machines[0], adapted(create_pods, "busybox:stable", kubernetes.BUSYBOX))
    with clients_of(machines) as clients:
        operate(machines[0], "".join(remaining_steps))
    check_store(machines, "etcd")
    assert kubeadm_manages_etcd(machines[0])
    deploy("back-on-etcd", machines)
    return measurements("move back to etcd", clients, watches_survive=False)


def kubeadm_init(lab):
    """Creates a Kubernetes cluster on an external kvstore, with a gateway on each control plane's loopback."""
    *_, first, second = in_parallel(lab.boot, [*debian.NODES, 5, 6])
    debian.install_cluster(lab, gateways=False)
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


def kubeadm_move(lab):
    """Moves three stacked control planes to kvstore, cuts the power of their machines, and moves them back."""
    first, *others = machines = in_parallel(lab.boot, debian.NODES)
    kubernetes.init(first)
    kubernetes.join(first, others)
    deploy("on-etcd", machines)
    in_parallel(wait_for_control_plane, machines)
    with no_restarts(machines):
        rows = [move_to_kvstore(lab, machines)]
        declare_external(first)
        renew_certificates(first)
    rows.append(fail_power(machines, debian.leader(lab), "the leader"))
    debian.wait_for_nodes(lab)
    leader = debian.leader(lab)
    rows.append(fail_power(machines, next(machine for machine in others if machine is not leader), "a follower"))
    debian.wait_for_nodes(lab)
    with no_restarts(machines):
        rows.append(move_back(machines))
    print_table(rows)


PARTS = [kubeadm_init, kubeadm_move]
