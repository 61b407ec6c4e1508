//! Levels: how a new release follows the old one node by node, while the cluster serves.
//!
//! For a while old and new programs run side by side. So each cluster has a **level**, which stands in its
//! [configuration](super::entry::Configuration): what all of its programs understand. A level is the release that brought
//! it, major number times 65,536 plus minor number; 0.2 is 2. A release that brings nothing new on the wire, in the log or
//! on disk has none.
//!
//! The leader raises the level, one at a time, once every member has run a program that knows the next one for a
//! while. Whoever writes code for a new level keeps to these rules:
//!
//! * **Nothing of a level is proposed or sent before the entry that raised it stands in the own log**, and no file is
//!   written in its way before that entry is committed. So in every log, what is new stands behind the entry that allows it.
//! * A command that is to be applied in another way is so **from that entry's index on**, on every node and in every replay.
//! * What is read before it is known what the other end understands keeps its form for ever: the introductions of
//!   nodes, refusals, the header of a snapshot, and a configuration up to its level.
//!
//! `tests/faults/next_release.patch` is an example of it all: a release with one level more.

use std::fmt;

use thiserror::Error;

use super::layout::layout;

/// The levels that this program supports, ascending, and what each brings. The last two releases' at least, so that nobody
/// must upgrade to each.
const VERSIONS: [u32; 1] = [
    // 0.1: all of the first release.
    1,
];

/// The levels that a program supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The lowest.
    pub lowest: u32,
    /// The highest.
    pub highest: u32,
}

impl VersionRange {
    /// Those of this program.
    pub const SUPPORTED: Self = Self { lowest: VERSIONS[0], highest: VERSIONS[VERSIONS.len() - 1] };

    /// Whether a program with these levels can take part in a cluster at `cluster_version`.
    ///
    /// # Errors
    /// If not: what to install.
    pub fn check(self, cluster_version: u32) -> Result<(), ClusterVersionError> {
        match (self.lowest..=self.highest).contains(&cluster_version) {
            true => Ok(()),
            false => Err(ClusterVersionError { cluster_version, versions: self }),
        }
    }
}

layout! { struct VersionRange { lowest, highest } }

/// The level to which a cluster can go from this one, as far as this program knows.
#[must_use]
pub fn after(cluster_version: u32) -> Option<u32> {
    VERSIONS.into_iter().find(|next| *next > cluster_version)
}

/// The release that brought a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(pub u32);

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 16, self.0 & 0xFFFF)
    }
}

/// A program cannot take part in a cluster of this level. Whoever installs programs can act on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the cluster is at level {}, {}", Release(*.cluster_version), hint(*.cluster_version, *.versions))]
pub struct ClusterVersionError {
    /// That of the cluster.
    pub cluster_version: u32,
    /// Those of the program.
    pub versions: VersionRange,
}

fn hint(cluster_version: u32, VersionRange { lowest, highest }: VersionRange) -> String {
    let (cluster_version, lowest, highest) = (Release(cluster_version), Release(lowest), Release(highest));
    match cluster_version.0 > highest.0 {
        true => {
            format!("and the program supports {highest} at most: install kvstore {cluster_version} or later")
        }
        false => format!(
            "and the program supports {lowest} at least: install kvstore {lowest} on every node first, and wait until \
             `kv_client member list` shows level {lowest}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_that_is_too_old_or_too_new_is_told_what_to_install() {
        let versions = VersionRange { lowest: 3, highest: 0x1_0000 };
        assert_eq!([3, 4, 0x1_0000].map(|cluster_version| versions.check(cluster_version)), [Ok(()); 3]);
        let reported = |cluster_version| versions.check(cluster_version).unwrap_err().to_string();
        assert_eq!(
            reported(0x1_0002),
            "the cluster is at level 1.2, and the program supports 1.0 at most: install kvstore 1.2 or later"
        );
        assert_eq!(
            reported(2),
            "the cluster is at level 0.2, and the program supports 0.3 at least: install kvstore 0.3 on every node \
             first, and wait until `kv_client member list` shows level 0.3"
        );
    }

    #[test]
    fn own_levels_ascend_and_each_leads_to_the_next() {
        assert!(VERSIONS.is_sorted_by(|one, next| one < next));
        let mut at = VersionRange::SUPPORTED.lowest;
        while let Some(next) = after(at) {
            at = next;
        }
        assert_eq!(at, VersionRange::SUPPORTED.highest);
    }

    #[test]
    fn highest_level_is_that_of_this_release_or_an_earlier_one() {
        let number = |text: &str| text.parse::<u32>().unwrap();
        let local = (number(env!("CARGO_PKG_VERSION_MAJOR")) << 16) + number(env!("CARGO_PKG_VERSION_MINOR"));
        assert!(VersionRange::SUPPORTED.highest <= local);
    }
}
