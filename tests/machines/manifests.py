"""Runs the image and the manifests under a kubelet, with the commands of docs/operating/deploy/kubernetes.md.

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

MANIFEST = "deploy/kubernetes/kvstore.yaml"
APPLICATION = "deployment/application"
APPLICATION_IMAGE = "docker.io/library/application:lab"
# The pod `client` shares this directory with the machine.
CLIENT_DIRECTORY = "/srv/client"
# No volume is used twice, so this must cover all claims of all scenarios.
VOLUMES = 40
DNS_CACHE_SECONDS = 30
MISSPELL_A_VARIABLE = "kubectl set env statefulset/kv KVSTORE_NODE_PEER=kv-0.kv:9001"


def commands(heading):
    """Returns the commands in a section of the guide."""
    return guide.prompted("deploy/kubernetes.md", heading)


class Operator:
    """An operator's terminal on `machine`, with its own working directory and a new `namespace`."""

    def __init__(self, machine, namespace):
        self.machine, self.namespace = machine, namespace
        self.prelude = f"cd {namespace}; export KUBECONFIG=$PWD/kubeconfig\n"
        machine.run(f"mkdir {namespace}; ln -s ../deploy {namespace}; cp .kube/config {namespace}/kubeconfig")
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

    def fails_with(self, script, text):
        """Returns whether `script` fails with an error that contains `text`."""
        result = self.machine.attempt(self.prelude + script)
        return result.returncode != 0 and text in result.stderr

    def step(self, description):
        """Prints a line of progress."""
        step(f"{self.namespace}: {description}")

    def follow(self, heading):
        """Runs all commands in a section of the guide, and returns the stdout of the last."""
        self.step(heading)
        return self.run(*commands(heading))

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

    def remote_client(self, user):
        """Copies the certificate of `user` to the pod `client`, and returns a `kv_client` command for that pod."""
        # A volume carries the file, because `kubectl exec` occasionally loses its input.
        file = f"{CLIENT_DIRECTORY}/{self.namespace}-{user}.pem"
        self.run(f"cp certs/{user}.pem {file}")
        endpoints = ",".join(f"kv-{ordinal}.kv.{self.namespace}.svc:9001" for ordinal in range(3))
        return f"kv_client --endpoints {endpoints} --tls {file}"

    def save_logs(self):
        """Writes the pods' states and logs to the lab's logs."""
        script = "kubectl describe pods; kubectl get pods -o name | xargs -n 1 kubectl logs --all-containers --prefix"
        output = self.machine.attempt(self.prelude + script).stdout
        (self.machine.lab.logs / f"{self.namespace}.pods").write_text(output)


# Checks


def check_voters(operator, count):
    """Checks that exactly the nodes 1 to `count` are members, and that all of them are voters."""
    members = json.loads(operator.run("kubectl exec kv-0 -- kv_client --json member list"))["members"]
    expected = [(number, "voter", None) for number in range(1, count + 1)]
    assert [(member["id"], member["role"], member.get("goal")) for member in members] == expected, members


def check_data(operator):
    """Checks that the store has the value that the guide writes after the first start."""
    value = operator.run("kubectl exec kv-0 -- kv_client get colour")
    assert value == "blue\n", value


def check_error(operator, pod, *words):
    """Checks that the container of `pod` fails with a single line that contains all of `words`."""
    line = operator.wait_for_log(pod, words[0])
    assert line.startswith("kvstore: ") and all(word in line for word in words), line


def check_not_bootstrapped(operator, pod, reason):
    """Checks that `pod` logs `reason`, and belongs to no cluster."""
    operator.wait_for_log(pod, reason)
    response = operator.http_get(pod, "kvstore-http", "/readyz")
    assert response.strip() == "not bootstrapped", response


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
    stored = int(operator.run(f"kubectl exec kv-0 -- kv_client scan {prefix} --count"))
    assert stored == acknowledged, f"{prefix} has {stored} keys after {acknowledged} writes"
    operator.step(f"none of {acknowledged} writes to {prefix} failed or was lost")


# The guide's procedures


def start(operator):
    operator.step("Start a cluster")
    # `import_images` has done the work of the first two commands.
    _build, _load, create_certificates, *apply = commands("Start a cluster")
    operator.run(re.sub("^docker run .* kvstore ", "kvstore ", create_certificates), *apply)
    await_cluster(operator)


def await_cluster(operator):
    operator.step("Check the cluster")
    wait, _status, write = commands("Check the cluster")
    operator.run(wait)
    await_leader(operator)
    operator.run(write)


def await_leader(operator):
    """Waits until the guide's `status` command reports a leader, and returns the name of its pod."""
    # Unlike other commands, `status` waits neither for an election nor for a node that takes more than a second.
    _wait, status, _write = commands("Check the cluster")
    found = operator.wait_until("a leader", lambda: re.search(r"node (\d) leads", operator.run(status)))
    return f"kv-{int(found[1]) - 1}"


def check_new_cluster(operator):
    check_voters(operator, 3)
    assert allowed_evictions(operator, 3) == 1
    files = sorted(json.loads(operator.run("kubectl get secret kv-tls --output=jsonpath={.data}")))
    assert files == ["admin.pem", "node-1.pem", "node-2.pem", "node-3.pem"], files
    # This delay matters most when several DNS caches expire at different times, but the lab has only one.
    assert operator.pod("kv-0")["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] > DNS_CACHE_SECONDS


def connect_application(operator):
    output = operator.follow("Connect an application")
    assert output == "colour\nblue\n", output


def check_metrics(operator):
    """Checks that the ports that prometheus.yml selects serve the metrics of the right program."""
    node, gateway = re.findall("regex: (.*)", (ROOT / "deploy/kubernetes/examples/prometheus.yml").read_text())
    assert "\nkvstore_" in operator.http_get("kv-0", node, "/metrics")
    assert "\nkv_gateway_" in operator.http_get("application", gateway, "/metrics")


def upgrade_under_writers(operator):
    status = ".status.containerStatuses[0]"
    fields = [".metadata.name", ".spec.containers[0].image", f"{status}.ready", f"{status}.state.terminated.exitCode"]
    columns = ",".join(f"FIELD:{field}" for field in fields)
    changes = f"kubectl get pods --watch --output=custom-columns='{columns}'"
    # The watch exits by itself, so the check below cannot miss its last event.
    watch = operator.start(f"sed -E '/^kv-0 +kvstore:new +true/q' <({changes})")
    with (
        writer(operator, "-n default client", operator.remote_client("admin"), "upgrade/kv_client/"),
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
    address = operator.pod(await_leader(operator))["status"]["podIP"]
    chain = f"type filter hook forward priority 0; ip saddr {address} drop; ip daddr {address} drop;"
    with writer(operator, APPLICATION, "etcdctl", "disconnect/"):
        operator.run(f"nft 'table ip disconnect {{ chain forward {{ {chain} }}; }}'")
        operator.run(f"kubectl exec {APPLICATION} -- etcdctl put size large")
        operator.run("nft delete table ip disconnect")


def stop_and_start(operator):
    operator.follow("Stop all nodes")
    operator.follow("Start all nodes again")
    check_data(operator)


def replace_volume(operator):
    operator.step("Replace a lost volume")
    delete_claim, delete_pod, *replace = commands("Replace a lost volume")
    operator.run(delete_claim, delete_pod)
    operator.wait_for_log("kv-1", "id 2 belongs to another data directory")
    operator.run(*replace)
    check_voters(operator, 3)
    check_data(operator)


def scale_up(operator):
    operator.step("Scale up")
    *start_pods, add_fourth, add_fifth, wait = commands("Scale up")
    # The first member is added without a pause, as by a script, and the second after its node has asked to join.
    operator.run(*start_pods, add_fourth)
    operator.wait_for_log("kv-4", "node 5 is not invited")
    operator.run(add_fifth, wait)
    check_voters(operator, 5)


def scale_down(operator):
    operator.step("Scale down")
    remove, *stop_pods = commands("Scale down")
    operator.run(remove)
    # Only the restarted container prints this.
    operator.wait_for_log("kv-4", "kvstore: node 5 was removed")
    assert allowed_evictions(operator, 3) == 0
    operator.run(*stop_pods)
    check_voters(operator, 3)


def renew_and_revoke(operator):
    containers = operator.containers("kv-0", "application")
    operator.run("kvstore certs user alice --can read")
    read_as_alice = f"kubectl exec -n default client -- {operator.remote_client('alice')} get colour"
    operator.run(read_as_alice, "kvstore certs revoke alice")
    operator.follow("Renew a certificate")
    for file in "gateway.pem", "revoked":
        decode = f"""jq -r '.data."{file}"' | base64 -d"""
        operator.run(f"kubectl get secret kv-gateway-tls --output=json | {decode} | cmp - certs/{file}")

    renewed = operator.run("openssl x509 -in certs/node-1.pem")
    handshake = f"openssl s_client -connect {operator.pod('kv-0')['status']['podIP']}:9001"
    operator.wait_until("the new certificate of kv-0", lambda: renewed in operator.machine.attempt(handshake).stdout)
    operator.wait_until("the nodes to reject Alice", lambda: operator.fails_with(read_as_alice, "revoked"))
    assert operator.containers("kv-0", "application") == containers, "a container has restarted"


def check_apply_secret(operator):
    """Checks that `apply-secret` overrides other edits, keeps the revocation list, and rejects the CA's key."""
    operator.run("""
        kvstore certs user bob --can read
        kubectl create secret generic kv-bob-tls --from-literal=bob.pem=outdated
        deploy/kubernetes/apply-secret certs bob
        install -D -t incomplete certs/bob.pem""")
    assert operator.fails_with("deploy/kubernetes/apply-secret incomplete bob", "restore that file")
    assert operator.fails_with("deploy/kubernetes/apply-secret certs authority", "CA's key")


def back_up_and_restore(operator):
    containers = operator.containers("application")
    backup = re.search(r"file=/backups/(\S+)", operator.follow("Take backups"))[1]
    operator.run(f"kubectl exec {APPLICATION} -- etcdctl put colour green")
    operator.follow("Stop all nodes")
    operator.step("Restore a backup")
    operator.run(*(f"BACKUP={backup}; {command}" for command in commands("Restore a backup")))
    check_voters(operator, 3)
    check_data(operator)

    read = f"kubectl exec {APPLICATION} -- etcdctl get colour"
    output = operator.wait_until("the sidecar to serve the restored cluster", lambda: operator.run(read))
    assert output == "colour\nblue\n", output
    operator.run(f"kubectl exec {APPLICATION} -- etcdctl put colour red")
    assert operator.containers("application") == containers, "the sidecar has restarted"


# Mistakes and disasters


def start_in_order(operator):
    """Shows the deadlock of the default `podManagementPolicy`, with a pod that is created before its Secret."""
    operator.step("starting without the Secret, and with the default podManagementPolicy")
    operator.run(f"sed /podManagementPolicy/d {MANIFEST} | kubectl apply -f -")
    operator.wait_until("a failed mount", lambda: operator.run("""kubectl events | grep '"kv-tls" not found'"""))
    operator.run("kvstore certs init prod kv-0.kv kv-1.kv", "deploy/kubernetes/apply-secret certs")
    check_not_bootstrapped(operator, "kv-0", "no cluster yet: no link yet to kv-1.kv")
    assert operator.run("kubectl get pods --output=name") == "pod/kv-0\n"
    operator.run("kubectl delete statefulset/kv --cascade=foreground")


def start_with_a_missing_certificate_and_a_wrong_owner(operator):
    operator.step("starting with a missing certificate, and with a volume that ignores fsGroup")
    kind, size = {"storageClassName": "host-path", "accessModes": ["ReadWriteOnce"]}, {"storage": "8Gi"}
    directory = {"path": "/srv/host-path", "type": "DirectoryOrCreate"}
    volume = api_object("PersistentVolume", "host-path", kind | {"capacity": size, "hostPath": directory})
    claim = api_object("PersistentVolumeClaim", "data-kv-1", kind | {"resources": {"requests": size}})
    operator.run(create_command(volume, claim), f"kubectl apply -f {MANIFEST}")
    check_error(operator, "kv-2", "node-3.pem", "KVSTORE_NODE_TLS")
    operator.run("kvstore certs node 3 kv-2.kv", "deploy/kubernetes/apply-secret certs")
    check_error(operator, "kv-1", "Permission denied", "/var/lib/kvstore/data", "KVSTORE_NODE_DATA_DIR")
    operator.run("kubectl delete pvc data-kv-1 --wait=false", "kubectl delete pod kv-1")
    await_cluster(operator)
    check_voters(operator, 3)


def undo_failed_update(operator):
    containers = operator.containers("kv-0", "kv-1")
    operator.run(MISSPELL_A_VARIABLE)
    check_error(operator, "kv-2", "KVSTORE_NODE_PEER ", "KVSTORE_NODE_PEERS")
    assert allowed_evictions(operator, 2) == 0
    check_data(operator)
    operator.follow("Undo a failed update")
    assert operator.containers("kv-0", "kv-1") == containers, "the update has gone beyond kv-2"


def resume_stalled_update(operator):
    """Gives all pods a template with which they cannot start, and then corrects it."""
    operator.run(MISSPELL_A_VARIABLE)
    operator.wait_for_log("kv-2", "KVSTORE_NODE_PEER ")
    operator.run("kubectl delete pod kv-0 kv-1")
    for pod in "kv-0", "kv-1":
        operator.wait_for_log(pod, "KVSTORE_NODE_PEER ")
    operator.run("kubectl rollout undo statefulset/kv")
    operator.wait_for_log("kv-2", "listening on")
    operator.follow("Resume a stalled update")
    check_data(operator)


def lose_two_volumes(operator):
    """Loses a majority of the volumes while the third node is down, so that it cannot warn the empty nodes."""
    operator.follow("Stop all nodes")
    operator.step("losing two volumes")
    operator.run("kubectl delete pvc data-kv-0 data-kv-1", "kubectl scale statefulset/kv --replicas=2")
    for pod in "kv-0", "kv-1":
        # The line lists the missing nodes in order, so these two have reached each other.
        check_not_bootstrapped(operator, pod, "no cluster yet: no link yet to kv-2.kv")
    operator.run("kubectl scale statefulset/kv --replicas=3")
    for pod in "kv-0", "kv-1":
        check_not_bootstrapped(operator, pod, "belongs to another data directory")


def forbid_bootstrap_while_pods_are_not_ready(operator):
    """Confirms the guide's warning that an update stops the last pod even if the others are not ready."""
    forbid, _wait = commands("Forbid a second bootstrap")
    operator.run(forbid)
    operator.wait_until("a new kv-2", lambda: operator.run("kubectl get pod kv-2 -o yaml | grep KVSTORE_NODE_JOIN"))


def restore_from_the_third_volume(operator):
    operator.follow("Stop all nodes")
    operator.step("Recover from the loss of most volumes")
    [replacement] = commands("Recover from the loss of most volumes")
    operator.run(*(replacement if command.startswith("sed ") else command for command in commands("Restore a backup")))
    check_voters(operator, 3)
    check_data(operator)


def lose_all_volumes(operator):
    operator.follow("Stop all nodes")
    operator.step("losing all volumes")
    # Applying the manifest starts three pods again, and must keep KVSTORE_NODE_JOIN.
    operator.run("kubectl delete pvc --all", f"kubectl apply -f {MANIFEST}")
    check_not_bootstrapped(operator, "kv-0", "--join forbids a bootstrap")


# The steps for each namespace. They are distributed so that all scenarios take about equally long.
SCENARIOS = {
    "upgrade": [start, check_new_cluster, connect_application, check_metrics, upgrade_under_writers, disconnect_leader],
    "members": [start, replace_volume, scale_up, scale_down, stop_and_start],
    "restore": [
        start,
        connect_application,
        renew_and_revoke,
        check_apply_secret,
        undo_failed_update,
        back_up_and_restore,
    ],
    "mistakes": [start_in_order, start_with_a_missing_certificate_and_a_wrong_owner, resume_stalled_update],
    "disaster": [
        start,
        lose_two_volumes,
        forbid_bootstrap_while_pods_are_not_ready,
        restore_from_the_third_volume,
        lose_all_volumes,
    ],
}


# The Kubernetes cluster


def api_object(kind, name, spec):
    """Returns an object of Kubernetes' core API."""
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def create_command(*objects):
    """Returns the command that creates `objects`."""
    return f"kubectl create -f - <<<{shlex.quote(json.dumps({'apiVersion': 'v1', 'kind': 'List', 'items': objects}))}"


def import_images(machine):
    """Builds our image, and an application's image with both clients."""
    kubernetes.import_stage(machine, "docker.io/library/kvstore:latest", "kvstore")
    machine.run("ctr --namespace k8s.io images tag docker.io/library/kvstore:{latest,new}")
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
    """Copies `deploy` to `machine`, names the application's image, and lowers the requests so that all pods fit."""
    machine.copy_in(ROOT / "deploy")
    for file in machine.path("deploy/kubernetes").rglob("*.yaml"):
        text = re.sub(r"requests:\s+cpu: \w+\s+memory: \w+", "requests: {cpu: 40m, memory: 64Mi}", file.read_text())
        file.write_text(text.replace("example.invalid/application", APPLICATION_IMAGE))


def start_client(machine):
    """Starts the pod `client`, which shows that the names in the nodes' redirects also work in another namespace."""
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
    import_images(machine)
    create_storage(machine)
    copy_manifests(machine)
    start_client(machine)
    assert all(in_parallel(lambda namespace: run_scenario(machine, namespace), SCENARIOS)), "a scenario has failed"


PARTS = [manifests]
