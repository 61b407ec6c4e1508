//! Rejects a new data directory in which another program's file has the name of a data file. The
//! node would otherwise adopt, overwrite or delete that file.
//!
//! A first start writes the lock file, and then the first segment under a temporary name. All other
//! files come later. So in a directory without a segment, only those two and a blank spare can be
//! ours. A power failure may have cut them short, or left zeroes in them. It may also have torn
//! any page of the segment.

use super::disk::{self, Disk, LOCK};
use super::recovery::{list, open, unreadable};
use super::restore::UNFINISHED_RESTORE;
use super::segment::{MAGIC, PAGE_BYTES};
use super::snapshot_file::has_its_own_name;
use super::spares::SPARE;
use super::wal::{SMALL_BYTES, UNFINISHED_SEGMENT, segment_number};
use super::{OpenError, OpenResult, is_node_file_name};

/// The most digits that a process id has.
const MAX_PID_BYTES: usize = 10;

/// Checks all files of a directory that has no segment.
pub(super) fn check_files(disk: &mut dyn Disk) -> OpenResult {
    check_lock(disk)?;
    for name in list(disk)? {
        let is_clash = match name.as_str() {
            UNFINISHED_RESTORE => false,
            UNFINISHED_SEGMENT if has_size_of_first_segment(disk, &name)? => false,
            UNFINISHED_SEGMENT | SPARE => {
                let page = first_page(disk, &name)?;
                let has_magic = page.iter().zip(MAGIC).all(|(found, ours)| *found == ours);
                !has_magic && page.iter().any(|byte| *byte != 0)
            }
            name => is_node_file_name(name),
        };
        if is_clash {
            return Err(OpenError::NameClash { path: disk.path_of(&name) });
        }
    }
    Ok(())
}

/// Checks that the lock file may be overwritten: it is beside a segment, or holds a process id.
pub(super) fn check_lock(disk: &mut dyn Disk) -> OpenResult {
    let names = list(disk)?;
    let has_log = names.iter().any(|name| segment_number(name).is_some());
    if has_log || !names.iter().any(|name| name == LOCK) {
        return Ok(());
    }
    let text = first_page(disk, LOCK)?;
    if text.len() > MAX_PID_BYTES || !text.iter().all(|byte| matches!(byte, 0 | b'0'..=b'9')) {
        return Err(OpenError::NameClash { path: disk.path_of(LOCK) });
    }
    Ok(())
}

/// Returns whether a node has written the file `name`, which is named like a snapshot. A user may
/// well name a backup after the Unix time, which also has ten digits.
pub(super) fn is_own_snapshot(disk: &mut dyn Disk, name: &str) -> bool {
    first_page(disk, name).is_ok_and(|page| has_its_own_name(name, &page))
}

fn has_size_of_first_segment(disk: &mut dyn Disk, name: &str) -> OpenResult<bool> {
    let (_, size_bytes) = open(disk, name)?;
    Ok(size_bytes <= SMALL_BYTES && size_bytes.is_multiple_of(PAGE_BYTES as u64))
}

fn first_page(disk: &mut dyn Disk, name: &str) -> OpenResult<Vec<u8>> {
    let (file, size_bytes) = open(disk, name)?;
    disk::read_exact(&file, 0, size_bytes.min(PAGE_BYTES as u64) as usize)
        .map_err(|cause| unreadable(disk, name, cause))
}
