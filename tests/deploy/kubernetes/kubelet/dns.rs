//! Publishes the DNS names of pods from the EndpointSlices, as late as a DNS cache may.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::Result;

use super::{DNS_CACHE_TIME, SPEED_UP};
use crate::json::{list, text};
use crate::kubernetes::api::{Api, NAMESPACE, Objects};
use crate::sandbox::Network;

/// The cluster's domain. It is not `cluster.local`, because the manifests must not depend on that.
const DOMAIN: &str = "cluster.test";

/// Returns the lines that the kubelet adds to `resolv.conf` for a pod in `namespace`.
pub(super) fn resolver_settings(namespace: &str) -> String {
    format!("search {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\noptions ndots:5")
}

pub(super) struct Dns {
    slices: Objects,
    /// The records that will be served once all of `pending` has been applied.
    latest: BTreeMap<String, Ipv4Addr>,
    /// The changes that are not visible yet, with the time at which they are due. `None` removes the name.
    pending: VecDeque<(Instant, String, Option<Ipv4Addr>)>,
}

impl Dns {
    pub(super) fn new(api: &Api) -> Result<Self> {
        let slices = api.watch("apis/discovery.k8s.io/v1", "endpointslices")?;
        Ok(Self { slices, latest: BTreeMap::new(), pending: VecDeque::new() })
    }

    pub(super) fn sync(&mut self, network: &Network) -> Result<()> {
        let (now, records) = (Instant::now(), self.records()?);
        let removed = self.latest.keys().filter(|name| !records.contains_key(*name));
        let changed = records.keys().filter(|name| records.get(*name) != self.latest.get(*name));
        for name in removed.chain(changed) {
            self.pending.push_back((
                now + DNS_CACHE_TIME / SPEED_UP,
                name.clone(),
                records.get(name).copied(),
            ));
        }
        self.latest = records;
        while let Some((_, name, address)) = self.pending.pop_front_if(|(due, ..)| *due <= now) {
            network.set_dns(&name, address.as_slice())?;
        }
        Ok(())
    }

    /// Returns a record for each ready endpoint that has a host name.
    fn records(&self) -> Result<BTreeMap<String, Ipv4Addr>> {
        let mut records = BTreeMap::new();
        for slice in self.slices.all() {
            let service = text(&slice["metadata"]["labels"]["kubernetes.io/service-name"]);
            for endpoint in list(&slice["endpoints"]) {
                if let Some(host) = endpoint["hostname"].as_str()
                    && endpoint["conditions"]["ready"] == true
                {
                    let address = text(&endpoint["addresses"][0]).parse()?;
                    records.insert(format!("{host}.{service}.{NAMESPACE}.svc.{DOMAIN}"), address);
                }
            }
        }
        Ok(records)
    }
}
