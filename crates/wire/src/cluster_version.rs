//! Cluster versions, which make rolling upgrades possible.
//!
//! During an upgrade, old and new releases run side by side. The **cluster version**, stored in the
//! [configuration](super::entry::Configuration), names the formats that all members understand. Its
//! value is the release that introduced those formats, as major * 65,536 + minor, so 0.4 is 4. A
//! release that changes no network, log or disk format adds no version.
//!
//! The leader raises the version one step at a time, once every member has supported the next
//! version for a while. Code for a new version must follow these rules:
//!
//! * Mark each new field or variant with `#[since]` in its [layout](mod@super::layout).
//! * **Do not propose or send anything new until the entry that raises the version is in the local
//!   log**, and do not write new file formats until that entry is committed. In every log, new
//!   content then follows the entry that allows it.
//! * If a command's behaviour changes, it changes **from that entry's index on**, on every node and
//!   in every replay.
//! * Never change data that is decoded before the version is known: peer hellos, proofs, rejections,
//!   the snapshot header, and a configuration up to its version field.

use std::fmt;

use thiserror::Error;

use super::layout::layout;

/// The cluster versions that this build supports, in ascending order. Never remove one, because
/// every release opens the files of all earlier ones (`docs/reference/stability.md`).
const VERSIONS: &[u32] = &[4, 5, 6, 7];

/// The range of cluster versions that a build supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    /// The oldest supported cluster version.
    pub lowest: u32,
    /// The newest supported cluster version.
    pub highest: u32,
}

impl VersionRange {
    /// The range that this build supports.
    pub const SUPPORTED: Self = Self { lowest: VERSIONS[0], highest: VERSIONS[VERSIONS.len() - 1] };

    /// Checks that a cluster version is within this range.
    ///
    /// # Errors
    /// Fails if the version is outside the range. The error says which release to install.
    pub fn check(self, cluster_version: u32) -> Result<(), ClusterVersionError> {
        if (self.lowest..=self.highest).contains(&cluster_version) {
            Ok(())
        } else {
            Err(ClusterVersionError { cluster_version, versions: self })
        }
    }
}

layout! { struct VersionRange { lowest, highest } }

/// Returns the next higher cluster version that this build supports, if any.
#[must_use]
pub fn after(cluster_version: u32) -> Option<u32> {
    VERSIONS.iter().copied().find(|next| *next > cluster_version)
}

/// Displays a cluster version as the release that introduced it, such as `0.4`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(pub u32);

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0 >> 16, self.0 & 0xFFFF)
    }
}

/// A build does not support the cluster's version. The message says which release to install.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "the cluster version is {}, {}",
    Release(*.cluster_version), hint(*.cluster_version, *.versions)
)]
pub struct ClusterVersionError {
    /// The cluster's current version.
    pub cluster_version: u32,
    /// The range of versions that the build supports.
    pub versions: VersionRange,
}

fn hint(cluster_version: u32, VersionRange { lowest, highest }: VersionRange) -> String {
    let cluster_version = Release(cluster_version);
    let lowest = Release(lowest);
    let highest = Release(highest);
    if cluster_version.0 > highest.0 {
        format!(
            "but this build supports at most {highest}: install kvstore {cluster_version} or \
             later"
        )
    } else {
        format!(
            "but this build needs at least {lowest}: install kvstore {lowest} on every node first, \
             and wait until the cluster version is {lowest}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_version_error_names_the_release_to_install() {
        let versions = VersionRange { lowest: 3, highest: 0x1_0000 };
        assert_eq!(
            [3, 4, 0x1_0000].map(|cluster_version| versions.check(cluster_version)),
            [Ok(()); 3]
        );
        let reported = |cluster_version| versions.check(cluster_version).unwrap_err().to_string();
        assert_eq!(
            reported(0x1_0002),
            "the cluster version is 1.2, but this build supports at most 1.0: install kvstore 1.2 \
             or later"
        );
        assert_eq!(
            reported(2),
            "the cluster version is 0.2, but this build needs at least 0.3: install kvstore 0.3 on \
             every node first, and wait until the cluster version is 0.3"
        );
    }

    #[test]
    fn supported_versions_ascend_from_lowest_to_highest() {
        assert!(VERSIONS.is_sorted_by(|one, next| one < next));
        let mut at = VersionRange::SUPPORTED.lowest;
        while let Some(next) = after(at) {
            at = next;
        }
        assert_eq!(at, VersionRange::SUPPORTED.highest);
    }

    #[test]
    fn highest_version_is_not_newer_than_this_release() {
        let number = |text: &str| text.parse::<u32>().unwrap();
        let local = (number(env!("CARGO_PKG_VERSION_MAJOR")) << 16)
            + number(env!("CARGO_PKG_VERSION_MINOR"));
        assert!(VersionRange::SUPPORTED.highest <= local);
    }
}
