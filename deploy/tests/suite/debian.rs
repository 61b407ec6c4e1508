//! Installs the Debian package on machines that run a real systemd, and follows
//! `etcd/docs/debian.md` and `docs/run.md`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, bail, ensure};
use kvstore_deploy_tests::guide::blocks;
use kvstore_deploy_tests::sandbox::{self, output_of, repository_path};
use kvstore_testkit::require_program;
use kvstore_testkit::setup::{eventually, program};
use tempfile::TempDir;

const GUIDE: &str = include_str!("../../../etcd/docs/debian.md");
const NODE_GUIDE: &str = include_str!("../../../docs/run.md");
const UNITS: &str =
    "kvstore.service kv-gateway.service kvstore-backup.service kvstore-backup.timer";
/// Runs before each script. A slow machine must not make a request time out, and the machines have
/// no `ssh`, so `scp` puts the files in a shared directory that is named after its destination.
const PRELUDE: &str = r#"cd /root
    export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
    scp() { mkdir -p "/mnt/${!#}"; cp "${@:1:$#-1}" "/mnt/${!#}"; }"#;

/// Returns the directory with the package of the test build, which all tests share.
fn package() -> Result<PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("debian");
    kvstore_testkit::fill_once_per_run(&directory, || {
        let mut build = Command::new(repository_path("deploy/debian/build"));
        build.arg(program().parent().context("no directory")?).arg(&directory);
        output_of(build.env("DPKG_DEB_COMPRESSOR_TYPE", "none")).map(drop)
    })?;
    Ok(directory)
}

/// Machines, numbered from 1, that the script `machines` beside this file runs. They share the
/// directory `/mnt`, which stands for the checkout on the workstation.
struct Machines {
    script: Child,
    cgroup: PathBuf,
    _shared: TempDir,
}

impl Machines {
    /// Boots `count` machines, each with the package file in `/root`.
    fn boot(count: usize) -> Result<Self> {
        // The machines see only the system's programs.
        let tools = ["systemd-nspawn", "dh", "openssl", "curl", "/usr/bin/etcdctl"];
        sandbox::require();
        tools.into_iter().for_each(require_program);
        let package = package()?;
        let shared = TempDir::new()?;
        let mut copy = Command::new("sh");
        copy.args(["-c", r#"mkdir build && cp "$0"/*.deb "$1" build"#]);
        copy.arg(package).arg(program());
        output_of(copy.current_dir(&shared))?;

        let mut command = Command::new(repository_path("deploy/tests/suite/machines"));
        command.arg(count.to_string()).arg(shared.path());
        // In its own process group, the script survives Ctrl-C and can clean up.
        let mut script =
            command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let line = BufReader::new(script.stdout.take().context("no stdout")?).lines().next();
        let machines =
            Self { script, cgroup: line.context("cannot boot")??.into(), _shared: shared };
        for machine in 1..=count {
            machines.wait_for_boot(machine)?;
            // The host itself may have the package installed.
            machines.run(
                machine,
                "[ ! -e /usr/libexec/kvstore ] || dpkg --purge kvstore; cp /mnt/build/*.deb .",
            )?;
        }
        Ok(machines)
    }

    /// Returns the process id of a machine's systemd.
    fn init(&self, machine: usize) -> Result<String> {
        let processes = fs::read_to_string(
            self.cgroup.join(format!("{machine}/payload/init.scope/cgroup.procs")),
        )?;
        // The cgroup also holds the children of systemd that have not moved to their own yet.
        let is_init = |pid: &&str| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
        };
        Ok(processes.lines().find(is_init).context("the machine is not running")?.to_owned())
    }

    fn wait_for_boot(&self, machine: usize) -> Result<()> {
        self.wait_until(machine, "systemctl is-active multi-user.target")
    }

    fn reboot(&self, machine: usize) -> Result<()> {
        let before = self.init(machine)?;
        // This signal asks systemd to reboot. Unlike `systemctl reboot`, the sender cannot be
        // killed by the reboot.
        output_of(Command::new("bash").args(["-c", r#"kill -RTMIN+5 "$0""#, &before]))?;
        eventually("a new systemd", || self.init(machine).ok().filter(|init| *init != before))?;
        self.wait_for_boot(machine)
    }

    /// Runs `script` as root in `/root`, and stops at the first command that fails.
    fn attempt(&self, machine: usize, script: &str) -> Result<Output> {
        let mut command = Command::new("timeout");
        command.args(["300", "nsenter", "--all", "--target", &self.init(machine)?]);
        command.args(["bash", "-e", "-o", "pipefail", "-c", &format!("{PRELUDE}\n{script}")]);
        Ok(command
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .stdin(Stdio::null())
            .output()?)
    }

    /// Like `attempt`, but the script must succeed. Returns its stdout.
    fn run(&self, machine: usize, script: &str) -> Result<String> {
        let output = self.attempt(machine, script)?;
        let stdout = String::from_utf8(output.stdout)?;
        let stderr = String::from_utf8(output.stderr)?;
        println!("[{machine}] {}\n{stdout}{stderr}", script.trim());
        ensure!(output.status.success(), "{script}\n{stderr}{}", self.journal(machine));
        Ok(stdout)
    }

    /// Runs `script`, and checks that its stdout contains `expected`.
    fn check(&self, machine: usize, script: &str, expected: &str) -> Result<()> {
        let printed = self.run(machine, script)?;
        ensure!(printed.contains(expected), "{script}: {expected:?} is not in {printed:?}");
        Ok(())
    }

    /// Runs `script` on the workstation, which borrows the network of machine 1.
    fn workstation(&self, script: &str) -> Result<String> {
        let [exports, _] = blocks(GUIDE, "Checking the cluster");
        self.run(1, &format!("cd /mnt\n{exports}{script}"))
    }

    fn wait_until(&self, machine: usize, script: &str) -> Result<()> {
        eventually(script, || self.attempt(machine, script).ok()?.status.success().then_some(()))
            .with_context(|| self.journal(machine))
    }

    /// Waits until `unit` has logged a line that matches the regular expression `pattern`.
    fn wait_for_log(&self, machine: usize, unit: &str, pattern: &str) -> Result<()> {
        self.wait_until(machine, &format!("journalctl -o cat -u {unit} | grep -E -- '{pattern}'"))
    }

    /// Starts `unit`, and checks that it fails, logs `pattern`, and then is in the sub-state
    /// `state`.
    fn check_start_fails(
        &self,
        machine: usize,
        unit: &str,
        pattern: &str,
        state: &str,
    ) -> Result<()> {
        ensure!(
            !self.attempt(machine, &format!("systemctl start {unit}"))?.status.success(),
            "{unit} started"
        );
        self.wait_for_log(machine, unit, pattern)?;
        self.wait_until(machine, &format!("systemctl show -P SubState {unit} | grep -x {state}"))?;
        self.run(machine, &format!("systemctl stop {unit}")).map(drop)
    }

    fn journal(&self, machine: usize) -> String {
        let output = self.attempt(machine, "journalctl --no-pager -n 40");
        output.map(|output| String::from_utf8_lossy_owned(output.stdout)).unwrap_or_default()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // `wait` closes the script's stdin, which makes it stop the machines.
        _ = self.script.wait();
    }
}

/// Boots `count` machines, and installs a member on each, but starts none.
fn installed(count: usize) -> Result<Machines> {
    let machines = Machines::boot(count)?;
    let [distribute, _, _] = blocks(GUIDE, "Starting a cluster");
    machines.workstation(distribute.strip_prefix("make deb\n").context("no `make deb`")?)?;
    for machine in 1..=count {
        install_member(&machines, machine)?;
    }
    Ok(machines)
}

fn install_member(machines: &Machines, machine: usize) -> Result<()> {
    let [_, install, _] = blocks(GUIDE, "Starting a cluster");
    machines.run(machine, &format!("N={machine}; cp /mnt/root@10.0.0.$N:/* .\n{install}")).map(drop)
}

/// Boots one machine, and installs the only member of a cluster.
fn installed_alone() -> Result<Machines> {
    let machines = installed(1)?;
    machines.run(1, "sed -i 's/,m2=.*//' /etc/kvstore/member.env")?;
    Ok(machines)
}

/// Waits until all three members are ready.
fn wait_until_ready(machines: &Machines) -> Result<()> {
    let probe = "systemctl is-active kvstore; kvstore probe 127.0.0.1:2381/readyz";
    for machine in 1..=3 {
        machines.wait_until(machine, probe)?;
    }
    Ok(())
}

/// Checks the greeting through each member.
fn check_greeting(machines: &Machines, expected: &str) -> Result<()> {
    wait_until_ready(machines)?;
    let read = "for N in 1 2 3; do ETCDCTL_ENDPOINTS=https://10.0.0.$N:2379 etcdctl get \
         /app/greeting; done";
    let printed = machines.workstation(read)?;
    ensure!(printed == format!("/app/greeting\n{expected}\n").repeat(3), printed);
    Ok(())
}

#[test]
fn guide_leads_from_an_installation_through_backup_and_restore_to_a_purge_that_keeps_the_data()
-> Result<()> {
    let machines = installed(3)?;
    start_cluster(&machines)?;
    add_gateway(&machines)?;
    upgrade_and_renew(&machines)?;
    replace_lost_disk(&machines)?;
    back_up(&machines)?;
    restore_cluster(&machines)?;
    remove_and_purge(&machines)
}

fn start_cluster(machines: &Machines) -> Result<()> {
    let [_, _, start] = blocks(GUIDE, "Starting a cluster");
    for machine in 1..=3 {
        machines.run(machine, start)?;
    }
    wait_until_ready(machines)?;
    let [_, check] = blocks(GUIDE, "Checking the cluster");
    let [add_users] = blocks(GUIDE, "Adding users");
    machines.workstation(&format!("{check}{add_users}"))?;

    let status = machines.run(
        1,
        "cat /proc/$(systemctl show -P MainPID kvstore)/status | grep -E '^(Name|Sec|CapB)'",
    )?;
    for line in ["Name:\tkv_etcd", "Seccomp:\t2", "CapBnd:\t0000000000000000"] {
        ensure!(status.contains(line), "{status}");
    }
    machines.check(
        1,
        "test ! -e /run/kvstore-bootstrap; stat -c %U:%a /var/lib/kvstore/data",
        "kvstore:700",
    )
}

/// Adds a gateway beside the second member, at the port that the guide gives for that case.
fn add_gateway(machines: &Machines) -> Result<()> {
    let [distribute, install, read] = blocks(GUIDE, "Adding a gateway");
    machines.workstation(distribute)?;
    let install = install.replace(
        "systemctl",
        "echo KVSTORE_GATEWAY_LISTEN=23790 >>/etc/kvstore/gateway.env; systemctl",
    );
    machines.run(2, &format!("cp /mnt/root@10.0.0.5:/* .\n{install}"))?;
    let read = read.trim().replace("2379", "23790");
    machines.check(2, &read, "hello")?;
    machines.check(
        2,
        &format!("! {} 2>&1", read.replace("/app/", "/other/")),
        "permission denied",
    )?;
    // With a password, only the missing certificate keeps this caller out.
    machines.workstation("etcdctl user add guest:secret")?;
    let login = r#"-d '{"name": "guest", "password": "secret"}'"#;
    for address in ["127.0.0.1:23790", "10.0.0.2:2379"] {
        let request =
            format!("curl -fsS --cacert ca.crt https://{address}/v3/auth/authenticate {login}");
        machines.check(2, &format!("{request} --cert app.crt --key app.key"), "token")?;
        ensure!(!machines.attempt(2, &request)?.status.success(), "{address} needs no certificate");
    }

    let user = machines.run(2, "stat -c %U /proc/$(systemctl show -P MainPID kv-gateway)")?;
    let secrets = "/etc/kvstore/*.key /var/lib/kvstore /var/backups/kvstore";
    let readable = |user: &str| {
        machines.run(2, &format!("cd /; runuser -u {user} -- find {secrets} -prune -readable"))
    };
    ensure!(readable(user.trim())? == "/etc/kvstore/gateway.key\n");
    ensure!(readable("kvstore")? == "/etc/kvstore/member.key\n/var/lib/kvstore\n");
    ensure!(readable("kvstore-backup")? == "/var/backups/kvstore\n");
    ensure!(readable("nobody")?.is_empty());
    Ok(())
}

fn upgrade_and_renew(machines: &Machines) -> Result<()> {
    let processes = || machines.run(2, "systemctl show -P MainPID kvstore kv-gateway");
    let before = processes()?;
    let [upgrade] = blocks(GUIDE, "Upgrading");
    let (install, restart) = upgrade.split_once('\n').context("no second command")?;
    machines.check(2, install, "kvstore.service still runs the previous binary")?;
    machines.workstation("build/kvstore certs certs m2 10.0.0.2")?;
    machines
        .run(2, "for type in crt key; do cp /mnt/certs/m2.$type /etc/kvstore/member.$type; done")?;
    for port in [2379, 2380] {
        let served = format!("<(openssl s_client -connect 10.0.0.2:{port} | openssl x509)");
        machines.wait_until(2, &format!("cmp {served} <(openssl x509 -in /mnt/certs/m2.crt)"))?;
    }
    ensure!(processes()? == before, "a service was restarted");
    machines.run(2, restart)?;
    ensure!(processes()? != before);
    check_greeting(machines, "hello")
}

fn replace_lost_disk(machines: &Machines) -> Result<()> {
    machines.run(3, "systemctl stop kvstore; rm -r /var/lib/kvstore/data")?;
    machines.check_start_fails(
        3,
        "kvstore",
        "has none of its data and has not been added",
        "auto-restart",
    )?;
    let [add_again, start] = blocks(GUIDE, "Replacing a machine");
    machines.workstation(add_again)?;
    machines.run(3, start)?;
    check_greeting(machines, "hello")
}

fn back_up(machines: &Machines) -> Result<()> {
    let [back_up] = blocks(GUIDE, "Taking backups");
    // These files of the operator sort before and after the timer's. Neither may be removed or
    // restored.
    let foreign = "/var/backups/kvstore/{kvstore-2000-manual,snapshot}.db";
    machines.run(1, &format!("touch {foreign}"))?;
    machines
        .run(1, &format!("sed -i s/KEEP=7/KEEP=2/ /etc/kvstore/backup.env\n{back_up}{back_up}"))?;
    let list = || machines.run(1, "ls -A /var/backups/kvstore | grep -v -e manual -e snapshot");
    let before = list()?;
    let [oldest, newest] = Vec::from_iter(before.lines())[..] else {
        bail!("not two backups: {before}")
    };

    machines.run(1, "mv /etc/kvstore/root.key .")?;
    machines.check_start_fails(1, "kvstore-backup", "root.key", "failed")?;
    machines.run(1, "mv root.key /etc/kvstore")?;
    ensure!(list()? == before, "a failed backup has changed the files");

    machines.workstation("etcdctl put /app/greeting backed-up")?;
    // Make the timer itself take the third backup, as one that was due while the machine was off.
    machines.run(
        1,
        "systemctl stop kvstore-backup.timer
         touch -d '2 days ago' /var/lib/systemd/timers/stamp-kvstore-backup.timer
         install -D <(printf '[Timer]\\nRandomizedDelaySec=0\\nAccuracySec=1ms\\n') -m 644 \
             /etc/systemd/system/kvstore-backup.timer.d/now.conf
         systemctl daemon-reload
         systemctl start kvstore-backup.timer",
    )?;
    machines.wait_until(1, &format!("test ! -e /var/backups/kvstore/{oldest}"))?;
    let after = list()?;
    ensure!(after.starts_with(newest) && after.lines().count() == 2, after);
    machines.run(1, &format!("ls {foreign}"))?;
    let seen_by_member =
        "nsenter --mount --target $(systemctl show -P MainPID kvstore) ls /var/backups/kvstore";
    ensure!(machines.run(1, seen_by_member)?.is_empty(), "the member can reach the backups");
    machines.workstation("etcdctl put /app/greeting live").map(drop)
}

fn restore_cluster(machines: &Machines) -> Result<()> {
    let [choose, stop, restore, add_others, start] = blocks(GUIDE, "Restoring the cluster");
    for machine in 1..=3 {
        machines.run(machine, stop)?;
    }
    machines.run(1, &format!("{choose}{restore}"))?;
    machines.workstation(add_others)?;
    for machine in 2..=3 {
        machines.run(machine, start)?;
    }
    check_greeting(machines, "backed-up")?;
    let as_app = "! ETCDCTL_CERT=certs/app.crt ETCDCTL_KEY=certs/app.key etcdctl get other 2>&1";
    ensure!(
        machines.workstation(as_app)?.contains("permission denied"),
        "the restore has lost the users"
    );
    Ok(())
}

fn remove_and_purge(machines: &Machines) -> Result<()> {
    machines.check(1, "dpkg --remove kvstore", "Keeping /var/lib/kvstore")?;
    let active =
        machines.run(1, &format!("systemctl list-units --no-legend --state=active {UNITS}"))?;
    ensure!(active.is_empty(), "{active}");

    let kept = "find /var/lib/kvstore /var/backups/kvstore /etc/kvstore/*.key -type f -printf \
         '%u:%g %m ' -exec cksum {} ';'";
    let before = machines.run(1, kept)?;
    ensure!(["/data/", ".db", "member.key"].iter().all(|name| before.contains(name)), "{before}");
    machines.check(1, "dpkg --purge kvstore", "Keeping /etc/kvstore/member.key")?;
    ensure!(machines.run(1, kept)? == before);
    let settings = machines
        .run(1, "find /etc/kvstore -name '*.env'; find /etc/systemd -type l -name 'kv*'")?;
    ensure!(settings.is_empty(), "{settings}");

    // The cluster would reject this member without the data that was kept.
    install_member(machines, 1)?;
    machines.run(1, "systemctl start kvstore")?;
    check_greeting(machines, "backed-up")
}

#[test]
fn installing_starts_nothing_and_the_services_need_their_settings() -> Result<()> {
    let machines = Machines::boot(1)?;
    machines.run(1, "dpkg -i kvstore_*.deb")?;
    let states =
        machines.run(1, &format!("systemctl show -p ActiveState -p UnitFileState {UNITS}"))?;
    ensure!(states.matches("=inactive").count() == 4 && !states.contains("=enabled"), "{states}");
    // This also checks that the man pages in `Documentation=` exist.
    let warnings = machines.run(1, &format!("systemd-analyze verify {UNITS} 2>&1"))?;
    ensure!(warnings.is_empty(), "{warnings}");
    for unit in ["kvstore", "kv-gateway", "kvstore-backup"] {
        machines.run(
            1,
            &format!("systemd-analyze security --threshold=15 {unit}.service | tail -n 1"),
        )?;
        machines.check_start_fails(
            1,
            unit,
            "is not set: write .* /usr/share/doc/kvstore/debian.md",
            "failed",
        )?;
    }
    for binary in ["kvstore", "kv_client", "kv_gateway"] {
        let completions =
            format!("bash-completion/completions/{binary} zsh/*/_{binary} fish/*/{binary}.fish");
        machines.run(1, &format!("cd /usr/share; ls man/man1/{binary}.1.gz {completions}"))?;
    }
    machines.run(1, "ls /usr/share/doc/kvstore/debian.md")?;
    let runbook = "/usr/share/doc/kvstore/docs/troubleshooting.md";
    let alerts = "/usr/share/doc/kvstore/examples/alerts.yml";
    machines.run(1, &format!("ls {runbook} && grep 'runbook_url: file://{runbook}#' {alerts}"))?;
    machines.check(
        1,
        "zcat /usr/share/doc/kvstore/crate-licences.gz | grep '^==== ring'",
        "LICENSE",
    )
}

#[test]
fn upgrade_takes_roots_key_and_the_backups_away_from_the_members_account() -> Result<()> {
    let machines = installed_alone()?;
    machines.run(
        1,
        "chgrp kvstore /etc/kvstore/root.*; chmod 640 /etc/kvstore/root.*
         chown kvstore: /var/backups/kvstore
         dpkg -i kvstore_*.deb
         touch /run/kvstore-bootstrap; systemctl start kvstore; systemctl start kvstore-backup",
    )?;
    machines.check(1, "stat -c %U:%G:%a /etc/kvstore/root.key", "root:root:600")?;
    machines.check(1, "stat -c %U:%a /var/backups/kvstore/*.db", "kvstore-backup:600")
}

#[test]
fn gateway_in_plain_text_rejects_other_accounts_through_its_sandbox() -> Result<()> {
    let machines = installed_alone()?;
    // The member needs the same sockets, but shows that only with a second member on loopback.
    machines.check(1, "systemctl show -P RestrictAddressFamilies kvstore", "AF_NETLINK")?;
    machines.run(
        1,
        "systemd-run --unit node kvstore --id 1 --port 9001 --data-dir /root/data --insecure
         mkdir /etc/systemd/system/kv-gateway.service.d
         printf '[Service]\\nEnvironment=\\n' >/etc/systemd/system/kv-gateway.service.d/plain.conf
         echo KVSTORE_GATEWAY_ENDPOINTS=127.0.0.1:9001 >/etc/kvstore/gateway.env
         systemctl daemon-reload; systemctl start kv-gateway",
    )?;
    let read = r#"curl -fsS 127.0.0.1:2379/v3/kv/range -d '{"key": "a2V5"}'"#;
    machines.wait_until(1, read)?;
    let as_nobody = machines.attempt(1, &format!("runuser -u nobody -- {read}"))?;
    ensure!(!as_nobody.status.success(), "the gateway serves every account");
    Ok(())
}

#[test]
fn directory_of_a_kvstore_node_never_leads_to_a_new_cluster_and_can_be_restored() -> Result<()> {
    let machines = installed_alone()?;
    // Unlike a member, this node keeps its files at the top of the data directory.
    machines.run(
        1,
        "systemctl enable kvstore; touch /run/kvstore-bootstrap
         systemd-run --unit old --uid kvstore \
             kvstore --id 1 --port 9001 --data-dir /var/lib/kvstore/data
         kv_client --port 9001 --timeout-ms 60000 put key old
         systemctl stop old",
    )?;
    machines.check_start_fails(1, "kvstore", "has the files of a kvstore node", "auto-restart")?;

    let [_, _, restore, _, _] = blocks(GUIDE, "Restoring the cluster");
    // A directory cannot be passed on stdin.
    let restore = restore.replace(" <\"$backup\"", "").replace("restore - ", "restore $backup ");
    machines.run(
        1,
        &format!("backup=/var/lib/kvstore/data-old; mv /var/lib/kvstore/data $backup\n{restore}"),
    )?;
    ensure!(
        machines.workstation("ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl get key")?
            == "key\nold\n"
    );
    Ok(())
}

#[test]
fn member_sees_the_memory_limit_of_an_lxc_container_through_its_sandbox() -> Result<()> {
    let machines = installed_alone()?;
    machines.run(
        1,
        "echo 'MemTotal: 262144 kB' >/run/meminfo; mount --bind /run/meminfo /proc/meminfo
         touch /run/kvstore-bootstrap; systemctl start kvstore",
    )?;
    machines.wait_until(1, "curl -s 127.0.0.1:2381/metrics | grep 'memory_limit_bytes 268435456$'")
}

#[test]
fn setting_that_systemd_would_drop_or_that_would_lose_data_prevents_the_start() -> Result<()> {
    let machines = installed_alone()?;
    for (unit, file, line, pattern, state) in [
        (
            "kvstore",
            "member",
            "export ETCD_ROOT_PASSWORD=a",
            "member.env, line .* ignores .export",
            "failed",
        ),
        ("kvstore", "member", "ETCD_NAME: m1", "member.env, line .* ignores .*NAME: m1", "failed"),
        ("kvstore", "member", r"# A comment \", "member.env, line .* backslash", "failed"),
        (
            "kvstore",
            "member",
            "ETCD_ELECTION_TIMEOUT=soon",
            "kv_etcd: .*ETCD_ELECTION_TIMEOUT",
            "failed",
        ),
        (
            "kvstore",
            "member",
            "ETCD_DATA_DIR=/var/tmp/kv",
            "/var/tmp/kv.*Read-only",
            "auto-restart",
        ),
        (
            "kv-gateway",
            "gateway",
            "export RUST_LOG=debug",
            "gateway.env, line .* ignores",
            "failed",
        ),
        ("kvstore-backup", "backup", "KVSTORE_BACKUP_KEPP=30", "KEPP is not a setting", "failed"),
        (
            "kvstore-backup",
            "backup",
            "KVSTORE_BACKUP_KEEP=0",
            "KVSTORE_BACKUP_KEEP=.0. is not",
            "failed",
        ),
    ] {
        machines.run(1, &format!("echo '{line}' >>/etc/kvstore/{file}.env"))?;
        machines.check_start_fails(1, unit, pattern, state)?;
        machines.run(1, &format!("sed -i '$d' /etc/kvstore/{file}.env"))?;
    }

    machines.run(1, "mv /var/lib/kvstore /var/lib/moved")?;
    machines.check_start_fails(1, "kvstore", "/var/lib/kvstore is missing: create it", "failed")
}

#[test]
fn member_fails_clearly_on_a_bad_disk_or_key_and_never_creates_a_second_cluster() -> Result<()> {
    let machines = installed_alone()?;
    machines.run(1, "chown root /var/lib/kvstore")?;
    machines.check_start_fails(
        1,
        "kvstore",
        "/var/lib/kvstore.*Permission denied",
        "auto-restart",
    )?;
    machines.check(1, "stat -c %U /var/lib/kvstore; chown kvstore /var/lib/kvstore", "root")?;
    machines.run(1, "mv /etc/kvstore/member.key .")?;
    machines.check_start_fails(1, "kvstore", "/etc/kvstore/member.key", "auto-restart")?;
    machines.run(1, "mv member.key /etc/kvstore")?;

    machines.run(
        1,
        "echo '/srv/disk /var/lib/kvstore none bind,nofail' >/etc/fstab; mkdir /srv/disk",
    )?;
    let [mount] = blocks(GUIDE, "Using a separate disk");
    let [_, _, start] = blocks(GUIDE, "Starting a cluster");
    let etcdctl = "ETCDCTL_ENDPOINTS=https://10.0.0.1:2379 etcdctl";
    machines.run(1, &format!("{mount}{start}systemctl start kvstore"))?;
    machines.workstation(&format!("{etcdctl} put key value"))?;
    machines.reboot(1)?;
    machines.wait_until(1, "systemctl is-active kvstore")?;
    ensure!(machines.workstation(&format!("{etcdctl} get key"))? == "key\nvalue\n");

    // The disk cannot be mounted.
    machines.run(
        1,
        "systemctl stop var-lib-kvstore.mount; sed -i 's/none bind,/ext4 /' /etc/fstab; systemctl \
         daemon-reload",
    )?;
    machines.check_start_fails(1, "kvstore", "Dependency failed", "dead")?;

    // The disk is missing from /etc/fstab, so the member sees an empty directory.
    machines.run(1, "rm /etc/fstab; systemctl daemon-reload")?;
    machines.check_start_fails(1, "kvstore", "the data directory is empty", "auto-restart")?;

    // A member that waits for others does not hold up its machine's boot.
    machines.run(
        1,
        "sed -i '/INITIAL_CLUSTER/s|$|,m2=https://10.0.0.2:2380|' /etc/kvstore/member.env",
    )?;
    machines.reboot(1)?;
    machines.wait_for_log(1, "kvstore", "waiting for a member of the existing cluster")
}

/// Boots one machine, installs the package, and copies the files of the first of three nodes.
fn before_setup() -> Result<Machines> {
    let machines = Machines::boot(1)?;
    let [distribute, install, _] = blocks(NODE_GUIDE, "Install");
    machines.workstation(distribute.strip_prefix("make deb\n").context("no `make deb`")?)?;
    machines.run(1, &format!("cp /mnt/root@10.0.0.1:/* .\n{install}"))?;
    Ok(machines)
}

/// Sets up the node of [`before_setup`], and leaves it stopped and without data.
fn installed_node() -> Result<Machines> {
    let machines = before_setup()?;
    let [_, _, setup] = blocks(NODE_GUIDE, "Install");
    let undo_start = "systemctl disable --now kvstore kvstore-backup.timer
        rm -rf /run/kvstore-bootstrap /var/lib/kvstore/data";
    machines.run(1, &format!("N=1\n{setup}{undo_start}"))?;
    Ok(machines)
}

/// Calls the node of [`installed_node`] as `root`.
const NODE_CLIENT: &str = "kv_client --timeout-ms 60000 --endpoints 10.0.0.1:9001 --cacert \
     /etc/kvstore/ca.crt --cert /etc/kvstore/root.crt --key /etc/kvstore/root.key";
/// Turns the node of [`installed_node`] into the only one of its cluster.
const WITHOUT_PEERS: &str = "sed -i /PEERS/d /etc/kvstore/node.env";

/// Waits until the current process of `kvstore.service` has logged `text`.
fn wait_for_node_log(machines: &Machines, text: &str) -> Result<()> {
    let current = "_SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID kvstore)";
    machines.wait_until(1, &format!("journalctl -o cat {current} | grep -F '{text}'"))
}

#[test]
fn setup_overwrites_nothing_and_marks_only_an_empty_machine_of_a_new_cluster() -> Result<()> {
    let machines = before_setup()?;
    let nodes = "1 1=10.0.0.1:9001,2=10.0.0.2:9001";
    let check_refusal = |preparation: &str, expected: &str| {
        machines.check(1, &format!("{preparation}; ! kvstore-setup new {nodes} 2>&1"), expected)
    };
    check_refusal("echo other >/etc/kvstore/ca.crt", "ca.crt exists, and differs")?;
    check_refusal("rm /etc/kvstore/ca.crt; touch /var/lib/kvstore/old", "is not empty")?;
    machines.run(1, "test ! -e /run/kvstore-bootstrap; test -e root.key")?;

    machines.run(1, &format!("touch /run/kvstore-bootstrap; kvstore-setup join {nodes}"))?;
    wait_for_node_log(&machines, "no cluster yet")?;
    machines.check(1, "ps -o args= $(systemctl show -P MainPID kvstore)", "--join")?;
    check_refusal("test ! -e root.key", "node.env exists")?;
    let modes = "cd /etc/kvstore; stat -c %U:%a root.key node-1.key";
    machines.check(1, modes, "root:600\nkvstore:600")
}

#[test]
fn setup_listens_on_ipv6_for_such_an_address_and_the_timer_explains_lost_credentials() -> Result<()>
{
    let machines = before_setup()?;
    let host = "grep ^KVSTORE_NODE_HOST /etc/kvstore/node.env || echo unset";
    machines.run(1, "echo '2001:db8::1 six' >>/etc/hosts")?;
    for (address, expected) in [("[2001:db8::1]", "=::"), ("six", "=::"), ("10.0.0.1", "unset")] {
        let setup = format!("rm -f /etc/kvstore/node.env; kvstore-setup join 1 '1={address}:9001'");
        machines.check(1, &format!("{setup}; {host}"), expected)?;
    }
    // The backup would wait for the node, which never finishes its start.
    let drop_in = r"systemctl stop kvstore; mkdir /run/systemd/system/service.d
        printf '[Service]\nLoadCredential=\n' >/run/systemd/system/service.d/zzz-lxc-service.conf
        systemctl daemon-reload; ! systemctl start kvstore-backup";
    machines.run(1, drop_in)?;
    machines.wait_for_log(1, "kvstore-backup", "a drop-in clears LoadCredential=")
}

#[test]
fn node_may_bootstrap_until_its_cluster_has_formed_and_never_afterwards() -> Result<()> {
    const JOINS: &str = "this node was started to join an existing cluster";
    let machines = before_setup()?;
    let [_, _, setup] = blocks(NODE_GUIDE, "Install");
    machines.run(1, &format!("N=1\n{setup}"))?;
    wait_for_node_log(&machines, "no cluster yet")?;
    machines.run(1, "systemctl kill --signal KILL kvstore")?;
    machines.wait_until(1, "systemctl show -P NRestarts kvstore | grep -x 1")?;
    wait_for_node_log(&machines, "no cluster yet")?;
    machines.run(1, &format!("test -e /run/kvstore-bootstrap; {WITHOUT_PEERS}"))?;

    // A reboot ends the permission, although the cluster has not formed.
    machines.reboot(1)?;
    wait_for_node_log(&machines, JOINS)?;
    machines.run(1, "touch /run/kvstore-bootstrap; systemctl restart kvstore")?;
    machines.run(1, &format!("test ! -e /run/kvstore-bootstrap; {NODE_CLIENT} put key value"))?;

    machines.run(
        1,
        "systemctl stop kvstore; mv /var/lib/kvstore/{data,aside}
         echo KVSTORE_NODE_JOIN=false >>/etc/kvstore/node.env; systemctl start --no-block kvstore",
    )?;
    wait_for_node_log(&machines, JOINS)
}

#[test]
fn timer_backs_a_node_up_and_one_command_restores_it_with_its_settings() -> Result<()> {
    let machines = installed_node()?;
    let [back_up] = blocks(NODE_GUIDE, "Back up");
    machines.run(
        1,
        &format!(
            "{WITHOUT_PEERS}; sed -i s/KEEP=7/KEEP=1/ /etc/kvstore/backup.env
             echo ' KVSTORE_NODE_DATA_DIR = \"/var/lib/kvstore/my data\" ' >>/etc/kvstore/node.env
             touch /run/kvstore-bootstrap; systemctl start kvstore
             {back_up}{NODE_CLIENT} put key saved
             {back_up}{NODE_CLIENT} put key later"
        ),
    )?;
    ensure!(machines.run(1, "ls /var/backups/kvstore")?.lines().count() == 1);
    let restore = "kvstore-restore /var/backups/kvstore/*.db";
    machines.check(1, &format!("! {restore} 2>&1"), "kvstore.service is running")?;

    let get = format!("systemctl start kvstore; {NODE_CLIENT} get key");
    let stop = "systemctl stop kvstore; cd /var/lib/kvstore";
    let from_backup =
        format!("{stop}; mv 'my data' old; KVSTORE_NODE_PORT=wrong {restore} >&2; {get}");
    ensure!(machines.run(1, &from_backup)? == "saved\n");
    let from_directory = format!("{stop}; rm -r 'my data'; kvstore-restore old >&2; {get}");
    ensure!(machines.run(1, &from_directory)? == "later\n");

    let drop_in = r"systemctl stop kvstore; mkdir /run/systemd/system/kvstore.service.d
        printf '[Service]\nEnvironment=KVSTORE_NODE_DATA_DIR=/var/lib/kvstore/other\n' \
            >/run/systemd/system/kvstore.service.d/data.conf; systemctl daemon-reload";
    machines.check(1, &format!("{drop_in}; ! {restore} 2>&1"), "a drop-in of kvstore.service")?;

    machines.check(1, "dpkg --purge kvstore", "Keeping /etc/kvstore/root.password")?;
    machines.run(1, "test ! -e /etc/kvstore/node.env; test -d '/var/lib/kvstore/my data'").map(drop)
}

#[test]
fn node_and_timer_run_without_tls_only_on_request() -> Result<()> {
    let machines = installed_node()?;
    machines.run(1, "rm /etc/kvstore/*.{crt,key}; touch /run/kvstore-bootstrap")?;
    machines.check_start_fails(1, "kvstore", r"/etc/kvstore/.*\.(crt|key)", "auto-restart")?;
    machines
        .run(
            1,
            &format!(
                "{WITHOUT_PEERS}; echo KVSTORE_NODE_INSECURE=true >>/etc/kvstore/node.env
                 echo KVSTORE_USER=root:$(cat /etc/kvstore/root.password) >>/etc/kvstore/backup.env
                 systemctl start kvstore; systemctl start kvstore-backup
                 kvstore inspect /var/backups/kvstore/*.db"
            ),
        )
        .map(drop)
}

#[test]
fn node_settings_never_replace_a_member_of_kv_etcd_by_an_empty_node() -> Result<()> {
    let machines = installed_alone()?;
    machines.run(
        1,
        "touch /run/kvstore-bootstrap; systemctl start kvstore; systemctl stop kvstore
         cp /usr/share/doc/kvstore/examples/node.env /etc/kvstore",
    )?;
    for unit in ["kvstore", "kvstore-backup"] {
        machines.check_start_fails(1, unit, "both .*node.env.* have settings", "failed")?;
    }
    machines.run(
        1,
        "cd /etc/kvstore; sed -i 's/^/#/' member.env; sed -i /PEERS/d node.env
         cp -p member.crt node-1.crt; cp -p member.key node-1.key; echo secret >root.password
         touch /run/kvstore-bootstrap",
    )?;
    machines.check_start_fails(1, "kvstore", "is a data directory of kv_etcd", "auto-restart")?;
    machines.run(1, "echo 'export RUST_LOG=warn' >>/etc/kvstore/node.env")?;
    machines.check_start_fails(1, "kvstore", "node.env, line .* ignores .export", "failed")
}
