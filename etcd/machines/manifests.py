"""Runs the image and the manifests under a kubelet, with the commands of etcd/docs/kubernetes.md.

A pod becomes ready only after 40 seconds, so the scenarios run at the same time, each in its own namespace.
"""

import json
import os
import re
import shlex
import subprocess
import traceback
from contextlib import contextmanager

import guide
import kubernetes
from lab import ROOT, TIMEOUT_SECONDS, CommandError, in_parallel, step, wait_until

MANIFEST = "etcd/deploy/kubernetes/kvstore.yaml"
ADMIN = "deployment/kv-admin"
APPLICATION = "deployment/application"
APPLICATION_IMAGE = "docker.io/library/application:lab"
# The pod `client` shares this directory with the machine.
CLIENT_DIRECTORY = "/srv/client"
# No volume is used twice, so this must cover all claims of all scenarios.
VOLUMES = 40
DNS_CACHE_SECONDS = 30
BREAK_THE_TEMPLATE = "kubectl set env statefulset/kv ETCD_ELECTION_TIMEOUT=soon"


def blocks(heading):
    """Returns the shell blocks in a section of the guide."""
    return guide.blocks("etcd/docs/kubernetes.md", heading)


class Operator:
    """An operator's terminal on `machine`, with its own working directory and a new `namespace`."""

    def __init__(self, machine, namespace):
        self.machine, self.namespace = machine, namespace
        self.prelude = f"cd {namespace}; export KUBECONFIG=$PWD/kubeconfig NAMESPACE={namespace}\n"
        machine.run(f"mkdir {namespace}; ln -s ../etcd {namespace}; cp .kube/config {namespace}/kubeconfig")
        self.run(f"""
            kubectl create namespace {namespace}
            kubectl label namespace {namespace} pod-security.kubernetes.io/{{enforce,warn}}=restricted
            kubectl config set-context --current --namespace={namespace}""")

    def run(self, *scripts):
        """Runs `scripts` in order, and returns the stdout of the last. Fails if kubectl prints a warning."""
        for script in scripts:
            result = self.machine.attempt(self.prelude + script)
            if result.returncode != 0 or "Warning:" in result.stderr:
                raise CommandError(f"`{script}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
        return result.stdout

    def start(self, script):
        """Starts `script`, and returns its `Popen`, with a pipe for stdout."""
        return self.machine.start(self.prelude + script, stdout=subprocess.PIPE)

    def step(self, description):
        """Prints a line of progress."""
        step(f"{self.namespace}: {description}")

    def follow(self, heading):
        """Runs all commands in a section of the guide, and returns the stdout of the last."""
        self.step(heading)
        return self.run(*blocks(heading))

    def wait_until(self, description, condition):
        """Like `lab.wait_until`, but polls less often, because starting kubectl is expensive."""
        return wait_until(f"{description} in {self.namespace}", condition, interval=3)

    def wait_for_log(self, pod, text):
        """Waits until `pod` logs a line that contains `text`, and returns the last such line."""
        search = f"kubectl logs {pod} | grep -F -e {shlex.quote(text)} | tail -n 1"
        return self.wait_until(f"{text!r} from {pod}", lambda: self.run(search))

    def pod(self, prefix):
        """Returns the API object of the only pod whose name starts with `prefix`."""
        pods = json.loads(self.run("kubectl get pods --output=json"))["items"]
        [pod] = (pod for pod in pods if pod["metadata"]["name"].startswith(prefix))
        return pod

    def containers(self, *prefixes):
        """Returns the ids of the containers of these pods. An id changes with every restart."""
        statuses = [self.pod(prefix)["status"] for prefix in prefixes]
        kinds = "initContainerStatuses", "containerStatuses"
        return [container["containerID"] for status in statuses for kind in kinds for container in status.get(kind, [])]

    def http_get(self, prefix, port_name, path):
        """Returns the body of a pod's response on the port with the name `port_name`."""
        pod = self.pod(prefix)
        containers = pod["spec"].get("initContainers", []) + pod["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for container in containers for port in container.get("ports", [])}
        return self.run(f"curl --silent --show-error {pod['status']['podIP']}:{ports[port_name]}{path}")

    def remote_client(self):
        """Copies root's certificate to the pod `client`, and returns a `kv_client` command for that pod."""
        # A volume carries the files, because `kubectl exec` occasionally loses its input.
        files = f"{CLIENT_DIRECTORY}/{self.namespace}"
        self.run(f"install -D -t {files} certs/ca.crt certs/root.*")
        endpoints = ",".join(f"https://kv-{ordinal}.kv.{self.namespace}.svc:2379" for ordinal in range(3))
        return f"kv_client --endpoints {endpoints} --cacert {files}/ca.crt --cert {files}/root.crt --key {files}/root.key"

    def query(self, arguments):
        """Runs etcdctl in the admin pod, and returns the parsed output."""
        return json.loads(self.run(f"kubectl exec {ADMIN} -- etcdctl --command-timeout 60s -w json {arguments}"))

    def save_logs(self):
        """Writes the pods' states and logs to the lab's logs."""
        script = "kubectl describe pods; kubectl get pods -o name | xargs -n 1 kubectl logs --all-containers --prefix"
        output = self.machine.attempt(self.prelude + script).stdout
        (self.machine.lab.logs / f"{self.namespace}.pods").write_text(output)


# Checks


def check_cluster(operator, count=3):
    """Checks that exactly the first `count` pods are voters, and that the store has the guide's first value."""
    members = operator.query("member list")["members"]
    found = sorted((member.get("name"), member.get("isLearner", False)) for member in members)
    assert found == [(f"kv-{ordinal}", False) for ordinal in range(count)], members
    value = operator.run(f"kubectl exec {ADMIN} -- etcdctl --command-timeout 60s get colour")
    assert value == "colour\nblue\n", value


def check_waiting(operator, pod, reason):
    """Checks that `pod` logs `reason`, and has never served."""
    operator.wait_for_log(pod, reason)
    assert "ready to serve" not in operator.run(f"kubectl logs {pod}")


def allowed_evictions(operator, healthy):
    """Waits until the PodDisruptionBudget counts `healthy` pods, and returns how many evictions it then allows."""
    wait = f"kubectl wait pdb/kv --timeout=1h --for=jsonpath={{.status.currentHealthy}}={healthy}"
    return int(operator.run(wait + " --output=jsonpath={.status.disruptionsAllowed}"))


@contextmanager
def writer(operator, pod, client, prefix):
    """Runs `client put` in `pod` before, during and after the block, and checks that no write fails or is lost."""
    loop = f"""
        put() {{ {client} put {prefix}$((++count)) value; }}
        until [ -e /dev/shm/stop ]; do put; busybox sleep 0.2; done
        busybox rm /dev/shm/stop
        put"""
    process = operator.start(f"kubectl exec --quiet {pod} -- busybox sh -ec '{loop}'")
    try:
        # Wait for the first write. `communicate` would not see what a buffered read has read ahead.
        first = os.read(process.stdout.fileno(), 1).decode()
        yield
    finally:
        operator.run(f"kubectl exec {pod} -- busybox touch /dev/shm/stop")
    others, _ = process.communicate(timeout=TIMEOUT_SECONDS)
    acknowledged = (first + others).count("OK\n")
    assert process.returncode == 0, f"a write to {prefix} failed after {acknowledged} writes"
    stored = operator.query(f"get --prefix {prefix} --limit 1")["count"]
    assert stored == acknowledged, f"{prefix} has {stored} keys after {acknowledged} writes"
    operator.step(f"none of {acknowledged} writes to {prefix} failed or was lost")


# The guide's procedures


def start(operator):
    operator.follow("Start a cluster")
    check_cluster(operator)
    assert allowed_evictions(operator, 3) == 1
    # This delay matters most when several DNS caches expire at different times, but the lab has
    # only one.
    assert operator.pod("kv-0")["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] > DNS_CACHE_SECONDS


def leader(operator):
    """Returns the name of the leader's pod."""

    def find():
        for response in operator.query("endpoint status"):
            status = response["Status"]
            if status.get("leader") == status["header"]["member_id"]:
                return re.search(r"kv-\d", response["Endpoint"])[0]
        return None

    return operator.wait_until("a leader", find)


def connect_application(operator):
    output = operator.follow("Connect an application")
    assert output.endswith("colour\nblue\n"), output


def check_metrics(operator):
    """Checks that the ports that prometheus.yml selects serve the metrics of the right program."""
    member, gateway = re.findall("regex: (.*)", (ROOT / "etcd/deploy/kubernetes/examples/prometheus.yml").read_text())
    assert "\nkvstore_" in operator.http_get("kv-0", member, "/metrics")
    assert "\nkv_gateway_" in operator.http_get("application", gateway, "/metrics")


def upgrade_under_writers(operator):
    status = ".status.containerStatuses[0]"
    fields = [".metadata.name", ".spec.containers[0].image", f"{status}.ready", f"{status}.state.terminated.exitCode"]
    columns = ",".join(f"FIELD:{field}" for field in fields)
    changes = f"kubectl get pods --selector=app.kubernetes.io/name=kvstore --watch --output=custom-columns='{columns}'"
    # The watch exits by itself, so the check below cannot miss its last event.
    watch = operator.start(f"sed -E '/^kv-0 +kvstore:new +true/q' <({changes})")
    with (
        writer(operator, "-n default client", operator.remote_client(), "upgrade/kv_client/"),
        writer(operator, APPLICATION, "etcdctl", "upgrade/etcdctl/"),
    ):
        operator.follow("Upgrade")

    events = []
    for pod, image, ready, exit_code in map(str.split, watch.communicate(timeout=TIMEOUT_SECONDS)[0].splitlines()):
        if exit_code.isdigit():
            events.append(f"{pod} exited with {exit_code}")
        elif (image, ready) == ("kvstore:new", "true"):
            events.append(f"{pod} is ready")
    expected = [f"kv-{ordinal} {event}" for ordinal in (2, 1, 0) for event in ("exited with 0", "is ready")]
    assert list(dict.fromkeys(events)) == expected, events


def disconnect_leader(operator):
    """Drops all packets of the leader's pod, as a power failure would. The sidecar must hide that."""
    operator.step("disconnecting the leader")
    address = operator.pod(leader(operator))["status"]["podIP"]
    chain = f"type filter hook forward priority 0; ip saddr {address} drop; ip daddr {address} drop;"
    with writer(operator, APPLICATION, "etcdctl", "disconnect/"):
        operator.run(f"nft 'table ip disconnect {{ chain forward {{ {chain} }}; }}'")
        operator.run(f"kubectl exec {APPLICATION} -- etcdctl put size large")
        operator.run("nft delete table ip disconnect")


def stop(operator):
    operator.step("stopping all members")
    operator.run(blocks("Restore a backup")[0])


def stop_and_start(operator):
    stop(operator)
    operator.run(f"kubectl apply -f {MANIFEST}", "kubectl rollout status statefulset/kv")
    check_cluster(operator)


def replace_volume(operator):
    operator.follow("Replace a lost volume")
    check_cluster(operator)


def scale_up_and_down(operator):
    operator.follow("Scale up")
    check_cluster(operator, 5)
    operator.follow("Scale down")
    check_cluster(operator)


def renew(operator):
    containers = operator.containers("kv-0")
    operator.follow("Renew a certificate")
    renewed = operator.run("openssl x509 -in certs/member.crt")
    for port in 2379, 2380:
        handshake = f"openssl s_client -connect {operator.pod('kv-0')['status']['podIP']}:{port}"
        operator.wait_until("the new certificate", lambda: renewed in operator.machine.attempt(handshake).stdout)
    assert operator.containers("kv-0") == containers, "the member has restarted"


def back_up_and_restore(operator):
    operator.follow("Take backups")
    operator.query("put colour green")
    backup = operator.pod("first-backup")["metadata"]["name"]
    operator.step("Restore a backup")
    operator.run(*(f"BACKUP={backup}\n{block}" for block in blocks("Restore a backup")))
    check_cluster(operator)


# Mistakes and disasters


def undo_failed_update(operator):
    containers = operator.containers("kv-0", "kv-1")
    operator.run(BREAK_THE_TEMPLATE)
    operator.wait_for_log("kv-2", "ETCD_ELECTION_TIMEOUT")
    assert allowed_evictions(operator, 2) == 0
    check_cluster(operator)
    operator.run("kubectl rollout undo statefulset/kv", "kubectl rollout status statefulset/kv")
    assert operator.containers("kv-0", "kv-1") == containers, "the update has gone beyond kv-2"


def lose_two_volumes(operator):
    """Loses a majority of the volumes while the third member is down, and without the protection of the ConfigMap."""
    stop(operator)
    operator.step("losing two volumes")
    operator.run("""
        kubectl delete configmap kv-state
        kubectl delete pvc data-kv-0 data-kv-1
        kubectl scale statefulset/kv --replicas=2""")
    for pod in "kv-0", "kv-1":
        # The line lists the missing members, so these two have reached each other.
        check_waiting(operator, pod, "a first start needs all members; waiting for kv-2.kv")
    operator.run(next(line for line in blocks("Start a cluster")[1].splitlines() if "kv-state" in line))


def restore_from_a_volume(operator, variant):
    """Restores the cluster with the guide's first or second command for a surviving volume."""
    operator.step("Recover from the loss of most volumes")
    replacement = blocks("Recover from the loss of most volumes")[variant]
    stop_all, restore, start_first, grow = blocks("Restore a backup")
    restore = guide.adapted(restore, restore.splitlines(keepends=True)[1], replacement)
    operator.run(stop_all, restore, start_first, grow)
    check_cluster(operator)


def restore_from_the_third_volume(operator):
    restore_from_a_volume(operator, 0)


def restore_from_the_first_volume(operator):
    stop(operator)
    operator.run("kubectl delete pvc data-kv-1 data-kv-2")
    restore_from_a_volume(operator, 1)


def lose_all_volumes(operator):
    stop(operator)
    operator.step("losing all volumes")
    operator.run("kubectl delete pvc --all", f"kubectl apply -f {MANIFEST}")
    for pod in "kv-0", "kv-1", "kv-2":
        check_waiting(operator, pod, "waiting for a member of the existing cluster")


# The steps for each namespace. They are distributed so that all scenarios take about equally long.
SCENARIOS = {
    "upgrade": [start, connect_application, check_metrics, upgrade_under_writers, disconnect_leader],
    "members": [start, replace_volume, scale_up_and_down, stop_and_start, restore_from_the_first_volume],
    "restore": [start, renew, undo_failed_update, back_up_and_restore],
    "disaster": [start, lose_two_volumes, restore_from_the_third_volume, lose_all_volumes],
}


# The Kubernetes cluster


def api_object(kind, name, spec):
    """Returns an object of Kubernetes' core API."""
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def create_command(*objects):
    """Returns the command that creates `objects`."""
    return f"kubectl create -f - <<<{shlex.quote(json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': objects}))}"


def import_application(machine):
    """Builds an application's image with both clients."""
    programs = ["busybox", "etcdctl", "kv_client"]
    kubernetes.import_programs(machine, APPLICATION_IMAGE, programs, Entrypoint=["busybox", "sleep", "365d"])


def create_storage(machine):
    """Creates a default storage class with `VOLUMES` local volumes, to which the kubelet applies `fsGroup`."""
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}
    spec = {
        "storageClassName": "local",
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "32Gi"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
    }
    names = [f"volume-{number}" for number in range(VOLUMES)]
    volumes = [api_object("PersistentVolume", name, spec | {"local": {"path": f"/srv/{name}"}}) for name in names]
    machine.run(f"cd /srv; mkdir {' '.join(names)}; {create_command(storage_class, *volumes)}")


def copy_manifests(machine):
    """Copies the manifests to `machine`, names the lab's images, and lowers the requests so that all pods fit."""
    machine.path("etcd/deploy").mkdir(parents=True, exist_ok=True)
    machine.copy_in(ROOT / "etcd/deploy/kubernetes", "etcd/deploy")
    for file in machine.path("etcd/deploy/kubernetes").rglob("*.yaml"):
        text = re.sub(r"requests:\s+cpu: \w+\s+memory: \w+", "requests: {cpu: 40m, memory: 64Mi}", file.read_text())
        text = re.sub(r"docker.io/library/busybox:\S+", kubernetes.BUSYBOX, text)
        file.write_text(text.replace("example.invalid/application", APPLICATION_IMAGE))


def start_client(machine):
    """Starts the pod `client`, which shows that the names in the members' redirects also work in another namespace."""
    # Without a request, a busy machine would give the pod almost no CPU time.
    container = {"name": "client", "image": APPLICATION_IMAGE, "resources": {"requests": {"cpu": "40m"}}}
    container["volumeMounts"] = [{"name": "shared", "mountPath": CLIENT_DIRECTORY}]
    volume = {"name": "shared", "hostPath": {"path": CLIENT_DIRECTORY, "type": "DirectoryOrCreate"}}
    machine.run(create_command(api_object("Pod", "client", {"containers": [container], "volumes": [volume]})))
    machine.run("kubectl wait pod/client --for=condition=Ready --timeout=1h")


def run_scenario(machine, namespace):
    """Runs the steps of a scenario, and returns whether it passed. A failure does not stop the other scenarios."""
    operator = Operator(machine, namespace)
    try:
        for function in SCENARIOS[namespace]:
            function(operator)
    except Exception:
        operator.step(f"FAILED\n{traceback.format_exc()}")
        operator.save_logs()
        return False
    operator.step("passed")
    return True


def manifests(lab):
    """Follows the Kubernetes guide under a kubelet, from the first start to the loss of all volumes."""
    machine = lab.boot(1)
    # By default, a changed Secret takes more than a minute to reach a pod.
    kubernetes.init(machine, kubelet={"syncFrequency": "15s"})
    for program in "kvstore", "kv_client":
        machine.copy_in(lab.build / program, "/usr/local/bin")
    import_application(machine)
    create_storage(machine)
    copy_manifests(machine)
    start_client(machine)
    assert all(in_parallel(lambda namespace: run_scenario(machine, namespace), SCENARIOS)), "a scenario has failed"


PARTS = [manifests]
