//! Writes bbolt's file format, version 2, as a stream. The first pass over the rows plans the leaf
//! pages and keeps only the first key and the size of each. Then all page numbers and the file size
//! are known, and the second pass writes the pages in order. The small buckets are built in memory.
//!
//! Order of the pages: two meta pages, leaves of the row bucket, its branches, the small buckets,
//! the root. There are no free pages and no freelist.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use kelson_storage::hooks::{MeasuredRow, ViewRows, next_revision_key, revision_bytes};
use kelson_storage::{Fatal, RevisionKey, Row};

use super::content::{Bucket, Buckets, KEY_BUCKET};
use crate::bolt::{
    ELEMENT, FLAG_BRANCH, FLAG_LEAF, IS_BUCKET, MAGIC, PAGE_HEADER, VERSION, checksum,
};

pub(crate) const PAGE: usize = 4096;
const FLAG_META: u16 = 4;
const NO_FREE_LIST: u64 = u64::MAX;
/// First page after the meta pages.
pub(crate) const FIRST_PAGE: u64 = 2;
/// Approximate size of a chunk of leaves. Unit: bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// One planned leaf of rows.
struct PlannedLeaf {
    first: RevisionKey,
    is_tombstone: bool,
    rows: u32,
    pages: u32,
}

/// The whole file except the rows.
pub(super) struct FileLayout {
    leaves: Vec<PlannedLeaf>,
    metas: Vec<u8>,
    /// The pages after the leaves.
    later_pages: Vec<u8>,
    pages: u64,
}

impl FileLayout {
    /// Runs the first pass. Calls `each` for all rows, and ends at its first error.
    pub(super) fn new<E: From<Fatal>>(
        rows: &ViewRows,
        buckets: &Buckets,
        mut each: impl FnMut(&[MeasuredRow]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut leaves = Vec::new();
        let mut open = OpenLeaf::default();
        rows.measure(|rows| {
            for row in rows {
                let bytes = row_bytes(row.tombstone, row.len);
                if !open.fits(bytes) {
                    leaves.extend(open.close());
                }
                open.add(row.key, row.tombstone, bytes);
            }
            each(rows)
        })?;
        leaves.extend(open.close());
        Ok(Self::lay_out(leaves, buckets))
    }

    fn lay_out(leaves: Vec<PlannedLeaf>, buckets: &Buckets) -> Self {
        let mut next = FIRST_PAGE;
        let mut level = Vec::with_capacity(leaves.len());
        for leaf in &leaves {
            level.push((revision_bytes(leaf.first, leaf.is_tombstone), next));
            next += u64::from(leaf.pages);
        }
        let mut buffer = PageBuffer { bytes: Vec::new(), next };
        let mut root = Bucket::new();
        let rows_root = if level.is_empty() { buffer.leaf(&[], 0) } else { buffer.branches(level) };
        root.insert(KEY_BUCKET.as_bytes().to_vec(), bucket_value(rows_root));
        for (name, pairs) in buckets.0.iter().filter(|(name, _)| **name != KEY_BUCKET) {
            let pairs: Vec<_> = pairs.iter().collect();
            root.insert(name.as_bytes().to_vec(), bucket_value(buffer.tree(&pairs, 0)));
        }
        let root_page = buffer.tree(&root.iter().collect::<Vec<_>>(), IS_BUCKET);
        let pages = buffer.next;
        let metas = [meta_page(0, root_page, pages, 2), meta_page(1, root_page, pages, 1)].concat();
        Self { leaves, metas, later_pages: buffer.bytes, pages }
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.pages * PAGE as u64
    }

    /// Starts the second pass.
    pub(super) fn into_chunks(self, rows: ViewRows) -> SnapshotChunks {
        SnapshotChunks {
            metas: Some(self.metas),
            leaves: self.leaves.into_iter(),
            next_page: FIRST_PAGE,
            rows,
            from: RevisionKey::default(),
            read: Vec::new().into_iter(),
            later_pages: Bytes::from(self.later_pages),
            is_failed: false,
        }
    }
}

/// A leaf that is being planned.
#[derive(Default)]
struct OpenLeaf {
    leaf: Option<PlannedLeaf>,
    bytes: usize,
}

impl OpenLeaf {
    /// Whether a row fits into the leaf. A leaf contains at least two rows, however large they are.
    fn fits(&self, bytes: usize) -> bool {
        let Some(leaf) = &self.leaf else { return true };
        leaf.rows < 2 || (self.bytes + bytes <= PAGE && leaf.rows < u32::from(u16::MAX))
    }

    fn add(&mut self, first: RevisionKey, is_tombstone: bool, bytes: usize) {
        let new_leaf = || PlannedLeaf { first, is_tombstone, rows: 0, pages: 0 };
        if self.leaf.is_none() {
            self.bytes = PAGE_HEADER;
        }
        self.leaf.get_or_insert_with(new_leaf).rows += 1;
        self.bytes += bytes;
    }

    fn close(&mut self) -> Option<PlannedLeaf> {
        let mut leaf = self.leaf.take()?;
        leaf.pages = u32::try_from(self.bytes.div_ceil(PAGE)).expect("two rows are below 16 TiB");
        Some(leaf)
    }
}

fn row_bytes(is_tombstone: bool, len: usize) -> usize {
    ELEMENT + 17 + usize::from(is_tombstone) + len
}

/// The rows of a file that is written in one pass, because the rows cannot be read twice.
#[derive(Default)]
pub(crate) struct RowPages {
    leaves: Vec<PlannedLeaf>,
    open: OpenLeaf,
    /// The rows of the open leaf.
    rows: Vec<Row>,
    /// Pages of the closed leaves.
    pages: u64,
}

impl RowPages {
    /// Adds a row, which must follow the last one. Returns the pages before its leaf if that is new.
    /// The first page stands behind the meta pages.
    pub(crate) fn add(&mut self, row: Row) -> Vec<u8> {
        let bytes = row_bytes(row.tombstone, row.kv.len());
        let full = if self.open.fits(bytes) { Vec::new() } else { self.close() };
        self.open.add(row.key, row.tombstone, bytes);
        self.rows.push(row);
        full
    }

    fn close(&mut self) -> Vec<u8> {
        let Some(leaf) = self.open.close() else { return Vec::new() };
        let mut page = Vec::new();
        push_rows(&mut page, FIRST_PAGE + self.pages, &std::mem::take(&mut self.rows));
        self.pages += u64::from(leaf.pages);
        self.leaves.push(leaf);
        page
    }

    /// The last pages of the file, and the meta pages at its beginning.
    pub(crate) fn finish(mut self, buckets: &Buckets) -> (Vec<u8>, Vec<u8>) {
        let mut last = self.close();
        let mut layout = FileLayout::lay_out(self.leaves, buckets);
        last.append(&mut layout.later_pages);
        (last, layout.metas)
    }
}

fn push_rows(out: &mut Vec<u8>, number: u64, rows: &[Row]) {
    let keys: Vec<_> = rows.iter().map(|row| revision_bytes(row.key, row.tombstone)).collect();
    let pairs = keys.iter().zip(rows).map(|(key, row)| (key.as_slice(), row.kv.as_ref()));
    push_leaf(out, number, &pairs.collect::<Vec<_>>(), 0);
}

/// Pages built in memory.
struct PageBuffer {
    bytes: Vec<u8>,
    /// Number of the next page.
    next: u64,
}

impl PageBuffer {
    /// Writes a tree of pairs, which must be in key order. Returns its root page.
    fn tree(&mut self, pairs: &[(&Vec<u8>, &Vec<u8>)], flags: u32) -> u64 {
        let mut level = Vec::new();
        let sizes = pairs.iter().map(|(key, value)| ELEMENT + key.len() + value.len());
        for range in fill_pages(sizes) {
            let pairs = &pairs[range];
            let first = pairs.first().map_or_else(Vec::new, |(key, _)| (*key).clone());
            level.push((first, self.leaf(pairs, flags)));
        }
        if level.is_empty() { self.leaf(&[], flags) } else { self.branches(level) }
    }

    fn leaf(&mut self, pairs: &[(&Vec<u8>, &Vec<u8>)], flags: u32) -> u64 {
        let pairs = pairs.iter().map(|(key, value)| (key.as_slice(), value.as_slice()));
        let mut page = Vec::new();
        push_leaf(&mut page, self.next, &pairs.collect::<Vec<_>>(), flags);
        self.put(&page)
    }

    /// Writes branch pages above `level`, which lists pages with their first keys, until one page
    /// is left. Returns the root page.
    fn branches(&mut self, mut level: Vec<(Vec<u8>, u64)>) -> u64 {
        while level.len() > 1 {
            let mut parents = Vec::new();
            for range in fill_pages(level.iter().map(|(key, _)| ELEMENT + key.len())) {
                let children = &level[range];
                let page = branch_page(self.next, children);
                parents.push((children[0].0.clone(), self.put(&page)));
            }
            level = parents;
        }
        level[0].1
    }

    fn put(&mut self, page: &[u8]) -> u64 {
        let number = self.next;
        self.bytes.extend_from_slice(page);
        self.next += (page.len() / PAGE) as u64;
        number
    }
}

/// Builds a complete bbolt file in memory, for the fuzz target of the reader.
pub(crate) fn file_of(buckets: &BTreeMap<&'static str, Bucket>) -> Vec<u8> {
    let mut buffer = PageBuffer { bytes: Vec::new(), next: FIRST_PAGE };
    let mut root = Bucket::new();
    for (name, pairs) in buckets {
        let page = buffer.tree(&pairs.iter().collect::<Vec<_>>(), 0);
        root.insert(name.as_bytes().to_vec(), bucket_value(page));
    }
    let root_page = buffer.tree(&root.iter().collect::<Vec<_>>(), IS_BUCKET);
    let metas = [2, 1].map(|number| meta_page(2 - number, root_page, buffer.next, number));
    [metas.concat(), buffer.bytes].concat()
}

/// Distributes elements over pages: as many as fit, but at least two per page.
fn fill_pages(sizes: impl Iterator<Item = usize>) -> Vec<std::ops::Range<usize>> {
    let mut ranges: Vec<std::ops::Range<usize>> = Vec::new();
    let mut used = 0;
    for (index, size) in sizes.enumerate() {
        match ranges.last_mut() {
            Some(last) if last.len() < 2 || used + size <= PAGE => last.end = index + 1,
            _ => {
                ranges.push(index..index + 1);
                used = PAGE_HEADER;
            }
        }
        used += size;
    }
    ranges
}

fn bucket_value(root: u64) -> Vec<u8> {
    // Root page and sequence number. etcd does not use the sequence number.
    [root.to_le_bytes(), 0_u64.to_le_bytes()].concat()
}

fn push_header(page: &mut Vec<u8>, number: u64, flags: u16, count: usize, pages: usize) {
    let count = u16::try_from(count).expect("a page holds fewer than 2^16 elements");
    let overflow = u32::try_from(pages - 1).expect("a page is below 16 TiB");
    page.extend_from_slice(&number.to_le_bytes());
    page.extend_from_slice(&flags.to_le_bytes());
    page.extend_from_slice(&count.to_le_bytes());
    page.extend_from_slice(&overflow.to_le_bytes());
}

fn number(value: usize) -> u32 {
    u32::try_from(value).expect("a page is below 4 GiB")
}

fn push_leaf(page: &mut Vec<u8>, number_of_page: u64, pairs: &[(&[u8], &[u8])], flags: u32) {
    let data: usize = pairs.iter().map(|(key, value)| ELEMENT + key.len() + value.len()).sum();
    let pages = (PAGE_HEADER + data).div_ceil(PAGE);
    let end = page.len() + pages * PAGE;
    page.reserve(pages * PAGE);
    push_header(page, number_of_page, FLAG_LEAF, pairs.len(), pages);
    let mut position = pairs.len() * ELEMENT;
    for (key, value) in pairs {
        // Positions are relative to the element.
        for field in [flags, number(position), number(key.len()), number(value.len())] {
            page.extend_from_slice(&field.to_le_bytes());
        }
        position = position + key.len() + value.len() - ELEMENT;
    }
    for (key, value) in pairs {
        page.extend_from_slice(key);
        page.extend_from_slice(value);
    }
    page.resize(end, 0);
}

fn branch_page(number_of_page: u64, children: &[(Vec<u8>, u64)]) -> Vec<u8> {
    let data: usize = children.iter().map(|(key, _)| ELEMENT + key.len()).sum();
    let pages = (PAGE_HEADER + data).div_ceil(PAGE);
    let mut page = Vec::with_capacity(pages * PAGE);
    push_header(&mut page, number_of_page, FLAG_BRANCH, children.len(), pages);
    let mut position = children.len() * ELEMENT;
    for (key, child) in children {
        page.extend_from_slice(&number(position).to_le_bytes());
        page.extend_from_slice(&number(key.len()).to_le_bytes());
        page.extend_from_slice(&child.to_le_bytes());
        position = position + key.len() - ELEMENT;
    }
    for (key, _) in children {
        page.extend_from_slice(key);
    }
    page.resize(pages * PAGE, 0);
    page
}

fn meta_page(number_of_page: u64, root: u64, pages: u64, transaction: u64) -> Vec<u8> {
    let mut page = Vec::with_capacity(PAGE);
    push_header(&mut page, number_of_page, FLAG_META, 0, 1);
    let start = page.len();
    for field in [MAGIC, VERSION, PAGE as u32, 0] {
        page.extend_from_slice(&field.to_le_bytes());
    }
    for field in [root, 0, NO_FREE_LIST, pages, transaction] {
        page.extend_from_slice(&field.to_le_bytes());
    }
    let checksum = checksum(&page[start..]);
    page.extend_from_slice(&checksum.to_le_bytes());
    page.resize(PAGE, 0);
    page
}

/// The content of the file, in order.
pub(super) struct SnapshotChunks {
    metas: Option<Vec<u8>>,
    leaves: std::vec::IntoIter<PlannedLeaf>,
    next_page: u64,
    rows: ViewRows,
    /// Revision key at which the next read starts.
    from: RevisionKey,
    read: std::vec::IntoIter<Row>,
    later_pages: Bytes,
    is_failed: bool,
}

impl SnapshotChunks {
    fn next_row(&mut self) -> io::Result<Option<Row>> {
        if self.read.len() == 0 {
            let rows = self.rows.next(self.from).map_err(io::Error::other)?;
            if let Some(last) = rows.last() {
                self.from = next_revision_key(last.key);
            }
            self.read = rows.into_iter();
        }
        Ok(self.read.next())
    }

    fn build_leaf(&mut self, leaf: &PlannedLeaf, chunk: &mut Vec<u8>) -> io::Result<()> {
        let mut rows = Vec::with_capacity(leaf.rows as usize);
        for _ in 0..leaf.rows {
            rows.push(self.next_row()?.ok_or_else(rows_changed)?);
        }
        let start = chunk.len();
        push_rows(chunk, self.next_page, &rows);
        let is_as_planned = (rows[0].key, rows[0].tombstone) == (leaf.first, leaf.is_tombstone)
            && chunk.len() - start == leaf.pages as usize * PAGE;
        self.next_page += u64::from(leaf.pages);
        is_as_planned.then_some(()).ok_or_else(rows_changed)
    }

    fn next_leaves(&mut self) -> io::Result<Vec<u8>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4);
        while chunk.len() < CHUNK_BYTES {
            let Some(leaf) = self.leaves.next() else { break };
            self.build_leaf(&leaf, &mut chunk)?;
        }
        Ok(chunk)
    }
}

/// Removals are held back while the file is sent, so this error means a bug.
fn rows_changed() -> io::Error {
    io::Error::other("rows changed while a snapshot was sent")
}

impl Iterator for SnapshotChunks {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_failed {
            return None;
        }
        if let Some(metas) = self.metas.take() {
            return Some(Ok(Bytes::from(metas)));
        }
        if self.leaves.len() > 0 {
            let chunk = self.next_leaves();
            self.is_failed = chunk.is_err();
            return Some(chunk.map(Bytes::from));
        }
        let size = self.later_pages.len().min(CHUNK_BYTES);
        (size > 0).then(|| Ok(self.later_pages.split_to(size)))
    }
}
