//! Tests TLS between members, and attacks the peer port.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::time::Instant;

use anyhow::{Context, Result};
use kv_gateway::api::{
    MemberAddRequest, MemberRemoveRequest, MoveLeaderRequest, RangeRequest, StatusRequest,
};
use kvstore::internals::server::peers::NodeKey;
use kvstore_core::types::{BootNumber, ClusterId, Incarnation, LogIndex, NodeId};
use kvstore_protocol::hello::{Confirmation, DialBack, DialNumber, PeerHello, Proof};
use kvstore_testkit::setup::eventually;
use kvstore_tls::RELOAD_PERIOD;
use kvstore_wire::Reader;
use kvstore_wire::cluster_version::VersionRange;
use kvstore_wire::frame::{Frame, FrameKind};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair,
    RevokedCertParams,
};

use crate::harness::{Ca, Member, READY, initial_cluster, new_cluster, running, start_all};
use crate::peer_port::{ask, receive, send, survey};

/// Sends a dial-back, with which anyone can learn the identity of a member without TLS.
fn dial_back(member: &Member) -> Result<Frame> {
    let request = DialBack { node: NodeId(1), advertise: "h:1".to_owned(), dials: Vec::new() };
    ask(member, FrameKind::DialBack, |out| request.encode(out))
}

/// Sends `hello` to `member` and proves `key`. The next frame is the member's verdict.
fn introduce(member: &Member, hello: &PeerHello, key: &NodeKey) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", member.peer_port.number()))?;
    send(&mut stream, FrameKind::PeerHello, |out| hello.encode(out))?;
    let challenge = Proof::decode(&mut Reader::new(receive(&mut stream)?.payload))?;
    let response = key.respond(hello, &challenge, None)?;
    send(&mut stream, FrameKind::Proof, |out| response.encode(out))?;
    Ok(stream)
}

/// An attacker that poses as a member, and confirms every dial-back that reaches its port.
struct Impostor {
    listener: TcpListener,
    hello: PeerHello,
    key: NodeKey,
    was_dialled: bool,
}

impl Impostor {
    fn listen(port: u16, node: NodeId, incarnation: Incarnation) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        listener.set_nonblocking(true)?;
        let hello = PeerHello {
            cluster: None,
            node,
            incarnation,
            // Each opening of a store raises its boot number by up to 2^24, and the impostor must
            // not look older.
            boot: BootNumber(1 << 40),
            last_index: LogIndex(1000),
            dial: DialNumber(7),
            advertise: listener.local_addr()?.to_string(),
            met: Vec::new(),
            joined: LogIndex(1),
            has_moved: false,
            committed_voters: None,
            versions: VersionRange::SUPPORTED,
            key: None,
            is_endorsed: false,
        };
        Ok(Self { listener, hello, key: NodeKey::new([6; 32]), was_dialled: false })
    }

    /// Dials `target`, and returns whether it accepts the connection as a link.
    fn gets_link(&mut self, target: &Member) -> Result<bool> {
        let mut stream = introduce(target, &self.hello, &self.key)?;
        std::thread::scope(|scope| {
            let dial = scope.spawn(|| receive(&mut stream));
            eventually("a response to the hello", || {
                self.confirm_dial_backs();
                dial.is_finished().then_some(())
            })?;
            Ok(dial.join().ok().context("the dial has panicked")??.kind == FrameKind::PeerHello)
        })
    }

    /// Responds to the next dial of a member, and returns whether that member accepts the
    /// connection as a link.
    fn is_accepted_when_dialled(&mut self) -> Result<bool> {
        let (mut stream, frame) = eventually("a dial", || {
            let (mut stream, _) = self.listener.accept().ok()?;
            let frame = receive(&mut stream).ok()?;
            (frame.kind == FrameKind::PeerHello).then_some((stream, frame))
        })?;
        let theirs = PeerHello::decode(&mut Reader::new(frame.payload))?;
        let hello =
            PeerHello { cluster: theirs.cluster, dial: DialNumber::NONE, ..self.hello.clone() };
        let challenge = self.key.challenge(&theirs, hello.process(), 1, None);
        send(&mut stream, FrameKind::Proof, |out| challenge.encode(out))?;
        receive(&mut stream)?;
        send(&mut stream, FrameKind::PeerHello, |out| hello.encode(out))?;
        Ok(receive(&mut stream)?.kind != FrameKind::Reject)
    }

    fn confirm_dial_backs(&mut self) {
        let PeerHello { node, incarnation, boot, dial, .. } = self.hello;
        let confirmation = Confirmation { node, incarnation, boot, dials: vec![dial] };
        while let Ok((mut stream, _)) = self.listener.accept() {
            self.was_dialled = true;
            if receive(&mut stream).is_ok_and(|frame| frame.kind == FrameKind::DialBack) {
                // The member may have given up, in which case it dials back again.
                let _ = send(&mut stream, FrameKind::Confirmation, |out| confirmation.encode(out));
            }
        }
    }
}

/// Adds a member to the cluster of `known`, and returns it with its id. It is not started.
fn invite(known: &Member, name: &str, is_learner: bool) -> Result<(Member, NodeId)> {
    let mut new = Member::new(name)?;
    let request = MemberAddRequest { peer_urls: vec![new.peer_url()], is_learner };
    let id = known.client()?.call(&request)?.member.context("no member")?.id;
    let list = initial_cluster([known, &new]);
    new.add_options(&["--initial-cluster", &list, "--initial-cluster-state=existing"]);
    Ok((new, NodeId(id)))
}

fn present(member: &mut Member, file: &str) {
    member.add_options(&["--peer-cert-file", file, "--peer-key-file", file]);
}

fn has_locally(member: &Member, key: &'static str) -> Result<bool> {
    let range = RangeRequest { key: key.into(), serializable: true, ..Default::default() };
    Ok(member.client()?.call(&range)?.count == 1)
}

fn assert_replicates(members: &[Member]) -> Result<()> {
    members[0].put("key", "value")?;
    for member in members {
        assert_eq!(member.get("key")?.as_deref(), Some("value"));
    }
    Ok(())
}

/// Promise: Protection from invalid connections.
#[test]
fn impostor_cannot_replace_a_dead_member_from_any_address() -> Result<()> {
    let mut members = running(3)?;
    let victim = Confirmation::decode(&mut Reader::new(dial_back(&members[2])?.payload))?;
    members[2].kill()?;
    let mut impostor = Impostor::listen(0, victim.node, victim.incarnation)?;
    members[0].put("secret", "1")?;
    assert!(!impostor.gets_link(&members[0])?);
    // A member without a leader must not lower its guard.
    members[1].kill()?;
    assert!(!impostor.gets_link(&members[0])?);
    assert!(!impostor.was_dialled);

    let mut control =
        Impostor::listen(members[2].peer_port.number(), victim.node, victim.incarnation)?;
    assert!(!control.gets_link(&members[0])?);

    // The same attack succeeds with the member's key, so nothing else has stopped it.
    let key = fs::read(members[2].data_dir().join("member/kvstore/key"))?;
    control.key = NodeKey::new(key.as_slice().try_into()?);
    eventually("a link from the member's address", || {
        control.gets_link(&members[0]).ok()?.then_some(())
    })
}

#[test]
fn impostor_at_a_members_address_cannot_pose_as_a_newer_member_in_a_cold_start() -> Result<()> {
    let mut members = running(3)?;
    for member in &mut members {
        member.kill()?;
    }
    members[0].spawn()?;
    let mut impostor =
        Impostor::listen(members[2].peer_port.number(), NodeId(9), Incarnation(666))?;
    impostor.hello.joined = LogIndex(999);
    // The first dials may come before the member has found that the other voter is down too.
    eventually("a rejection for the missing endorsement", || {
        assert!(!impostor.is_accepted_when_dialled().ok()?);
        members[0].log().contains("cannot prove").then_some(())
    })?;
    assert_eq!(survey(&members[0])?.configuration.context("no configuration")?.secret, None);
    Ok(())
}

#[test]
fn impostor_cannot_use_an_invitation_from_another_address() -> Result<()> {
    let mut members = running(1)?;
    let (mut invited, id) = invite(&members[0], "invited", false)?;
    let mut impostor = Impostor::listen(0, id, Incarnation(666))?;
    assert!(!impostor.gets_link(&members[0])?);
    invited.start()?;
    assert!(!impostor.gets_link(&members[0])?);
    assert!(!impostor.was_dialled);
    members.push(invited);
    assert_replicates(&members)
}

#[test]
fn forged_hellos_do_not_stop_a_member() -> Result<()> {
    let members = running(1)?;
    let local = Confirmation::decode(&mut Reader::new(dial_back(&members[0])?.payload))?;
    let own = Impostor::listen(0, local.node, local.incarnation)?.hello;
    let key = NodeKey::new([6; 32]);
    let response = receive(&mut introduce(&members[0], &own, &key)?)?;
    let cluster = PeerHello::decode(&mut Reader::new(response.payload))?.cluster;
    for cluster in [cluster, None, Some(ClusterId(1))] {
        for node in [local.node, NodeId(1)] {
            let hello = PeerHello {
                cluster,
                node,
                incarnation: Incarnation(1),
                joined: LogIndex(999),
                ..own.clone()
            };
            assert_eq!(
                receive(&mut introduce(&members[0], &hello, &key)?)?.kind,
                FrameKind::Reject
            );
        }
    }
    assert_replicates(&members)
}

#[test]
fn lagging_member_catches_up_from_leaders_that_it_has_never_met() -> Result<()> {
    let mut members = running(1)?;
    let (mut lagging, _) = invite(&members[0], "lagging", true)?;
    lagging.start()?;
    lagging.terminate()?;
    let (mut second, NodeId(target_id)) = invite(&members[0], "second", false)?;
    second.start()?;
    eventually("it votes and leads", || {
        // A transfer can take effect although its call fails, and every later call then fails too.
        _ = members[0].client().ok()?.call(&MoveLeaderRequest { target_id });
        second
            .client()
            .ok()?
            .call(&StatusRequest {})
            .ok()
            .filter(|status| status.leader == target_id)
    })?;
    second.put("key", "1")?;
    lagging.start()?;
    assert_eq!(lagging.get("key")?.as_deref(), Some("1"));

    // Once no known member is left, the operator has to name a new one.
    lagging.terminate()?;
    let (mut third, _) = invite(&second, "third", false)?;
    third.start()?;
    members.push(second);
    for old in &mut members {
        let request = MemberRemoveRequest { id: old.id()? };
        eventually("another member votes", || third.client().ok()?.call(&request).ok())?;
        old.wait_for_exit()?;
    }
    let list = initial_cluster([&lagging, &third]);
    lagging.add_options(&["--initial-cluster", &list]).start()?;
    assert_replicates(&[third, lagging])
}

#[test]
fn members_keep_their_addresses_when_they_restart_without_the_initial_options() -> Result<()> {
    let mut members = running(2)?;
    // The second restart would fail if a leader had stored the default address during the first.
    for _ in 0..2 {
        for member in &mut members {
            member.kill()?;
            let list = format!("--initial-cluster={}=http://localhost:2380", member.name);
            member.add_options(&["--initial-advertise-peer-urls=http://localhost:2380", &list]);
        }
        start_all(&mut members)?;
        assert_replicates(&members)?;
    }
    Ok(())
}

#[test]
fn auto_tls_replicates_and_rejects_plain_text() -> Result<()> {
    let mut members = new_cluster(2, |member| {
        member.add_options(&["--peer-auto-tls"]).peer_scheme = "https";
        Ok(())
    })?;
    start_all(&mut members)?;
    assert_eq!(dial_back(&members[0])?.kind, FrameKind::Reject);
    assert_replicates(&members)
}

/// Follows "Enable TLS on a running cluster" in the operations guide.
#[test]
fn change_to_tls_needs_a_member_update_for_the_listed_urls() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = running(2)?;
    members.iter_mut().try_for_each(Member::kill)?;
    members.iter_mut().try_for_each(|member| ca.secure_peers(member))?;
    let list = format!("--initial-cluster={}", initial_cluster(&members));
    members.iter_mut().for_each(|member| _ = member.add_options(&[&list]));
    start_all(&mut members)?;
    for member in &members {
        let url = member.peer_url();
        assert!(!member.etcdctl(&["member", "list"])?.contains(&url));
        let id = format!("{:x}", member.id()?);
        member.etcdctl(&["member", "update", &id, "--peer-urls", &url])?;
        assert!(member.etcdctl(&["member", "list"])?.contains(&url));
    }
    assert_replicates(&members)
}

#[test]
fn members_without_a_ca_file_verify_each_other_with_the_cas_of_the_system() -> Result<()> {
    let ca = Ca::new()?;
    let other_ca = Ca::new()?;
    let mut members = new_cluster(2, |member| {
        present(member, &ca.issue("peer", &["127.0.0.1"])?);
        member.peer_scheme = "https";
        Ok(())
    })?;
    let spawn_all = |members: &mut [Member], trusted: &Ca| {
        for member in members {
            member.spawn_command(member.command().env("SSL_CERT_FILE", trusted.path()))?;
        }
        anyhow::Ok(())
    };
    spawn_all(&mut members, &other_ca)?;
    for member in &mut members {
        member.wait_for_log("untrusted CA")?;
    }
    members.iter_mut().try_for_each(Member::kill)?;
    spawn_all(&mut members, &ca)?;
    members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))?;
    assert_replicates(&members)
}

#[test]
fn member_dials_with_its_client_certificate_and_within_its_tls_versions() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(2, |member| ca.secure_peers(member))?;
    let file = ca.issue("dialler", &[])?;
    members[0].add_options(&["--peer-client-cert-file", &file, "--peer-client-key-file", &file]);
    members[0].add_options(&["--tls-max-version=TLS1.2"]);
    start_all(&mut members)?;
    assert_replicates(&members)?;
    for (option, reason) in
        [("--peer-cert-allowed-cn=peer", "dialler"), ("--tls-min-version=TLS1.3", "TLS version")]
    {
        members[1].kill()?;
        members[1].add_options(&[option]).spawn()?;
        members[1].wait_for_log(reason)?;
    }
    Ok(())
}

/// The attacker has the member's address, and even its data directory.
///
/// Promise: Certificates.
#[test]
fn member_with_a_wrong_certificate_gets_no_link_in_either_direction() -> Result<()> {
    let ca = Ca::new()?;
    let other_ca = Ca::new()?;
    let mut members = new_cluster(3, |member| ca.secure_peers(member))?;
    for member in &mut members[..2] {
        member.add_options(&["--peer-cert-allowed-cn=other,peer"]);
    }
    start_all(&mut members)?;
    members[2].kill()?;
    members[0].put("secret", "1")?;
    for (file, reason, rejection) in [
        (
            ca.issue("client", &["127.0.0.1"])?,
            "does not have an allowed common name",
            "does not accept this certificate",
        ),
        (
            ca.issue("peer", &["192.0.2.1"])?,
            "is not valid for 127.0.0.1",
            "cannot verify a connection",
        ),
        (other_ca.issue("peer", &["127.0.0.1"])?, "untrusted CA", "does not trust the CA"),
    ] {
        present(&mut members[2], &file);
        members[2].spawn()?;
        for (from, to, text) in [(0, 2, reason), (2, 0, rejection)] {
            let address = format!("127.0.0.1:{}", members[to].peer_port.number());
            let is_failed_dial = |line: &str| line.contains(&address) && line.contains(text);
            eventually(text, || members[from].log().lines().any(is_failed_dial).then_some(()))?;
        }
        members[2].kill()?;
    }
    ca.secure_peers(&mut members[2])?;
    members[2].start()?;
    assert!(members[2].get("secret")?.is_some());
    Ok(())
}

/// Returns a revocation list for the certificate in `file`, or an empty one. Members do not check
/// its signature.
pub(crate) fn revocation_list(file: Option<&str>) -> Result<String> {
    let this_update = rcgen::date_time_ymd(2020, 1, 1);
    let next_update = rcgen::date_time_ymd(2090, 1, 1);
    let mut revoked_certs = Vec::new();
    if let Some(file) = file {
        let (_, pem) = x509_parser::pem::parse_x509_pem(&fs::read(file)?)?;
        let serial_number = pem.parse_x509()?.raw_serial().to_vec().into();
        revoked_certs.push(RevokedCertParams {
            serial_number,
            revocation_time: this_update,
            reason_code: None,
            invalidity_date: None,
        });
    }
    let list = CertificateRevocationListParams {
        this_update,
        next_update,
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    Ok(list.signed_by(&Issuer::new(CertificateParams::default(), KeyPair::generate()?))?.pem()?)
}

#[test]
fn revocation_closes_links_and_a_renewed_certificate_restores_them() -> Result<()> {
    let ca = Ca::new()?;
    let stolen = ca.issue("peer", &["127.0.0.1"])?;
    let list = ca.path() + ".crl";
    fs::write(&list, revocation_list(None)?)?;
    let mut members = new_cluster(3, |member| ca.secure_peers(member))?;
    for member in &mut members[..2] {
        member.add_options(&["--peer-crl-file", &list]);
    }
    present(&mut members[2], &stolen);
    start_all(&mut members)?;

    fs::write(&list, revocation_list(Some(&stolen))?)?;
    let revoked_at = Instant::now();
    members[..2].iter().try_for_each(|member| member.wait_for_log("was revoked").map(drop))?;
    assert!(
        revoked_at.elapsed() < 6 * RELOAD_PERIOD,
        "an idle member needs only two reads of the file"
    );
    assert_replicates(&members[..2])?;
    assert!(!has_locally(&members[2], "key")?);

    fs::rename(ca.issue("peer", &["127.0.0.1"])?, &stolen)?;
    eventually("the member catches up", || has_locally(&members[2], "key").ok()?.then_some(()))
}

#[test]
fn peer_options_that_would_not_protect_the_port_stop_the_start() -> Result<()> {
    let ca = Ca::new()?;
    let file = ca.issue("peer", &["127.0.0.1"])?;
    let certificate = format!("--peer-cert-file={file} --peer-key-file={file}");
    let cas = format!("--peer-trusted-ca-file={}", ca.path());
    for (scheme, options, error) in [
        ("https", String::new(), "requires --peer-cert-file"),
        ("https", format!("--peer-cert-file={file}"), "--peer-key-file"),
        ("http", certificate.clone(), "--peer-cert-file requires https"),
        ("http", "--peer-auto-tls".to_owned(), "--peer-auto-tls requires https"),
        ("http", "--initial-advertise-peer-urls=https://127.0.0.1:1".to_owned(), "requires https"),
        ("https", format!("{certificate} --listen-peer-urls=http://127.0.0.1:0"), "requires https"),
        (
            "https",
            format!("{certificate} --listen-peer-urls=https://127.0.0.1:0,http://127.0.0.2:0"),
            "requires https",
        ),
        ("https", format!("--peer-auto-tls {cas}"), "requires --peer-cert-file"),
        (
            "https",
            format!("{certificate} --peer-client-cert-auth"),
            "requires --peer-trusted-ca-file",
        ),
        (
            "https",
            "--peer-auto-tls --peer-cert-allowed-cn=a".to_owned(),
            "requires --peer-trusted-ca-file",
        ),
        ("http", "--peer-cert-allowed-hostname=a".to_owned(), "requires --peer-trusted-ca-file"),
        ("http", format!("--peer-crl-file={file}"), "requires --peer-trusted-ca-file"),
    ] {
        let mut member = Member::new("m0")?;
        member.add_options(&Vec::from_iter(options.split_whitespace())).peer_scheme = scheme;
        assert!(member.fail_to_start()?.contains(error), "{options}");
        assert!(!member.data_dir().exists());
    }
    Ok(())
}

#[test]
fn member_that_waits_for_its_first_start_picks_up_a_corrected_certificate() -> Result<()> {
    let ca = Ca::new()?;
    let mut members = new_cluster(2, |member| ca.secure_peers(member))?;
    let file = ca.issue("client", &["127.0.0.1"])?;
    members[0].add_options(&["--peer-cert-allowed-cn=peer"]);
    present(&mut members[1], &file);
    members.iter_mut().try_for_each(Member::spawn)?;
    members[0].wait_for_log("does not have an allowed common name")?;
    fs::rename(ca.issue("peer", &["127.0.0.1"])?, &file)?;
    members.iter().try_for_each(|member| member.wait_for_log(READY).map(drop))
}

#[test]
fn advice_for_a_wrong_peer_listener_applies_to_kv_etcd() -> Result<()> {
    let members = running(1)?;
    let (mut invited, _) = invite(&members[0], "invited", false)?;
    invited.add_options(&["--listen-peer-urls", &members[0].peer_url()]);
    assert!(invited.fail_to_start()?.contains("--listen-peer-urls: port taken"));
    invited.add_options(&["--listen-peer-urls=http://127.0.0.1:0"]).spawn()?;
    invited.wait_for_log("make it listen there").map(drop)
}
