//! Writes a bbolt database from front to back, without holding its content.
//!
//! The meta pages come first in the file, but contain the page count and the id of the last page.
//! So the writer reads every entry twice: once to lay out the pages, and once to encode them.

use std::ops::Range;

use bytes::BufMut;
use kvstore_core::types::fnv1a;

use super::{
    BRANCH_PAGE, ELEMENT_BYTES, FREE_LIST_PAGE, LEAF_PAGE, MAGIC, META_PAGE, PAGE_HEADER_BYTES,
    VERSION,
};

const PAGE_BYTES: usize = 4096;
/// The maximum size of a key, in bytes. The longest keys are the names of users and roles.
const MAX_KEY_BYTES: usize = 256;
/// A branch leaves at least this many bytes for each key, which is enough for a revision or the id
/// of a lease.
const USUAL_KEY_BYTES: usize = 24;
/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 0x01;

/// A key and its value.
type Entry = (Vec<u8>, Vec<u8>);

/// The content of one bucket.
pub(crate) struct Bucket {
    len: usize,
    entry: Box<dyn Fn(usize) -> Entry + Send>,
    element_flags: u32,
}

impl Bucket {
    /// Creates a bucket of `len` entries, which `entry` computes from their position. It must
    /// always return the same entry for a position. The keys must ascend, and have at most
    /// [`MAX_KEY_BYTES`].
    pub(crate) fn computed(len: usize, entry: impl Fn(usize) -> Entry + Send + 'static) -> Self {
        Self { len, entry: Box::new(entry), element_flags: 0 }
    }

    /// Creates a bucket with these entries, in any order.
    pub(crate) fn of(mut entries: Vec<Entry>) -> Self {
        entries.sort();
        Self::computed(entries.len(), move |at| entries[at].clone())
    }
}

/// A page, together with its overflow pages.
struct Page {
    id: u64,
    content: Content,
}

enum Content {
    Meta,
    FreeList,
    /// A leaf page. The fields are a position in `BoltWriter::buckets`, and the range of that
    /// bucket's entries that the page holds.
    Leaf(usize, Range<usize>),
    /// A branch page, whose children are at these positions in `BoltWriter::pages`.
    Branch(Range<usize>),
}

/// Encodes a database one page at a time.
///
/// Invariant: `pages` is in the order of the file, has no gaps, and ends with the root of the root
/// bucket.
pub(crate) struct BoltWriter {
    buckets: Vec<Bucket>,
    pages: Vec<Page>,
    /// The id that follows the last page.
    page_count: u64,
    /// The number of items of `pages` that have been encoded.
    written: usize,
}

impl BoltWriter {
    /// Lays out a database with these named buckets.
    pub(crate) fn new(buckets: impl IntoIterator<Item = (&'static [u8], Bucket)>) -> Self {
        let mut writer = Self { buckets: Vec::new(), pages: Vec::new(), page_count: 0, written: 0 };
        for content in [Content::Meta, Content::Meta, Content::FreeList] {
            writer.add_page(content, PAGE_BYTES);
        }
        let mut roots = Vec::new();
        for (name, bucket) in buckets {
            writer.add_bucket(bucket);
            roots.push((name.to_vec(), writer.last_bucket()));
        }
        writer.add_bucket(Bucket { element_flags: IS_BUCKET, ..Bucket::of(roots) });
        writer
    }

    /// Returns the size of the database, in bytes.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.page_count * PAGE_BYTES as u64
    }

    fn add_page(&mut self, content: Content, bytes: usize) {
        self.pages.push(Page { id: self.page_count, content });
        self.page_count += bytes.div_ceil(PAGE_BYTES) as u64;
    }

    /// Adds the leaves of a bucket, and then each level of its branches.
    fn add_bucket(&mut self, bucket: Bucket) {
        let position = self.buckets.len();
        let first_leaf = self.pages.len();
        let mut start = 0;
        let mut bytes = PAGE_HEADER_BYTES;
        let mut longest_key = USUAL_KEY_BYTES;
        for at in 0..bucket.len {
            let (key, value) = (bucket.entry)(at);
            assert!(
                key.len() <= MAX_KEY_BYTES,
                "a branch has no space for keys of {} bytes",
                key.len()
            );
            longest_key = longest_key.max(key.len());
            let entry_bytes = ELEMENT_BYTES + key.len() + value.len();
            if at > start && bytes + entry_bytes > PAGE_BYTES {
                self.add_page(Content::Leaf(position, start..at), bytes);
                start = at;
                bytes = PAGE_HEADER_BYTES;
            }
            bytes += entry_bytes;
        }
        self.add_page(Content::Leaf(position, start..bucket.len), bytes);
        self.buckets.push(bucket);

        let max_children = (PAGE_BYTES - PAGE_HEADER_BYTES) / (ELEMENT_BYTES + longest_key);
        let mut level = first_leaf..self.pages.len();
        while level.len() > 1 {
            // Divide the children evenly among the branches, because bbolt panics when it deletes a
            // key below a branch that has only one child.
            let branches = level.len().div_ceil(max_children);
            let boundary = |branch: usize| level.start + level.len() * branch / branches;
            for branch in 0..branches {
                self.add_page(Content::Branch(boundary(branch)..boundary(branch + 1)), PAGE_BYTES);
            }
            level = level.end..self.pages.len();
        }
    }

    /// Returns the value that the root bucket stores for the bucket that was added last: its root
    /// page and a sequence number of 0.
    fn last_bucket(&self) -> Vec<u8> {
        let root = self.pages.last().expect("a bucket has a page").id;
        [root, 0].map(u64::to_le_bytes).concat()
    }

    /// Encodes the next page, or returns `None` after the last.
    pub(crate) fn next_page(&mut self) -> Option<Vec<u8>> {
        let Page { id, content } = self.pages.get(self.written)?;
        self.written += 1;
        let (kind, count, body) = match content {
            Content::Meta => (META_PAGE, 0, self.meta(*id)),
            Content::FreeList => (FREE_LIST_PAGE, 0, Vec::new()),
            Content::Leaf(bucket, entries) => {
                (LEAF_PAGE, entries.len(), self.leaf(*bucket, entries.clone()))
            }
            Content::Branch(children) => {
                (BRANCH_PAGE, children.len(), self.branch(children.clone()))
            }
        };
        let bytes = (PAGE_HEADER_BYTES + body.len()).next_multiple_of(PAGE_BYTES);
        let mut page = Vec::with_capacity(bytes);
        page.put_u64_le(*id);
        page.put_u16_le(kind);
        page.put_u16_le(count.try_into().expect("a page has space for at most 255 elements"));
        page.put_u32_le(length(bytes / PAGE_BYTES - 1));
        page.put_slice(&body);
        page.resize(bytes, 0);
        Some(page)
    }

    fn meta(&self, id: u64) -> Vec<u8> {
        let mut fields = [MAGIC, VERSION, length(PAGE_BYTES), 0].map(u32::to_le_bytes).concat();
        fields.put_slice(&self.last_bucket());
        // The free list follows the meta pages. bbolt keeps even transactions in page 0, and odd
        // ones in page 1.
        let free_list = 2;
        let transaction = id;
        fields.put_slice(&[free_list, self.page_count, transaction].map(u64::to_le_bytes).concat());
        fields.put_u64_le(fnv1a(&fields));
        fields
    }

    fn leaf(&self, bucket: usize, entries: Range<usize>) -> Vec<u8> {
        let Bucket { entry, element_flags, .. } = &self.buckets[bucket];
        let mut body = vec![0; entries.len() * ELEMENT_BYTES];
        for (at, (key, value)) in (0..).step_by(ELEMENT_BYTES).zip(entries.map(entry)) {
            let fields =
                [*element_flags, length(body.len() - at), length(key.len()), length(value.len())];
            (&mut body[at..]).put_slice(fields.map(u32::to_le_bytes).as_flattened());
            body.put_slice(&key);
            body.put_slice(&value);
        }
        body
    }

    fn branch(&self, children: Range<usize>) -> Vec<u8> {
        let mut body = vec![0; children.len() * ELEMENT_BYTES];
        for (at, child) in (0..).step_by(ELEMENT_BYTES).zip(&self.pages[children]) {
            let key = self.first_key(child);
            let offset = body.len() - at;
            let mut element = &mut body[at..];
            element.put_u32_le(length(offset));
            element.put_u32_le(length(key.len()));
            element.put_u64_le(child.id);
            body.put_slice(&key);
        }
        body
    }

    fn first_key(&self, page: &Page) -> Vec<u8> {
        match &page.content {
            Content::Leaf(bucket, entries) => (self.buckets[*bucket].entry)(entries.start).0,
            Content::Branch(children) => self.first_key(&self.pages[children.start]),
            Content::Meta | Content::FreeList => unreachable!("a child is a leaf or a branch"),
        }
    }
}

fn length(count: usize) -> u32 {
    count.try_into().expect("a page is far smaller than 4 GiB")
}
