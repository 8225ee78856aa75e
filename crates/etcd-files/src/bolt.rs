//! Reads bbolt's file format, version 2: pages, buckets, and pairs in key order. It keeps one page
//! per level of the tree in memory, whatever the size of the file, and does not interpret the
//! content of the buckets.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::EtcdFileError;

pub(super) const PAGE_HEADER: usize = 16;
pub(super) const ELEMENT: usize = 16;
/// Length of the meta data after the page header, including the checksum.
const META: usize = 64;
pub(super) const FLAG_BRANCH: u16 = 1;
pub(super) const FLAG_LEAF: u16 = 2;
/// Flag of an element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 1;
/// Length of root page number and sequence number, which precede an inline bucket.
const BUCKET_HEADER: usize = 16;
pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;
/// Possible page sizes. They depend on the system that wrote the file. The second meta page starts
/// at the second page.
const PAGE_SIZES: [u64; 7] = [1 << 10, 1 << 11, 1 << 12, 1 << 13, 1 << 14, 1 << 15, 1 << 16];
/// Maximum depth of a tree. With two children per branch, a tree of this depth has more pages than
/// fit into a file.
const DEPTH_MAX: usize = 64;
/// Maximum number of buckets in a file; etcd has ten. Each bucket is walked separately, so several
/// buckets may refer to the same pages. This limits how often a page is read.
const BUCKETS_MAX: usize = 64;
/// Maximum length of one page with its overflow pages, which are read into memory together. In etcd
/// one value has at most a few MiB.
const RUN_BYTES_MAX: u64 = 1 << 30;

/// The bytes of a database.
pub(super) trait PageSource: std::fmt::Debug + Send + Sync {
    /// Fills `buffer` with the bytes at `offset`.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl PageSource for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

/// The checked header of a leaf or a branch.
pub(super) struct PageHeader {
    /// The number of pages, including the overflow pages.
    pub(super) pages: u64,
    pub(super) is_leaf: bool,
}

/// An open file.
#[derive(Debug)]
pub(super) struct Bolt {
    path: PathBuf,
    file: Box<dyn PageSource>,
    page_bytes: u64,
    /// Number of pages in use.
    pages: u64,
    root: u64,
}

/// Location of the pairs of a bucket.
#[derive(Clone, Debug)]
pub(super) enum BucketLocation {
    /// In a tree with this root page.
    Tree(u64),
    /// In a page stored within the value of the parent.
    Inline(Vec<u8>),
}

/// Called for each element: key, value, whether the value is a bucket, and the estimated share of the
/// tree that comes before it.
pub(super) type Each<'a> = &'a mut dyn FnMut(&[u8], &[u8], bool, f64) -> Result<(), EtcdFileError>;

/// Checks during a walk that no page occurs twice and that the keys are in order. Also measures how
/// far the walk is.
pub(super) struct WalkChecks {
    /// One bit for each page.
    visited: Vec<u64>,
    last: Option<Vec<u8>>,
    /// Share of the tree that was passed, if all children of a page have the same size.
    passed: f64,
}

impl WalkChecks {
    pub(super) fn new(pages: u64) -> Self {
        Self { visited: vec![0; pages.div_ceil(64) as usize], last: None, passed: 0.0 }
    }

    /// Returns false if the page was visited before.
    fn visit(&mut self, page: u64) -> bool {
        let word = (page / 64) as usize;
        let bit = 1 << (page % 64);
        let was_visited = self.visited[word] & bit != 0;
        self.visited[word] |= bit;
        !was_visited
    }

    /// Returns false if the key is not greater than the previous one.
    fn follows(&mut self, key: &[u8]) -> bool {
        let last = self.last.get_or_insert_default();
        // An empty key fails, even as the first one; bbolt does not allow empty keys.
        let follows = key > last.as_slice();
        last.clear();
        last.extend_from_slice(key);
        follows
    }
}

struct MetaPage {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Bolt {
    /// Reads the meta pages of an open file. Bytes after the last page are ignored.
    pub(super) fn open(path: &Path, file: File) -> Result<Self, EtcdFileError> {
        let metadata = file.metadata().map_err(|error| EtcdFileError::io("read", path, error))?;
        if !metadata.is_file() {
            return Err(foreign(path, "it is not a regular file"));
        }
        Self::on(path, Box::new(file), metadata.len())
    }

    /// Like [`Self::open`], for any source of `file_bytes` bytes.
    pub(super) fn on(
        path: &Path,
        file: Box<dyn PageSource>,
        file_bytes: u64,
    ) -> Result<Self, EtcdFileError> {
        let meta = newest_meta(path, file.as_ref(), file_bytes)?;
        if meta.pages.checked_mul(meta.page_bytes).is_none_or(|bytes| bytes > file_bytes) {
            let reason = format!(
                "the database has {} pages of {} bytes, but the file is shorter",
                meta.pages, meta.page_bytes
            );
            return Err(EtcdFileError::damaged(path, file_bytes, reason));
        }
        let MetaPage { page_bytes, pages, root, .. } = meta;
        Ok(Self { path: path.to_owned(), file, page_bytes, pages, root })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Size of the database. Unit: bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    pub(super) fn damaged(&self, page: u64, reason: impl Into<String>) -> EtcdFileError {
        let reason = format!("page {page}: {}", reason.into());
        EtcdFileError::damaged(&self.path, page.saturating_mul(self.page_bytes), reason)
    }

    /// All top-level buckets by name.
    pub(super) fn buckets(&self) -> Result<BTreeMap<Vec<u8>, BucketLocation>, EtcdFileError> {
        let mut buckets = BTreeMap::new();
        let mut walk = WalkChecks::new(self.pages);
        self.walk_tree(self.root, 0, 1.0, &mut walk, &mut |name, value, is_bucket, _| {
            if !is_bucket {
                return Err(
                    self.damaged(self.root, "the root page has a pair that is not a bucket")
                );
            }
            if buckets.len() == BUCKETS_MAX {
                return Err(self.damaged(self.root, format!("more than {BUCKETS_MAX} buckets")));
            }
            buckets.insert(name.to_vec(), self.bucket(value)?);
            Ok(())
        })?;
        Ok(buckets)
    }

    fn bucket(&self, value: &[u8]) -> Result<BucketLocation, EtcdFileError> {
        let Some((header, inline)) = value.split_at_checked(BUCKET_HEADER) else {
            return Err(self.damaged(self.root, "a bucket has no header"));
        };
        Ok(match le64(header, 0) {
            0 => BucketLocation::Inline(inline.to_vec()),
            root => BucketLocation::Tree(root),
        })
    }

    /// Calls `each` for all pairs of a bucket in key order. Fails if the bucket contains a bucket,
    /// because etcd does not nest them.
    pub(super) fn for_each(
        &self,
        bucket: &BucketLocation,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), EtcdFileError>,
    ) -> Result<(), EtcdFileError> {
        self.for_each_with_share(bucket, |key, value, _| each(key, value))
    }

    /// As `for_each`. `each` also gets the share of the bucket that comes before the pair: an
    /// estimate, 0 to 1.
    pub(super) fn for_each_with_share(
        &self,
        bucket: &BucketLocation,
        mut each: impl FnMut(&[u8], &[u8], f64) -> Result<(), EtcdFileError>,
    ) -> Result<(), EtcdFileError> {
        let mut pair = |key: &[u8], value: &[u8], is_bucket: bool, passed: f64| {
            if is_bucket {
                return Err(self.damaged(self.root, "a bucket contains another bucket"));
            }
            each(key, value, passed)
        };
        match bucket {
            BucketLocation::Tree(root) => {
                self.walk_tree(*root, 0, 1.0, &mut WalkChecks::new(self.pages), &mut pair)
            }
            BucketLocation::Inline(page) => {
                let flags = page.get(8..10).map_or(0, |flags| le16(flags, 0));
                if flags & FLAG_LEAF == 0 {
                    return Err(self.damaged(self.root, "an inline bucket is not a leaf page"));
                }
                self.walk_leaf(self.root, page, &mut WalkChecks::new(0), &mut pair)
            }
        }
    }

    /// `share` is the size of this part, compared to the whole tree.
    fn walk_tree(
        &self,
        number: u64,
        depth: usize,
        share: f64,
        walk: &mut WalkChecks,
        each: Each<'_>,
    ) -> Result<(), EtcdFileError> {
        if depth > DEPTH_MAX {
            return Err(self.damaged(number, "the tree is too deep"));
        }
        let (page, is_leaf) = self.page(number, walk)?;
        if is_leaf {
            self.walk_leaf(number, &page, walk, each)?;
            walk.passed += share;
            return Ok(());
        }
        let children = self.children(number, &page)?;
        drop(page);
        let share = share / children.len() as f64;
        children
            .into_iter()
            .try_for_each(|child| self.walk_tree(child, depth + 1, share, walk, each))
    }

    /// Reads a page with its overflow pages. Also returns whether the page is a leaf.
    fn page(&self, number: u64, walk: &mut WalkChecks) -> Result<(Vec<u8>, bool), EtcdFileError> {
        // The first two pages are meta pages.
        if !(2..self.pages).contains(&number) {
            return Err(self.damaged(number, "there is no such page"));
        }
        let offset = number * self.page_bytes;
        let mut page = vec![0; self.page_bytes as usize];
        self.read(&mut page, offset)?;
        let PageHeader { pages, is_leaf } = self.header(number, &page)?;
        // Includes the overflow pages. Otherwise a small file could contain many large pages.
        if let Some(repeated) = (number..number + pages).find(|page| !walk.visit(*page)) {
            return Err(self.damaged(repeated, "it is used twice"));
        }
        page.resize((pages * self.page_bytes) as usize, 0);
        self.read(&mut page[self.page_bytes as usize..], offset + self.page_bytes)?;
        Ok((page, is_leaf))
    }

    /// Checks the header of the page that must have this number.
    pub(super) fn header(&self, number: u64, page: &[u8]) -> Result<PageHeader, EtcdFileError> {
        let found = le64(page, 0);
        if found != number {
            return Err(self.damaged(number, format!("its header has the number {found}")));
        }
        let pages = u64::from(le32(page, 12)) + 1;
        if number + pages > self.pages || pages * self.page_bytes > RUN_BYTES_MAX {
            return Err(self.damaged(number, "its overflow pages reach beyond the end of the file"));
        }
        match le16(page, 8) & (FLAG_BRANCH | FLAG_LEAF) {
            kind @ (FLAG_BRANCH | FLAG_LEAF) => {
                Ok(PageHeader { pages, is_leaf: kind == FLAG_LEAF })
            }
            _ => Err(self.damaged(number, "it is neither leaf nor branch")),
        }
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), EtcdFileError> {
        let read = self.file.read_at(buffer, offset);
        read.map_err(|error| EtcdFileError::io("read", &self.path, error))
    }

    fn children(&self, number: u64, page: &[u8]) -> Result<Vec<u64>, EtcdFileError> {
        let count = usize::from(le16(page, 10));
        if count == 0 || PAGE_HEADER + count * ELEMENT > page.len() {
            return Err(self.damaged(number, "the branch page is too small for its children"));
        }
        Ok((0..count).map(|index| le64(page, PAGE_HEADER + index * ELEMENT + 8)).collect())
    }

    /// The key of the first pair of a leaf.
    pub(super) fn first_key(leaf: &[u8]) -> Option<&[u8]> {
        let field = |at: usize| le32(leaf, PAGE_HEADER + at) as usize;
        leaf.get(PAGE_HEADER + field(4)..)?.get(..field(8)).filter(|_| le16(leaf, 10) > 0)
    }

    /// Returns the pages below `end` that the tree of a bucket leads to, in key order, without
    /// reading them. Fails if any other leaf of the bucket has a pair.
    pub(super) fn pages_before(
        &self,
        bucket: &BucketLocation,
        end: u64,
    ) -> Result<Vec<u64>, EtcdFileError> {
        let BucketLocation::Tree(root) = bucket else {
            return Err(self.damaged(self.root, "the bucket is inline"));
        };
        let mut walk = WalkChecks::new(self.pages);
        let mut found = Vec::new();
        let mut unvisited = vec![*root];
        while let Some(number) = unvisited.pop() {
            if number < end {
                found.push(number);
                continue;
            }
            match self.page(number, &mut walk)? {
                (page, false) => unvisited.extend(self.children(number, &page)?.into_iter().rev()),
                (page, true) if le16(&page, 10) == 0 => {}
                _ => return Err(self.damaged(number, "it is out of place")),
            }
        }
        Ok(found)
    }

    pub(super) fn walk_leaf(
        &self,
        number: u64,
        page: &[u8],
        walk: &mut WalkChecks,
        each: Each<'_>,
    ) -> Result<(), EtcdFileError> {
        let count = page.get(10..12).map_or(0, |count| usize::from(le16(count, 0)));
        let mut free = PAGE_HEADER + count * ELEMENT;
        if free > page.len() {
            return Err(self.damaged(number, "the leaf page is too small for its pairs"));
        }
        for index in 0..count {
            let element = PAGE_HEADER + index * ELEMENT;
            let field = |at: usize| le32(page, element + at) as usize;
            let key_at = element + field(4);
            let value_at = key_at + field(8);
            let end = value_at + field(12);
            let (Some(key), Some(value)) = (page.get(key_at..value_at), page.get(value_at..end))
            else {
                return Err(self.damaged(number, format!("pair {index} reaches beyond it")));
            };
            // bbolt writes the pairs one after the other. If they could overlap, a small page could
            // contain any amount of data.
            if key_at < free {
                let reason = format!("pair {index} begins within the one before or their list");
                return Err(self.damaged(number, reason));
            }
            free = end;
            if !walk.follows(key) {
                return Err(self.damaged(number, format!("pair {index} is out of order")));
            }
            each(key, value, le32(page, element) & IS_BUCKET != 0, walk.passed)?;
        }
        Ok(())
    }
}

fn foreign(path: &Path, reason: &str) -> EtcdFileError {
    let expected = "a database of etcd (bbolt)";
    EtcdFileError::Foreign { path: path.to_owned(), expected, reason: reason.to_owned() }
}

/// The valid meta page with the higher transaction id. A crash can damage only the one that was
/// being written.
fn newest_meta(
    path: &Path,
    file: &dyn PageSource,
    file_bytes: u64,
) -> Result<MetaPage, EtcdFileError> {
    let at = |offset: u64| -> Result<Option<MetaPage>, EtcdFileError> {
        let mut bytes = [0; PAGE_HEADER + META];
        if offset + bytes.len() as u64 > file_bytes {
            return Ok(None);
        }
        let read = file.read_at(&mut bytes, offset);
        read.map_err(|error| EtcdFileError::io("read", path, error))?;
        Ok(parse_meta(&bytes[PAGE_HEADER..]))
    };
    let first = at(0)?;
    let second = match &first {
        Some(meta) => at(meta.page_bytes)?,
        None => {
            let mut found = None;
            for page_bytes in PAGE_SIZES {
                found = at(page_bytes)?.filter(|meta| meta.page_bytes == page_bytes);
                if found.is_some() {
                    break;
                }
            }
            found
        }
    };
    let newest = [first, second].into_iter().flatten().max_by_key(|meta| meta.transaction);
    newest.ok_or_else(|| foreign(path, "neither of its two meta pages is valid"))
}

fn parse_meta(meta: &[u8]) -> Option<MetaPage> {
    let page_bytes = u64::from(le32(meta, 8));
    let is_sound = le32(meta, 0) == MAGIC
        && le32(meta, 4) == VERSION
        && PAGE_SIZES.contains(&page_bytes)
        && le64(meta, 56) == checksum(&meta[..56]);
    is_sound.then(|| MetaPage {
        page_bytes,
        root: le64(meta, 16),
        pages: le64(meta, 40),
        transaction: le64(meta, 48),
    })
}

/// FNV-1a, 64 bits.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn le16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn le32(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

fn le64(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

/// For the fuzz target: adds a valid meta page before arbitrary bytes, and writes the page numbers,
/// so that the pages can be read.
pub(super) fn with_valid_meta(data: &[u8]) -> Vec<u8> {
    const PAGE: usize = 1024;
    let pages = data.len().div_ceil(PAGE).max(1) + 2;
    let mut file = vec![0; 2 * PAGE];
    file.extend_from_slice(data);
    file.resize(pages * PAGE, 0);
    for page in 2..pages {
        file[page * PAGE..page * PAGE + 8].copy_from_slice(&(page as u64).to_le_bytes());
    }
    let mut meta = Vec::with_capacity(META);
    for field in [MAGIC, VERSION, PAGE as u32, 0] {
        meta.extend_from_slice(&field.to_le_bytes());
    }
    for field in [2, 0, u64::MAX, pages as u64, 7] {
        meta.extend_from_slice(&field.to_le_bytes());
    }
    let sum = checksum(&meta);
    meta.extend_from_slice(&sum.to_le_bytes());
    file[PAGE_HEADER..PAGE_HEADER + META].copy_from_slice(&meta);
    file
}

/// For the fuzz target: corrects the checksums, page numbers and length of a file of arbitrary
/// bytes.
pub(super) fn with_corrected_checksums(data: &[u8]) -> Vec<u8> {
    let named = data.get(PAGE_HEADER + 8..PAGE_HEADER + 12).map_or(0, |field| le32(field, 0));
    let page_bytes = PAGE_SIZES.into_iter().find(|size| *size == u64::from(named));
    let page = page_bytes.unwrap_or(4096) as usize;
    let pages = data.len().div_ceil(page).max(3);
    let mut file = data.to_vec();
    file.resize(pages * page, 0);
    for start in [0, page] {
        let meta = &mut file[start + PAGE_HEADER..start + PAGE_HEADER + META];
        for (index, field) in [MAGIC, VERSION, page as u32].into_iter().enumerate() {
            meta[index * 4..index * 4 + 4].copy_from_slice(&field.to_le_bytes());
        }
        if le64(meta, 40) > pages as u64 {
            meta[40..48].copy_from_slice(&(pages as u64).to_le_bytes());
        }
        let sum = checksum(&meta[..56]);
        meta[56..].copy_from_slice(&sum.to_le_bytes());
    }
    let mut number = 2;
    while number < pages {
        let start = number * page;
        file[start..start + 8].copy_from_slice(&(number as u64).to_le_bytes());
        // Overflow pages have no header. An overflow count that exceeds the file is ignored.
        let more = le32(&file, start + 12) as usize;
        number += 1 + if more < pages - number { more } else { 0 };
    }
    file
}
