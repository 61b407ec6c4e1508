"""Builds the Dockerfile and runs the image as the guides describe, with Debian's Docker Engine.

A lab has no registry, so the base images are made here: Debian 12 with a C compiler, the host's Rust toolchain and
crates, and an archive with the two packages that the Dockerfile downloads.
"""

import json
import re

from guide import adapted, blocks
from lab import ROOT, fetched, shell, step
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


PARTS = [docker]
