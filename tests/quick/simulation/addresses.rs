//! Simulated addresses and DNS: the address of each site, the name that it advertises, and what
//! each name resolves to.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::node::address;

/// All names and addresses of a run.
///
/// Invariant: no two sites have the same address or advertise the same name.
pub(crate) struct AddressBook {
    /// The current name and address of each site, indexed by site.
    places: Vec<Place>,
    /// The site that has each address, or had it last.
    holders: BTreeMap<SocketAddr, usize>,
    /// The address that each name resolves to.
    records: BTreeMap<String, SocketAddr>,
    /// Temporary wrong DNS results: another address, or `None` if the lookup fails.
    wrong: BTreeMap<String, Option<SocketAddr>>,
}

#[derive(Clone)]
struct Place {
    advertise: String,
    address: SocketAddr,
}

/// Returns whether a dial to `address` is refused once its site has moved away. Otherwise the dial
/// gets no response.
pub(crate) fn refuses_when_vacant(address: SocketAddr) -> bool {
    address.port().is_multiple_of(2)
}

impl AddressBook {
    /// Gives each site an address and a name that resolves to it.
    pub(crate) fn new(sites: usize) -> Self {
        let (holders, records, wrong) = Default::default();
        let mut book = Self { places: Vec::new(), holders, records, wrong };
        for site in 0..sites {
            let place = Place { advertise: address(site), address: book.unused() };
            book.places.push(place.clone());
            book.settle(site, place);
        }
        book
    }

    /// Returns the `--advertise` value of a site.
    pub(crate) fn advertise(&self, site: usize) -> String {
        self.places[site].advertise.clone()
    }

    /// Returns the site that has this address, or had it last.
    pub(crate) fn holder(&self, address: SocketAddr) -> usize {
        self.holders[&address]
    }

    pub(crate) fn address(&self, site: usize) -> SocketAddr {
        self.places[site].address
    }

    /// Resolves a `HOST:PORT`, including any temporary wrong result.
    pub(crate) fn resolve(&self, name: &str) -> Option<SocketAddr> {
        let record = self.records.get(name).copied();
        name.parse().ok().or(self.wrong.get(name).copied().unwrap_or(record))
    }

    /// Returns an address that no site has ever had.
    pub(crate) fn unused(&self) -> SocketAddr {
        let number = u16::try_from(self.holders.len() + 1).expect("few moves");
        let [high, low] = number.to_be_bytes();
        SocketAddr::from(([10, 0, high, low], 9000 + number % 2))
    }

    /// Returns the addresses whose current or last holder is one of `sites`.
    pub(crate) fn used_by(&self, sites: &[usize]) -> Vec<SocketAddr> {
        self.holders
            .keys()
            .copied()
            .filter(|address| sites.contains(&self.holder(*address)))
            .collect()
    }

    pub(crate) fn is_vacant(&self, address: SocketAddr) -> bool {
        self.address(self.holder(address)) != address
    }

    /// Moves a site to another address under the same name, like a restarted container. Does
    /// nothing if the site advertises an IP address.
    pub(crate) fn relocate(&mut self, site: usize, address: SocketAddr) {
        let advertise = self.advertise(site);
        if advertise.parse::<SocketAddr>().is_err() {
            self.settle(site, Place { advertise, address });
        }
    }

    /// Gives a site a new name and address. Its old name still resolves to its old address.
    pub(crate) fn rename(&mut self, site: usize, advertise: String, address: SocketAddr) {
        self.settle(site, Place { advertise, address });
    }

    /// Removes the DNS record of `name`.
    pub(crate) fn forget(&mut self, name: &str) {
        self.records.remove(name);
    }

    /// Swaps the names and addresses of two sites.
    pub(crate) fn exchange(&mut self, one: usize, other: usize) {
        let first = self.places[one].clone();
        let second = self.places[other].clone();
        self.settle(one, second);
        self.settle(other, first);
    }

    /// Makes a site's name resolve to `to`, or fail if that is `None`, until
    /// [`AddressBook::correct`] is called.
    pub(crate) fn mislead(&mut self, site: usize, to: Option<SocketAddr>) {
        self.wrong.insert(self.advertise(site), to);
    }

    /// Removes all wrong DNS results.
    pub(crate) fn correct(&mut self) {
        self.wrong.clear();
    }

    fn settle(&mut self, site: usize, place: Place) {
        self.holders.insert(place.address, site);
        self.records.insert(place.advertise.clone(), place.address);
        self.places[site] = place;
    }
}
