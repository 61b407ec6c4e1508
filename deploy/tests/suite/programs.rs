//! Tests of what a supervisor needs from the programs: settings from the environment, readiness,
//! health checks and manuals.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use kvstore_deploy_tests::guide::CLIENT_TIMEOUT;
use kvstore_local_cluster::{TIMEOUT, free_ports};
use kvstore_testkit::certificates::{certify, dial_options};
use kvstore_testkit::setup::{ProcessOutput, as_another, eventually, prepared, program, run};

/// Returns a command for one of the three programs, with only the variables in `environment`.
fn command(name: &str, arguments: &str, environment: &str) -> Command {
    let mut command = Command::new(program().with_file_name(name));
    let variables = environment.split_whitespace().filter_map(|pair| pair.split_once('='));
    command.args(arguments.split_whitespace()).env_clear().envs(variables);
    command
}

fn probe(page: &str) -> Result<ProcessOutput> {
    probe_with_timeout(page, TIMEOUT.as_millis())
}

fn probe_with_timeout(page: &str, timeout_ms: u128) -> Result<ProcessOutput> {
    // A health check runs with the environment of its node.
    run(
        command("kvstore", &format!("probe {page} --timeout-ms {timeout_ms}"), "KVSTORE_NODE_ID=1"),
        b"",
    )
}

/// Checks that a program printed one line that contains all of `words`, and exited with `status`.
fn check_error(output: &ProcessOutput, status: i32, words: &[&str]) -> Result<()> {
    ensure!(output.status == status && output.stderr.lines().count() == 1, "{output:?}");
    ensure!(
        words.iter().all(|word| output.stderr.contains(word)),
        "{words:?} are not all in {output:?}"
    );
    Ok(())
}

/// Checks that the next message on a stand-in for systemd's socket reports readiness.
fn check_notified(systemd: &UnixDatagram) -> Result<()> {
    let mut message = [0; 64];
    systemd.set_read_timeout(Some(TIMEOUT))?;
    let length = systemd.recv(&mut message)?;
    ensure!(&message[..length] == b"READY=1\n", "{}", message.escape_ascii());
    Ok(())
}

#[test]
fn help_shows_a_variable_for_every_option() -> Result<()> {
    for (name, prefix) in [("kvstore", "KVSTORE_NODE"), ("kv_gateway", "KVSTORE_GATEWAY")] {
        // A wide terminal keeps each description on one line.
        let help = run(command(name, "--help", &format!("{prefix}_WRONG=1 COLUMNS=1000")), b"")?;
        let options = help.text().lines().filter(|line| line.trim_start().starts_with("--"));
        let options: Vec<&str> =
            options.filter_map(|line| line.trim_start().split([' ', '[']).next()).collect();
        ensure!(options.contains(&"--cert-file"), "{help:?}");
        for option in options {
            let variable =
                format!("[env: {prefix}{}]", option[1..].to_uppercase().replace('-', "_"));
            ensure!(help.text().contains(&variable), "{variable} is not in the help of {name}");
        }
    }
    Ok(())
}

#[test]
fn wrong_variable_gets_one_line_that_names_it_and_nothing_is_created() -> Result<()> {
    let directory = tempfile::tempdir()?;
    for (name, environment, status, words) in [
        ("kvstore", "KVSTORE_NODE_PEER=2", 2, &["KVSTORE_NODE_PEER ", "KVSTORE_NODE_PEERS"][..]),
        ("kvstore", "KVSTORE_PEERS=2", 2, &["KVSTORE_PEERS", "KVSTORE_NODE_PEERS"]),
        ("kvstore", "KVSTORE_NODE_PEERS=", 2, &["KVSTORE_NODE_PEERS is empty"]),
        ("kvstore", "KVSTORE_NODE_PEERS=x", 2, &["KVSTORE_NODE_PEERS", "HOST:PORT"]),
        ("kvstore", "KVSTORE_NODE_PORT=x", 2, &["KVSTORE_NODE_PORT"]),
        ("kvstore", "KVSTORE_NODE_ID=kv", 2, &["KVSTORE_NODE_ID", "kv-0"]),
        ("kvstore", "KVSTORE_NODE_JOIN=no", 2, &["KVSTORE_NODE_JOIN", "true or false"]),
        (
            "kvstore",
            "KVSTORE_NODE_HOST=0.0.0.0",
            2,
            &["KVSTORE_NODE_HOST", "KVSTORE_NODE_ADVERTISE"],
        ),
        ("kvstore", "KVSTORE_NODE_TLS=.", 2, &["KVSTORE_NODE_TLS is not a setting"]),
        ("kv_gateway", "KVSTORE_GATEWAY_ENDPOINT=1", 2, &["KVSTORE_GATEWAY_ENDPOINTS"]),
        ("kv_gateway", "KVSTORE_GATEWAY_LISTEN=", 2, &["KVSTORE_GATEWAY_LISTEN is empty"]),
        (
            "kv_gateway",
            "KVSTORE_GATEWAY_CACERT=missing KVSTORE_CACERT=other",
            1,
            &["missing: No such file", "Secret"],
        ),
    ] {
        let valid = "KVSTORE_NODE_ID=1 KVSTORE_NODE_PORT=1 KVSTORE_GATEWAY_PORT=1";
        let mut command = command(name, "", &format!("{valid} {environment}"));
        command.current_dir(directory.path());
        check_error(&run(command, b"")?, status, words)?;
    }
    check_error(
        &run(command("kvstore", "", "KVSTORE_NODE_PORT=1"), b"")?,
        2,
        &["KVSTORE_NODE_ID"],
    )?;
    ensure!(fs::read_dir(directory.path())?.next().is_none(), "a rejected start created a file");
    Ok(())
}

#[test]
fn volume_of_another_user_gets_one_line_that_says_what_to_do() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let port = free_ports(1)?;
    let volume = directory.path().join("volume");
    fs::create_dir(&volume)?;
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
    fs::set_permissions(&volume, fs::Permissions::from_mode(0o555))?;
    for data in [volume.clone(), volume.join("data")] {
        let arguments = format!("--id 1 --port {} --data-dir {}", port[0].number(), data.display());
        let output = as_another(directory.path(), arguments.split(' '))?;
        check_error(&output, 1, &["Permission denied", "--data-dir", "chown", "fsGroup"])?;
    }
    Ok(())
}

#[test]
fn pods_form_a_tls_cluster_from_one_directory_and_notify_before_they_have_a_leader() -> Result<()> {
    let mut cluster = prepared(3)?;
    let http = free_ports(3)?;
    let secret = cluster.directory().join("secret");
    certify(&secret)?;
    let socket = cluster.directory().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    let peers = [0, 1, 2].map(|node| format!("{}={}", node + 1, cluster.endpoint(node))).join(",");
    let page = |node: usize| format!("127.0.0.1:{}/readyz", http[node].number());
    for (node, http) in http.iter().enumerate() {
        let environment = format!(
            "KVSTORE_NODE_ID=kv-{node} KVSTORE_NODE_PORT=1 KVSTORE_NODE_PEERS={peers} \
             KVSTORE_NODE_CERT_FILE={0}/node-1.crt KVSTORE_NODE_KEY_FILE={0}/node-1.key \
             KVSTORE_NODE_TRUSTED_CA_FILE={0}/ca.crt KVSTORE_NODE_DATA_DIR={1} \
             KVSTORE_NODE_HTTP=127.0.0.1:{2} KVSTORE_CERT=missing NOTIFY_SOCKET={3}",
            secret.display(),
            cluster.data(node).display(),
            http.number(),
            socket.display(),
        );
        cluster.start_as(
            node,
            command("kvstore", &format!("--port {}", cluster.port(node)), &environment),
        )?;
        check_notified(&systemd)?;
        if node < 2 {
            check_error(&probe(&page(node))?, 1, &["status 503: not bootstrapped"])?;
        }
    }
    for node in 0..3 {
        eventually("a ready node", || probe(&page(node)).ok().filter(|output| output.status == 0))?;
    }
    let tls = dial_options(&secret, "root").join(" ");
    let put = format!("--port {} {CLIENT_TIMEOUT} {tls} put colour blue", cluster.port(0));
    let put = run(command("kv_client", &put, ""), b"")?;
    ensure!(put.text() == "OK\n", "{put:?}");
    Ok(())
}

#[test]
fn gateway_notifies_once_it_listens() -> Result<()> {
    let mut supervisor = prepared(1)?;
    let nodes = free_ports(1)?;
    let socket = supervisor.directory().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    let address = supervisor.endpoint(0);
    let environment = format!(
        "KVSTORE_GATEWAY_PORT={} KVSTORE_GATEWAY_LISTEN={address} NOTIFY_SOCKET={}",
        nodes[0].number(),
        socket.display()
    );
    supervisor.start_as(0, command("kv_gateway", "", &environment))?;
    check_notified(&systemd)?;
    let alive = probe(&format!("{address}/livez"))?;
    ensure!(alive.status == 0, "{alive:?}");
    Ok(())
}

#[test]
fn probe_fails_if_the_server_is_absent_or_unresponsive() -> Result<()> {
    let port = free_ports(1)?;
    let address = format!("127.0.0.1:{}", port[0].number());
    check_error(&probe(&format!("{address}/livez"))?, 1, &["cannot connect"])?;
    let _listener = TcpListener::bind(&address)?;
    check_error(
        &probe_with_timeout(&format!("{address}/livez"), 200)?,
        1,
        &["no response within 200ms"],
    )?;
    check_error(&probe(&address)?, 2, &["an address and a path"])?;
    check_error(
        &probe_with_timeout(&format!("https://{address}/livez"), 200)?,
        1,
        &["no response within 200ms"],
    )
}

#[test]
fn every_program_generates_its_man_pages_and_completions() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let read = |file: &str| fs::read_to_string(directory.path().join(Path::new(file)));
    for name in ["kvstore", "kv_client", "kv_gateway"] {
        let generated =
            run(command(name, &format!("generate {}", directory.path().display()), ""), b"")?;
        ensure!(generated.status == 0, "{generated:?}");
        for file in [
            format!("man/{name}.1"),
            format!("bash/{name}"),
            format!("zsh/_{name}"),
            format!("fish/{name}.fish"),
        ] {
            ensure!(read(&file)?.contains("cert"), "{file} lacks the options for certificates");
        }
    }
    ensure!(
        read("man/kvstore.1")?.contains("KVSTORE_NODE_PEERS"),
        "the man page lacks the variables"
    );
    ensure!(
        read("man/kv_client-member-add.1")?.contains("Invite a new node"),
        "a subcommand lacks its page"
    );
    let page = read("man/kvstore-certs.1")?;
    ensure!(page.starts_with(".nr HY 0\n") && page.contains(env!("CARGO_PKG_VERSION")), "{page}");
    ensure!(
        read("bash/kvstore")?.contains("compopt -o filenames"),
        "bash does not treat paths as files"
    );
    Ok(())
}
