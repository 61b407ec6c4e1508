//! The memory that idle watches take. The Go client puts all of them on one stream.

use anyhow::Result;

use super::Plan;
use super::servers::FIRST_GATEWAY;
use crate::table::Row;

/// Measures the resident memory of new servers, before and while they hold the watches.
pub(super) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let count = plan.size(10_000, 200);
    let mut rows = Vec::new();
    for servers in plan.start_sides()? {
        let without = servers.resident_mib()?;
        let mut with = Vec::new();
        plan.client.watch(&servers.endpoints(), count, &mut || {
            with = servers.resident_mib()?;
            Ok(())
        })?;
        let what = format!("{}, {count} watches", servers.name());
        if let Some(&gateway) = with.get(FIRST_GATEWAY) {
            rows.push(Row::new(format!("{what}: the gateway"), gateway, 1, "MiB"));
        }
        let unit = format!("MiB, from {:.1} MiB without watches", without.iter().sum::<f64>());
        rows.push(Row::new(format!("{what}: all processes"), with.iter().sum(), 1, &unit));
    }
    Ok(rows)
}
