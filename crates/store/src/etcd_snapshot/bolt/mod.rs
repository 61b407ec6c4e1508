//! The file format of bbolt, etcd's embedded database: named *buckets*, each of which is a B+ tree.
//!
//! ```text
//! page:            id u64 | kind u16 | element count u16 | further pages that it occupies u32
//!                  | content
//! meta content:    magic u32 | version u32 | page size u32 | flags u32 | root bucket
//!                  | free list page u64 | page count u64 | transaction u64
//!                  | FNV-1a of these fields u64
//! leaf element:    flags u32 | offset of the key from this element u32 | key length u32
//!                  | value length u32
//! branch element:  offset of the key from this element u32 | key length u32 | child page u64
//! bucket:          root page u64 | sequence u64 | a leaf page, if the root page is 0
//! ```
//!
//! Numbers are little-endian. Pages 0 and 1 are meta pages; a reader uses the valid one with the
//! higher transaction number. A leaf or branch has all its elements first, and then their keys and
//! values in the same order. The entries of the root bucket are the other buckets.

mod reader;
mod writer;

pub(super) use reader::{BoltReader, Entry};
pub(super) use writer::{BoltWriter, Bucket};

/// The number of bytes at the start of a file that [`has_magic`] needs.
pub const MAGIC_END: usize = PAGE_HEADER_BYTES + size_of::<u32>();

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// The size of the fields of a meta page that its checksum covers.
const META_FIELD_BYTES: usize = 56;
/// The size of a bucket's value, without an inline page.
const BUCKET_BYTES: usize = 16;

const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREE_LIST_PAGE: u16 = 0x10;

/// Returns whether a file that starts with `bytes` is a bbolt database, as etcd's snapshots are.
pub fn has_magic(bytes: &[u8]) -> bool {
    bytes.get(PAGE_HEADER_BYTES..MAGIC_END) == Some(&MAGIC.to_le_bytes())
}
