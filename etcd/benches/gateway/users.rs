//! The throughput of callers with tokens, compared with that of the same cluster while
//! authentication is off.

use std::time::Duration;

use anyhow::Result;
use kvstore_etcd_api::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest, Permission, PermissionType,
    UserAddOptions,
};
use kvstore_etcd_testkit::grpc_client::GrpcClient;
use kvstore_testkit::bench_report::quantile;

use super::go::Operation;
use super::{Plan, throughput};
use crate::rounds::alternate;
use crate::table::Row;

/// The password of all users. The Go client has the same one, and the same names.
const PASSWORD: &str = "secret";

/// Runs each load in pairs of rounds, and reports the medians. Each caller is another user, with a
/// role of its own.
pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let (users, callers) = plan.size((1_000, 64), (4, 2));
    let (rounds, milliseconds) = plan.size((4 * usize::from(plan.options.rounds), 1_250), (1, 100));
    let servers = plan.start_ours()?;
    let ports = servers.endpoints();
    throughput::fill(ports[0])?;
    let mut client = GrpcClient::connect(&format!("http://127.0.0.1:{}", ports[0]), None)?;
    println!("  adding {users} users");
    add_user(&mut client, "root", true)?;
    for number in 0..users {
        add_user(&mut client, &format!("user{number}"), number < callers)?;
    }
    let mut rows = Vec::new();
    for operation in [Operation::Put, Operation::Txn, Operation::Get] {
        let load = format!("{}, {callers} clients", operation.name());
        println!("  {load}");
        let rates = alternate(rounds, ["off", "on"], "calls/s", |side| {
            let logs_in = side == 1;
            if logs_in {
                client.call(&AuthEnableRequest {})?;
            }
            let round = plan.client.saturate(
                &ports,
                operation,
                callers,
                logs_in,
                Duration::from_millis(milliseconds),
            )?;
            if logs_in {
                let login = client.call(&AuthenticateRequest {
                    name: "root".into(),
                    password: PASSWORD.into(),
                })?;
                client.call_with(&AuthDisableRequest {}, &[("token", &login.token)])?;
            }
            Ok(round.latencies.len() as f64 / round.duration.as_secs_f64())
        })?;
        let [off, on] = rates.map(|rates| quantile(&rates, 0.5));
        rows.push(Row::new(format!("{load}: authentication off"), off, 0, "calls/s"));
        rows.push(Row::new(format!("{load}: with tokens"), on, 0, "calls/s"));
        rows.push(Row::new("  rate, with tokens / off", on / off, 2, "times"));
    }
    Ok(rows)
}

/// Adds a user, and a role of the same name that covers the keys of the Go client.
fn add_user(client: &mut GrpcClient, name: &str, has_password: bool) -> Result<()> {
    let options = Some(UserAddOptions { no_password: !has_password });
    client.call(&AuthUserAddRequest {
        name: name.into(),
        password: PASSWORD.into(),
        options,
        ..Default::default()
    })?;
    client.call(&AuthRoleAddRequest { name: name.into() })?;
    for (start, end) in [("bench/", "bench0"), ("update/", "update0"), ("warm-up", "")] {
        let grant = Permission {
            perm_type: PermissionType::ReadWrite as i32,
            key: start.into(),
            range_end: end.into(),
        };
        client.call(&AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(grant) })?;
    }
    client.call(&AuthUserGrantRoleRequest { user: name.into(), role: name.into() })?;
    Ok(())
}
