"""Builds the Dockerfile and runs the image as the guides describe, with Debian's Docker Engine.

A lab has no registry, so the base images are made here: Debian 12 with a C compiler, the host's Rust toolchain and
crates, and an archive with the two packages that the Dockerfile downloads.
"""

import json
import re

from guide import adapted, blocks
from lab import ROOT, fetched, shell, step, wait_until
from service import commands

BUILD_TIMEOUT_SECONDS = 3600
# Takes the place of cargo if the Dockerfile is not to compile. The licence notices still need the
# real one.
COPYING_CARGO = """\
#!/bin/sh
[ "$1" = build ] || exec /opt/rust/bin/cargo "$@"
install -D -t target/dist /opt/binaries/*
"""
ETCD_GUIDE = "etcd/docs/container.md"


def assemble_base_images(scratch, compiles):
    """Writes the files that the base images have beyond Debian to `scratch`. This needs the host's network."""
    step("collecting the files of the base images")
    shell(f"""
        mkdir -p {scratch}/base/{{opt/{{rust,archive}},.cargo,usr/local/bin,etc/apt}}
        cd '{ROOT}'
        cargo vendor --locked --versioned-dirs {scratch}/base/opt/crates | sed 's|{scratch}/base||' >{scratch}/base/.cargo/config.toml
        toolchain=$(rustc --print sysroot)
        cd {scratch}/base
        cp -a "$toolchain"/{{bin,lib}} opt/rust
        ln -s /opt/rust/bin/{{cargo,rustc}} usr/local/bin
        echo 'deb [trusted=yes] copy:/opt/archive ./' >etc/apt/sources.list
        cd opt/archive
        cp {fetched("image-packages")}/*.deb .
        dpkg-scanpackages . >Packages""")
    if not compiles:
        shell(f"cd {scratch}; install -D -t base/opt/binaries build/kv{{store,_client,_gateway,_etcd}}")
        cargo = scratch / "base/usr/local/bin/cargo"
        cargo.unlink()
        cargo.write_text(COPYING_CARGO)
        cargo.chmod(0o755)


def import_base_images(machine):
    step("importing the base images")
    first, *others = re.findall(r"^FROM (\S+) AS", (ROOT / "deploy/container/Dockerfile").read_text(), re.MULTILINE)
    layers, merged = f"{machine.lab.build.parent}/base:{fetched('base-image')}/root", machine.lab.directory / "base"
    shell(f"mount --mkdir -t overlay -o lowerdir={layers} overlay {merged}; tar -cf {machine.path('base.tar')} -C {merged} .")
    machine.run(f"docker import base.tar {first}; rm base.tar")
    for name in others:
        machine.run(f"docker tag {first} {name}")


def replace_etcds_image(machine):
    heading = "In place of etcd's image"
    step(heading)
    machine.run(f"cd checkout; {blocks(ETCD_GUIDE, heading)[0]}", BUILD_TIMEOUT_SECONDS)
    # By default, the first health check comes after 30 s.
    service = adapted(blocks(ETCD_GUIDE, heading, "yaml")[0], "health]}", "health], interval: 2s, retries: 100}")
    machine.write("other/compose.yaml", service)
    output = machine.run("""
        cd other
        docker compose up --wait
        docker compose exec etcd etcdctl put colour green
        docker compose up --wait --force-recreate
        docker compose exec etcd etcdctl get colour""")
    assert output.endswith("colour\ngreen\n"), output


def run_kvstore(machine):
    """Follows the section of docs/run.md about the image, with a cluster of one."""
    step("running kvstore from the image")
    build, start, join = commands("In a container")
    machine.run(f"cd checkout; {build}", BUILD_TIMEOUT_SECONDS)
    machine.copy_in(machine.lab.build / "kvstore")
    client = "docker run --rm --network host --volume /root/node:/node --workdir /node kvstore kv_client"
    client += " --endpoints 10.0.0.1:9001 --cacert ca.crt --cert root.crt --key root.key --timeout-ms 60000"
    output = machine.run(f"""
        ./kvstore certs node root; ./kvstore certs node node-1 10.0.0.1
        cd node; echo secret >root.password; N=1
        {adapted(start, ",2=10.0.0.2:9001,3=10.0.0.3:9001", "")}
        {client} put colour yellow
        {join}
        {client} get colour""")
    assert output.endswith("yellow\n"), output
    assert [json.loads(line)["msg"] for line in machine.run("docker logs kvstore 2>&1").splitlines()]


def boot_engine(lab):
    """Boots a machine with a running Docker Engine, the base images and a checkout, and returns it."""
    machine = lab.boot(1)
    machine.path("checkout").mkdir()
    shell(f"cd '{ROOT}'; git ls-files -z | xargs -0 cp --parents -t {machine.path('checkout')}")
    machine.path(".docker/cli-plugins").mkdir(parents=True)
    machine.copy_in((fetched("tools") / "bin/docker-compose").resolve(), ".docker/cli-plugins/docker-compose")
    machine.run("systemctl start docker")
    import_base_images(machine)
    return machine


def docker(lab):
    """Builds the image with Docker, and runs it in place of etcd's and as a node of kvstore."""
    machine = boot_engine(lab)
    replace_etcds_image(machine)
    run_kvstore(machine)


def operate(machine, script):
    """Runs `script` in the directory of the Compose file."""
    return machine.run(f"cd checkout/deploy/container\n{script}", BUILD_TIMEOUT_SECONDS)


def call_as_app(machine, arguments, nodes=(1, 2, 3)):
    """Runs `kv_client` outside the containers, with the application's certificate, and returns its `CompletedProcess`."""
    endpoints = ",".join(f"127.0.0.1:900{node}" for node in nodes)
    login = "--cacert ca.crt --cert app.crt --key app.key --timeout-ms 60000"
    return machine.attempt(f"cd checkout/deploy/container; /root/kv_client --endpoints {endpoints} {login} {arguments}")


def check_cluster(machine, greeting):
    """Checks that three nodes vote and serve the greeting, and that the application has no further permissions."""
    members = json.loads(operate(machine, "docker compose run --rm -T client --json member list"))["members"]
    assert [member["role"] for member in members] == ["voter"] * 3, members
    for node in 1, 2, 3:
        assert call_as_app(machine, "get app/greeting", [node]).stdout == f"{greeting}\n"
    assert json.loads(call_as_app(machine, "--json put other value").stdout).get("error") == "forbidden"


def lose_volumes(machine, nodes):
    """Starts all containers after `nodes` have lost their volumes, and checks that those nodes form no cluster."""
    step(f"losing the volumes of the nodes {nodes}")
    volumes = " ".join(f"kvstore-nodes_data-{node}" for node in nodes)
    operate(machine, f"docker compose down; docker volume rm {volumes}")
    assert "has had a cluster" in operate(machine, "! docker compose run --rm -T bootstrap 2>&1")
    operate(machine, "docker compose up --detach")
    # A surviving node rejects the empty ones. Without one, only `--join` prevents a new cluster.
    reason = "was started to join an existing cluster" if len(nodes) == 3 else "belongs to another data directory"
    for node in nodes:
        wait_until(f"node {node} to wait", lambda: reason in operate(machine, f"docker compose logs node-{node}"))
        probe = f"! docker compose exec node-{node} kvstore probe 127.0.0.1:2381/readyz 2>&1"
        assert "not bootstrapped" in operate(machine, probe)


def compose(lab):
    """Takes the Compose file through `down` and `up`, a power failure, and the loss of one, two and all volumes."""
    start, add_application, back_up, replace, restore = commands("With Compose")
    machine = boot_engine(lab)
    machine.copy_in(lab.build / "kv_client")
    step("starting three nodes")
    start = adapted(start, "cd deploy/container\n", "")
    operate(machine, start + add_application)
    assert call_as_app(machine, "put app/greeting saved").returncode == 0
    operate(machine, back_up)
    assert call_as_app(machine, "put app/greeting later").returncode == 0

    step("stopping and starting")
    operate(machine, "docker compose down; docker compose up --wait")
    check_cluster(machine, "later")
    step("cutting the power")
    machine.power_off()
    machine.power_on()
    machine.run("systemctl start docker")
    wait_until("three healthy nodes", lambda: operate(machine, "docker compose ps").count("(healthy)") == 3)
    check_cluster(machine, "later")

    step("losing the volumes with the keys of the nodes and of root")
    operate(machine, f"docker compose down; docker volume rm kvstore-nodes_{{member,root}}-certs\n{start}")
    check_cluster(machine, "later")

    lose_volumes(machine, [3])
    assert call_as_app(machine, "put app/greeting last").returncode == 0
    operate(machine, replace)
    check_cluster(machine, "last")

    lose_volumes(machine, [1, 2])
    from_survivor = adapted(restore, "- <backup.db", "/var/lib/kvstore/data.old")
    operate(machine, adapted(adapted(from_survivor, "node-1", "node-3"), "in 2 3", "in 1 2"))
    check_cluster(machine, "last")

    lose_volumes(machine, [1, 2, 3])
    operate(machine, restore)
    check_cluster(machine, "saved")
    assert operate(machine, "docker compose --profile tools down --volumes; docker volume ls --quiet") == ""


PARTS = [docker, compose]
