//! Reads a bbolt database from an untrusted file.
//!
//! No page is read twice, and no two entries share a byte. The work is therefore proportional to
//! the size of the file, whatever its pages refer to.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::{Buf, Bytes};
use kvstore_core::types::fnv1a;

use super::{
    BRANCH_PAGE, BUCKET_BYTES, ELEMENT_BYTES, LEAF_PAGE, MAGIC, META_FIELD_BYTES,
    PAGE_HEADER_BYTES, VERSION,
};
use crate::etcd_snapshot::EtcdSnapshotError as Error;

/// The base-2 logarithms of the supported page sizes. bbolt uses the page size of the machine that
/// created the file.
const PAGE_SIZE_BITS: std::ops::RangeInclusive<u32> = 9..=24;
/// The maximum size in bytes of a page together with its overflow pages, which must all fit in
/// memory. bbolt splits a large leaf once it has five entries, so this allows values of 64 MiB.
const MAX_NODE_BYTES: u64 = 256 << 20;

/// An entry of a bucket.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The position of the value in the file, in bytes.
    pub(crate) offset: u64,
}

impl Entry {
    /// Returns the error for damage to this entry.
    pub(crate) fn damaged(&self, what: &'static str) -> Error {
        Error::Damaged { offset: self.offset, what }
    }
}

/// The fields of a valid meta page. Invariant: `page_count * page_bytes` is below 2^63.
#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    page_count: u64,
    transaction: u64,
}

impl Meta {
    /// Reads the meta page at `offset`. Returns `None` if there is no valid one.
    fn read(file: &mut (impl Read + Seek), offset: u64) -> io::Result<Option<Self>> {
        let mut bytes = match read_at(file, offset + PAGE_HEADER_BYTES as u64, META_FIELD_BYTES + 8)
        {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        };
        let checksum = fnv1a(&bytes[..META_FIELD_BYTES]);
        let [magic, version, page_bytes, _flags] = [(); 4].map(|()| bytes.get_u32_le());
        let [root, _sequence, _free_list, page_count, transaction, stored_checksum] =
            [(); 6].map(|()| bytes.get_u64_le());
        let page_bytes = u64::from(page_bytes);
        let is_valid = (magic, version, stored_checksum) == (MAGIC, VERSION, checksum)
            && page_bytes.is_power_of_two()
            && PAGE_SIZE_BITS.contains(&page_bytes.ilog2())
            && [0, page_bytes].contains(&offset)
            && page_count < (1 << 63) / page_bytes;
        Ok(is_valid.then_some(Self { page_bytes, root, page_count, transaction }))
    }
}

/// An open database.
pub(crate) struct BoltReader<R> {
    file: R,
    meta: Meta,
    /// The ids of the pages that have been read.
    visited: BTreeSet<u64>,
}

impl<R: Read + Seek> BoltReader<R> {
    /// Reads the meta pages of `file`.
    pub(crate) fn open(mut file: R) -> Result<Self, Error> {
        let first = Meta::read(&mut file, 0)?;
        let mut second = None;
        // The second meta page starts at the page size, which is unknown if the first is damaged.
        for offset in PAGE_SIZE_BITS.map(|bits| 1 << bits) {
            if second.is_none() && first.is_none_or(|first| first.page_bytes == offset) {
                second = Meta::read(&mut file, offset)?;
            }
        }
        let meta = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        let meta = meta.ok_or(Error::Damaged { offset: 0, what: "neither meta page is valid" })?;
        Ok(Self { file, meta, visited: BTreeSet::new() })
    }

    /// Returns the size of one page, in bytes.
    pub(crate) fn page_bytes(&self) -> u64 {
        self.meta.page_bytes
    }

    /// Returns the size of the database according to its meta page, in bytes.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.meta.page_count * self.meta.page_bytes
    }

    /// Reads `bytes` bytes of the file from `offset`.
    pub(crate) fn read_at(&mut self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        read_at(&mut self.file, offset, bytes)
    }

    /// Returns the entries of the root bucket with these keys. Each is a bucket for
    /// [`for_each`](Self::for_each).
    pub(crate) fn buckets<const N: usize>(
        &mut self,
        names: [&[u8]; N],
    ) -> Result<[Option<Entry>; N], Error> {
        let mut buckets = [const { None }; N];
        let root = self.read_page(self.meta.root, 0)?;
        self.walk(root, |entry| {
            if let Some(at) = names.iter().position(|name| entry.key == name) {
                buckets[at] = Some(entry);
            }
            Ok(())
        })?;
        Ok(buckets)
    }

    /// Calls `visit` for each entry of `bucket`, in ascending order. A bucket can be read only
    /// once, and a missing one counts as empty.
    pub(crate) fn for_each(
        &mut self,
        bucket: Option<Entry>,
        visit: impl FnMut(Entry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(bucket) = bucket else { return Ok(()) };
        if bucket.value.len() < BUCKET_BYTES {
            return Err(bucket.damaged("a bucket is too short"));
        }
        let root = match bucket.value.clone().get_u64_le() {
            0 => Page {
                bytes: bucket.value.slice(BUCKET_BYTES..),
                offset: bucket.offset + BUCKET_BYTES as u64,
            },
            id => self.read_page(id, bucket.offset)?,
        };
        self.walk(root, visit)
    }

    /// Returns the keys of `bucket`, which should be small.
    pub(crate) fn keys(&mut self, bucket: Option<Entry>) -> Result<Vec<Bytes>, Error> {
        let mut keys = Vec::new();
        self.for_each(bucket, |entry| {
            keys.push(entry.key);
            Ok(())
        })?;
        Ok(keys)
    }

    /// Visits the entries below `page`. It does not recurse, because the file determines the depth.
    fn walk(
        &mut self,
        mut page: Page,
        mut visit: impl FnMut(Entry) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // The pages that remain to be read, last first, each with the offset of its parent.
        let mut remaining = Vec::new();
        let mut last_key = Bytes::new();
        loop {
            match page.parse()? {
                Node::Branch(children) => {
                    remaining.extend(children.iter().rev().map(|id| (*id, page.offset)))
                }
                Node::Leaf(entries) => {
                    for entry in entries {
                        if entry.key <= last_key {
                            return Err(entry.damaged("the keys of a bucket are out of order"));
                        }
                        last_key = entry.key.clone();
                        visit(entry)?;
                    }
                }
            }
            let Some((id, parent)) = remaining.pop() else { return Ok(()) };
            page = self.read_page(id, parent)?;
        }
    }

    /// Reads page `id` together with its overflow pages. `referrer` is the file offset of the
    /// reference to this page, for error messages.
    fn read_page(&mut self, id: u64, referrer: u64) -> Result<Page, Error> {
        let Meta { page_bytes, page_count, .. } = self.meta;
        if id >= page_count {
            return Err(Error::Damaged {
                offset: referrer,
                what: "it refers to a page beyond the end",
            });
        }
        let offset = id * page_bytes;
        let damaged = |what| Err(Error::Damaged { offset, what });
        let mut header = self.read_at(offset, PAGE_HEADER_BYTES)?;
        let stored_id = header.get_u64_le();
        let _kind_and_count = header.get_u32_le();
        let pages = 1 + u64::from(header.get_u32_le());
        if stored_id != id {
            return damaged("a page has the wrong id");
        }
        if pages > (page_count - id).min(MAX_NODE_BYTES / page_bytes) {
            return damaged("a page is too long");
        }
        if !(id..id + pages).all(|id| self.visited.insert(id)) {
            return damaged("a page is used twice");
        }
        Ok(Page { bytes: self.read_at(offset, (pages * page_bytes) as usize)?, offset })
    }
}

/// The bytes of a page, and their position in the file.
struct Page {
    bytes: Bytes,
    offset: u64,
}

enum Node {
    Branch(Vec<u64>),
    Leaf(Vec<Entry>),
}

impl Page {
    fn parse(&self) -> Result<Node, Error> {
        let damaged = |what| Error::Damaged { offset: self.offset, what };
        let mut header =
            self.bytes.get(..PAGE_HEADER_BYTES).ok_or(damaged("a page is too short"))?;
        let _id = header.get_u64_le();
        let kind = header.get_u16_le();
        let count = header.get_u16_le();
        let elements_end = PAGE_HEADER_BYTES + usize::from(count) * ELEMENT_BYTES;
        let elements = self.bytes.get(PAGE_HEADER_BYTES..elements_end);
        let elements =
            elements.ok_or(damaged("a page has too many elements"))?.chunks(ELEMENT_BYTES);
        match kind {
            BRANCH_PAGE => {
                Ok(Node::Branch(elements.map(|element| (&element[8..]).get_u64_le()).collect()))
            }
            LEAF_PAGE => {
                let mut entries = Vec::new();
                let mut used = elements_end as u64;
                for (at, mut element) in
                    (PAGE_HEADER_BYTES as u64..).step_by(ELEMENT_BYTES).zip(elements)
                {
                    let [_flags, distance, key_bytes, value_bytes] =
                        [(); 4].map(|()| u64::from(element.get_u32_le()));
                    let start = at + distance;
                    let middle = at + distance + key_bytes;
                    if start < used || middle + value_bytes > self.bytes.len() as u64 {
                        return Err(damaged("an entry overlaps another or the end of its page"));
                    }
                    used = middle + value_bytes;
                    entries.push(Entry {
                        key: self.bytes.slice(start as usize..middle as usize),
                        value: self.bytes.slice(middle as usize..used as usize),
                        offset: self.offset + middle,
                    });
                }
                Ok(Node::Leaf(entries))
            }
            _ => Err(damaged("a page of a bucket is neither a branch nor a leaf")),
        }
    }
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; bytes];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut buffer)?;
    Ok(buffer.into())
}
