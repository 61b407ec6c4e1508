"""Follows etcd/docs/container.md, with Debian's Docker Engine."""

from docker import BUILD_TIMEOUT_SECONDS, ETCD_GUIDE, boot_engine
from guide import blocks
from lab import step

SERVERS = "m1 m2 m3 gateway"


def operate(machine, script):
    """Runs `script` in the directory of the Compose file."""
    return machine.run(f"cd checkout/etcd/deploy/container\n{script}", BUILD_TIMEOUT_SECONDS)


def follow(machine, heading):
    """Runs the commands in a section of the guide, and checks the cluster afterwards. Returns their output."""
    step(heading)
    script = "".join(blocks(ETCD_GUIDE, heading)).removeprefix("cd etcd/deploy/container\n")
    output = operate(machine, script)
    health = operate(machine, f"docker inspect --format '{{{{.State.Health.Status}}}}' $(docker compose ps -q {SERVERS})")
    assert health == "healthy\n" * 4, health
    assert operate(machine, "docker compose run --rm -T client kv_client get colour") == "blue\n"
    return output


def etcd_compose(lab):
    """Takes the Compose file of kv_etcd through an upgrade, a lost volume and a restore."""
    machine = boot_engine(lab)
    follow(machine, "Starting a cluster")
    assert follow(machine, "Connecting a client").endswith("colour\nblue\n")
    follow(machine, "Renewing certificates")
    follow(machine, "Stopping and starting")
    # Compose replaces only the containers whose settings or image have changed.
    before = operate(machine, "docker compose ps -q m1 m2 m3").split()
    operate(machine, "sed -i 's/STATE: new/STATE: existing/' compose.yaml")
    follow(machine, "Upgrading")
    assert set(before).isdisjoint(operate(machine, "docker compose ps -q m1 m2 m3").split())
    follow(machine, "Replacing a lost volume")
    follow(machine, "Taking a backup")
    operate(machine, "docker compose run --rm client etcdctl put colour red")
    follow(machine, "Restoring a backup")
    assert operate(machine, "docker compose --profile tools down --volumes; docker volume ls --quiet") == ""


PARTS = [etcd_compose]
