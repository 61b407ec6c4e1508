"""Runs Kubernetes on the lab's machines, with kubeadm, kubelets and containerd.

A lab has no registry, so this module builds the images from Kubernetes' programs, under the names that kubeadm expects.
"""

import json
import re
import shlex
from functools import cache

from lab import ROOT, fetched, shell, step, wait_until

# An image with busybox, for pods that act as applications.
BUSYBOX = "docker.io/library/busybox:lab"
# The repository to which the guide pushes the image that replaces etcd's.
OUR_REPOSITORY = "registry.example/kvstore"
# A tag of that image which kubeadm takes for a later release of etcd.
NEXT_TAG = "3.6.99-0"
KUBEADM_API = "kubeadm.k8s.io/v1beta4"
# The checks of the kernel and the CPUs would examine the host, and pods must be able to run on a
# control plane.
REGISTRATION = {"imagePullPolicy": "Never", "taints": [], "ignorePreflightErrors": ["SystemVerification", "NumCPU"]}
# Lowering an OOM score needs a capability that the host may lack, and the host's disk may be almost
# full.
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "cgroupDriver": "cgroupfs",
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "0%", "nodefs.available": "0%", "imagefs.available": "0%"},
}
# kube-proxy is privileged. With other `conntrack` settings, it would resize the host's connection
# table.
KUBE_PROXY = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    "mode": "nftables",
    "oomScoreAdj": 0,
    "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
}
# This is the unit of Kubernetes' packages, except that it restarts sooner and collects statistics
# less often.
KUBELET_UNIT = """\
[Unit]
After=containerd.service
StartLimitIntervalSec=0

[Service]
EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env
ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \\
    --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --housekeeping-interval=60s $KUBELET_KUBEADM_ARGS
Restart=always
RestartSec=1

[Install]
WantedBy=multi-user.target
"""
CONTAINERD = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
restrict_oom_score_adj = true
disable_apparmor = true
sandbox_image = "{pause}"
cni.bin_dir = "/usr/lib/cni"
"""


@cache
def version():
    """Returns the version of Kubernetes, such as `v1.34.3`."""
    return shell(f"{fetched('tools')}/bin/kubeadm version --output short").strip()


@cache
def default_image_names():
    """Returns the name of each image that kubeadm uses by default, by the name of its program."""
    listed = shell(f"{fetched('tools')}/bin/kubeadm config images list --kubernetes-version {version()}")
    return {re.search(r"([\w-]+):", name)[1]: name for name in listed.split()}


@cache
def image_names():
    """Returns `default_image_names`, but with the tag of the lab's etcd."""
    names = default_image_names()
    # kubeadm chooses etcd's options by the tag, so the tag must be the true version.
    etcd_version = shell(f"{fetched('etcd')}/bin/etcd --version").split()[2]
    return names | {"etcd": re.sub(":.*", f":{etcd_version}-0", names["etcd"])}


def _import_our_image(machine, name):
    """Creates the image `name` as the Dockerfile's last stage does."""
    root = machine.lab.directory / "image-root"
    assemble = [ROOT / "deploy/container/assemble-root", machine.lab.build, fetched("etcd") / "bin", root]
    shell(shlex.join(map(str, assemble)))
    machine.copy_in(root)
    text = (ROOT / "deploy/container/Dockerfile").read_text().split("\nFROM scratch\n")[1]
    fields = {"WORKDIR": "WorkingDir", "CMD": "Cmd"}
    config = {
        fields[instruction]: json.loads(value) if value.startswith("[") else value
        for instruction, value in re.findall(r"^([A-Z]+) (.*)", text, re.MULTILINE)
        if instruction not in ("COPY", "EXPOSE")
    }
    _import_layer(machine, name, f"--directory {root.name} .", config)


def import_programs(machine, name, programs, **config):
    """Creates the image `name` from `programs` on the machine's PATH, and their libraries. `config` has OCI fields."""
    paths = machine.run(f"which {' '.join(programs)}").split()
    libraries = re.findall(r"(/\S+) \(0x", machine.attempt(f"ldd {' '.join(paths)}").stdout)
    # ldd calls some of Kubernetes' programs static, although they need the loader.
    loader = machine.run("ldd /bin/true | grep -o '/[^ ]*/ld-linux[^ ]*'").strip()
    _import_layer(machine, name, f"--dereference {' '.join({*paths, *libraries, loader})}", config)


def _import_layer(machine, name, tar_arguments, config):
    digest = machine.run(f"mkdir image; tar -c {tar_arguments} | tee image/layer.tar | openssl sha256 -r").split()[0]
    description = {
        "os": "linux",
        "architecture": machine.run("dpkg --print-architecture").strip(),
        "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"]} | config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    machine.write("image/config.json", json.dumps(description))
    manifest = {"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}
    machine.write("image/manifest.json", json.dumps([manifest]))
    machine.run("tar -c --directory image . | ctr --namespace k8s.io images import -; rm -r image")


def _image_store(lab):
    """Returns a directory of containerd with the images. The first lab of a run builds it for the others."""
    store = lab.build.parent / "images"
    if not store.exists():
        _build_images(lab.workstation)
        shell(f"cp -a --link {lab.workstation.disk}/containerd {store}")
    return store


def _build_images(builder):
    step("building Kubernetes' images")
    names = image_names()
    builder.run("systemctl start containerd")
    for program in "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "coredns":
        builder.copy_in(fetched("coredns" if program == "coredns" else "tools") / "bin" / program, "/usr/local/bin")
        helpers = ["nft"] if program == "kube-proxy" else []
        import_programs(builder, names[program], [program, *helpers], Entrypoint=[program])
        builder.run(f"rm /usr/local/bin/{program}")
    import_programs(builder, names["etcd"], ["etcd"])
    new, converted = (re.sub(".*(?=/)", OUR_REPOSITORY, tags["etcd"], count=1) for tags in (default_image_names(), names))
    _import_our_image(builder, new)
    others = f"{converted} {OUR_REPOSITORY}/etcd:{NEXT_TAG} docker.io/library/kvstore:{{latest,new}}"
    builder.run(f"ctr --namespace k8s.io images tag {new} {others}")
    import_programs(builder, BUSYBOX, ["busybox"], Entrypoint=["busybox"])
    # `kubeadm upgrade` checks the cluster with a job that runs `pause -v`, which must exit.
    pause = ["busybox", "sh", "-c", '[ "$1" = -v ] || exec busybox sleep 365d', "pause"]
    import_programs(builder, names["pause"], ["busybox"], Entrypoint=pause)
    builder.run("systemctl stop containerd")


def prepare(machine):
    """Gives `machine` what kubeadm requires: containerd with the images, a pod network, and the kubelet's unit.

    The machine's pods get addresses in 10.244.N.0/24, where N is its number. The switch routes between those subnets.
    """
    # Layers never change, so all machines share them through hard links. Each needs a copy of the
    # databases.
    shell(f"""
        cd {_image_store(machine.lab)}
        cp -a --link . {machine.disk}/containerd
        cp --parents --remove-destination */*.db {machine.disk}/containerd""")
    subnet = f"10.244.{machine.number}.0/24"
    shell(f"ip route add {subnet} via {machine.address}; echo 1 >/proc/sys/net/ipv4/conf/switch/forwarding")
    addresses = {"type": "host-local", "subnet": subnet, "routes": [{"dst": "0.0.0.0/0"}], "dataDir": "/run/addresses"}
    network = {"cniVersion": "0.4.0", "name": "lab", "plugins": [{"type": "ptp", "ipam": addresses}]}
    machine.write("/etc/cni/net.d/lab.conflist", json.dumps(network))
    machine.write("/etc/containerd/config.toml", CONTAINERD.format(pause=image_names()["pause"]))
    machine.write("/etc/systemd/system/kubelet.service", KUBELET_UNIT)
    machine.run("systemctl enable containerd kubelet; systemctl start containerd")


def configuration(cluster, kubelet=None):
    """Returns a file for `kubeadm init --config`: the YAML text `cluster`, and the settings that the lab needs.

    `cluster` is a ClusterConfiguration without a version. `kubelet` has further fields of the KubeletConfiguration.
    """
    init = {"apiVersion": KUBEADM_API, "kind": "InitConfiguration", "nodeRegistration": REGISTRATION}
    documents = [init, KUBELET | (kubelet or {}), KUBE_PROXY]
    return "\n---\n".join([f"{cluster}kubernetesVersion: {version()}", *map(json.dumps, documents)])


def init(machine, kubelet=None, etcd=None):
    """Creates a cluster with a stacked etcd on `machine`, and waits until it can run pods.

    `kubelet` is as for `configuration`. `etcd` is that section of the ClusterConfiguration, as YAML text.
    Afterwards, `kubectl` works on the machine and on the workstation.
    """
    prepare(machine)
    step(f"kubeadm init on {machine.name}")
    etcd = etcd or f"etcd:\n  local:\n    imageTag: {image_names()['etcd'].split(':')[1]}\n"
    cluster = f"apiVersion: {KUBEADM_API}\nkind: ClusterConfiguration\ncontrolPlaneEndpoint: {machine.address}\n{etcd}"
    machine.write("kubeadm.yaml", configuration(cluster, kubelet))
    machine.run("kubeadm init --config kubeadm.yaml")
    configure_kubectl(machine, machine.lab.workstation)
    start_dns(machine)
    wait_until("the default service account", lambda: machine.run("kubectl get serviceaccount default"), interval=1)


def configure_kubectl(control_plane, *others):
    """Makes `kubectl` on `control_plane` and on the machines `others` use the API server of `control_plane`."""
    config = control_plane.path("/etc/kubernetes/admin.conf").read_text()
    for machine in control_plane, *others:
        machine.write(".kube/config", re.sub("server: .*", f"server: https://{control_plane.address}:6443", config))


def start_dns(machine):
    """Adapts kubeadm's CoreDNS to the lab, and waits until it is ready."""
    # Our CoreDNS is too old for the options of `cache`, and the lab has no upstream server to
    # forward to.
    machine.run(r"""
        kubectl -n kube-system get configmap coredns --output json |
            jq '.data.Corefile |= (sub("cache 30 {[^}]*}"; "cache 30") | sub("forward [^}]*}"; ""))' |
            kubectl replace -f -
        kubectl -n kube-system scale deployment coredns --replicas 1
        kubectl -n kube-system delete pods --selector k8s-app=kube-dns --wait=false
        kubectl -n kube-system rollout status deployment coredns""")


def join(first, machines):
    """Adds `machines` as control planes to the cluster that was created on `first`."""
    for machine in machines:
        prepare(machine)
        join_prepared(first, machine)


def join_prepared(first, machine):
    """Adds one control plane on which `prepare` has run, such as one that was reset."""
    step(f"kubeadm join on {machine.name}")
    key = first.run("kubeadm init phase upload-certs --upload-certs --config kubeadm.yaml").split()[-1]
    token = first.run("kubeadm token create").strip()
    server = {"apiServerEndpoint": f"{first.address}:6443", "token": token, "unsafeSkipCAVerification": True}
    settings = {
        "apiVersion": KUBEADM_API,
        "kind": "JoinConfiguration",
        "nodeRegistration": REGISTRATION,
        "discovery": {"bootstrapToken": server},
        "controlPlane": {"certificateKey": key},
    }
    machine.write("kubeadm.yaml", json.dumps(settings))
    machine.run("kubeadm join --config kubeadm.yaml")
    configure_kubectl(machine)
