//! Where nodes are: the address of each, the name that it advertises, and what the name service says.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::node::address;

/// All names and addresses of a run.
///
/// Invariant: no two sites have the same address or advertise the same name.
pub(crate) struct AddressBook {
    /// By site.
    places: Vec<Place>,
    /// The site that has each address, or had it last.
    holders: BTreeMap<SocketAddr, usize>,
    /// Where each name leads.
    records: BTreeMap<String, SocketAddr>,
    /// Wrong answers that the name service gives for now: another address, or none.
    wrong: BTreeMap<String, Option<SocketAddr>>,
}

#[derive(Clone)]
struct Place {
    advertise: String,
    address: SocketAddr,
}

/// Whether a dial is refused at this address once its site has left it. At the others nothing answers at all.
pub(crate) fn refuses_when_vacant(address: SocketAddr) -> bool {
    address.port().is_multiple_of(2)
}

impl AddressBook {
    /// Each site has an address, and a name that leads there.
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

    /// The `--advertise` of a site.
    pub(crate) fn advertise(&self, site: usize) -> String {
        self.places[site].advertise.clone()
    }

    /// The site that has this address, or had it last.
    pub(crate) fn holder(&self, address: SocketAddr) -> usize {
        self.holders[&address]
    }

    pub(crate) fn address(&self, site: usize) -> SocketAddr {
        self.places[site].address
    }

    /// Where a `HOST:PORT` leads now.
    pub(crate) fn resolve(&self, name: &str) -> Option<SocketAddr> {
        let record = self.records.get(name).copied();
        name.parse().ok().or(self.wrong.get(name).copied().unwrap_or(record))
    }

    /// An address that nobody ever had.
    pub(crate) fn unused(&self) -> SocketAddr {
        let number = u16::try_from(self.holders.len() + 1).expect("few moves");
        let [high, low] = number.to_be_bytes();
        SocketAddr::from(([10, 0, high, low], 9000 + number % 2))
    }

    /// The addresses that these sites have, or had last.
    pub(crate) fn used_by(&self, sites: &[usize]) -> Vec<SocketAddr> {
        self.holders.keys().copied().filter(|address| sites.contains(&self.holder(*address))).collect()
    }

    pub(crate) fn is_vacant(&self, address: SocketAddr) -> bool {
        self.address(self.holder(address)) != address
    }

    /// A site gets another address under its old name, as a container does. One without a name stays where it is.
    pub(crate) fn relocate(&mut self, site: usize, address: SocketAddr) {
        let advertise = self.advertise(site);
        if advertise.parse::<SocketAddr>().is_err() {
            self.settle(site, Place { advertise, address });
        }
    }

    /// A site gets another address and advertises something else. Its old name leads to its old address still.
    pub(crate) fn rename(&mut self, site: usize, advertise: String, address: SocketAddr) {
        self.settle(site, Place { advertise, address });
    }

    /// The name service forgets a name.
    pub(crate) fn forget(&mut self, name: &str) {
        self.records.remove(name);
    }

    /// Two sites get each other's name and address.
    pub(crate) fn exchange(&mut self, one: usize, other: usize) {
        let (first, second) = (self.places[one].clone(), self.places[other].clone());
        self.settle(one, second);
        self.settle(other, first);
    }

    /// The name of a site leads to this address, or nowhere, until [`AddressBook::correct`].
    pub(crate) fn mislead(&mut self, site: usize, to: Option<SocketAddr>) {
        self.wrong.insert(self.advertise(site), to);
    }

    /// The name service tells the truth again.
    pub(crate) fn correct(&mut self) {
        self.wrong.clear();
    }

    fn settle(&mut self, site: usize, place: Place) {
        self.holders.insert(place.address, site);
        self.records.insert(place.advertise.clone(), place.address);
        self.places[site] = place;
    }
}
