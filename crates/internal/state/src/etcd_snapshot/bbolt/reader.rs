//! Reads files.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use bytes::Bytes;
use stentor_mvcc::engine::Entry;

use super::format::{
    BRANCH, BUCKET_HEADER, ELEMENT, HEAD, IS_BUCKET, LEAF, Meta, PAGE_HEADER, VERSION, u16_at,
    u32_at, u64_at,
};

/// Base-2 logarithms of the possible page sizes. A file has that of the machine that wrote it.
const PAGE_SIZES: Range<u32> = 9..17;
/// Maximum size in bytes of a page with its overflow. etcd's values are a few MiB at most.
const MAX_PAGE: u64 = 1 << 30;
/// Maximum depth of a tree. A real one has up to 5 levels, since each page has many children.
const MAX_DEPTH: usize = 32;

/// Error while reading a file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The file is not a database.
    #[error("not a bbolt database")]
    NotADatabase,
    /// The file was written on a big-endian machine.
    #[error(
        "the database was written on a machine with big-endian byte order, which is not supported"
    )]
    ByteOrder,
    /// The file has an unknown format version.
    #[error("the database has format version {0}, but only version {VERSION} is supported")]
    Version(u32),
    /// The file is corrupt, truncated, or was copied while it was being written.
    #[error("the database is damaged: {0}")]
    Damaged(String),
    /// Reading failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn damaged(detail: impl Into<String>) -> Error {
    Error::Damaged(detail.into())
}

/// A database file opened for reading. The file must not change meanwhile.
pub(crate) struct Database<F> {
    file: F,
    meta: Meta,
}

impl<F: Read + Seek> Database<F> {
    /// Opens a database at its last complete transaction. Data after the last page is ignored.
    ///
    /// # Errors
    /// The file is not a database, or is truncated.
    pub(crate) fn open(mut file: F) -> Result<Database<F>, Error> {
        let length = file.seek(SeekFrom::End(0))?;
        let first = read_meta(&mut file, 0)?;
        // The size of the pages is only known from a valid meta page.
        let sizes = match &first {
            Ok(first) => vec![u64::from(first.page_size)],
            Err(_) => PAGE_SIZES.map(|bits| 1 << bits).collect(),
        };
        let mut newest = first;
        for page_size in sizes {
            let Ok(second) = read_meta(&mut file, page_size)? else {
                continue;
            };
            let is_newer = newest
                .as_ref()
                .ok()
                .is_none_or(|newest| newest.transaction < second.transaction);
            if is_newer && u64::from(second.page_size) == page_size {
                newest = Ok(second);
            }
        }
        let meta = newest?;
        if !meta.page_size.is_power_of_two() || !PAGE_SIZES.contains(&meta.page_size.ilog2()) {
            return Err(damaged(format!("it has pages of {} bytes", meta.page_size)));
        }
        match meta.pages.checked_mul(meta.page_size.into()) {
            Some(expected) if expected <= length => Ok(Database { file, meta }),
            Some(expected) => Err(damaged(format!(
                "it has {length} bytes instead of {expected}"
            ))),
            None => Err(damaged(format!("it claims to have {} pages", meta.pages))),
        }
    }

    /// Iterates over the pairs of a bucket, in the order of their keys. Returns `None` if there is no such bucket.
    ///
    /// # Errors
    /// The tree of buckets is damaged, or reading failed.
    pub(crate) fn bucket<'a>(
        &'a mut self,
        name: &str,
    ) -> Result<Option<impl Iterator<Item = Result<Entry, Error>> + use<'a, F>>, Error> {
        let mut buckets = Elements::new(self.node(self.meta.root)?);
        let mut found = None;
        while let Some(element) = buckets.next(self)? {
            if element.is_bucket && element.key == *name {
                found = Some(element.value);
            }
        }
        let Some(value) = found else { return Ok(None) };
        let mut elements = Elements::new(self.root_of(value)?);
        Ok(Some(std::iter::from_fn(move || {
            let pair =
                elements
                    .next(self)
                    .transpose()?
                    .and_then(|element| match element.is_bucket {
                        true => Err(damaged("a bucket contains another one")),
                        false => Ok((element.key, element.value)),
                    });
            // Ends after an error.
            Some(pair.inspect_err(|_| elements.path.clear()))
        })))
    }

    /// Returns the root node of a bucket, given its value in the tree of buckets.
    fn root_of(&mut self, value: Bytes) -> Result<Node, Error> {
        match u64_at(&value, 0) {
            Some(0) if value.len() >= BUCKET_HEADER => Node::parse(value.slice(BUCKET_HEADER..), 0),
            Some(page) if value.len() >= BUCKET_HEADER => self.node(page),
            _ => Err(damaged("a bucket has no root")),
        }
    }

    /// Reads a page with its overflow.
    fn node(&mut self, id: u64) -> Result<Node, Error> {
        let size = u64::from(self.meta.page_size);
        // The first two pages contain no nodes.
        if !(2..self.meta.pages).contains(&id) {
            return Err(damaged(format!(
                "it refers to page {id} of {}",
                self.meta.pages
            )));
        }
        self.file.seek(SeekFrom::Start(id * size))?;
        let mut bytes = vec![0; size as usize];
        self.file.read_exact(&mut bytes)?;
        if u64_at(&bytes, 0) != Some(id) {
            return Err(damaged(format!("page {id} has the number of another one")));
        }
        let overflow = u64::from(u32_at(&bytes, 12).unwrap_or_default());
        if overflow >= self.meta.pages - id || overflow * size >= MAX_PAGE {
            return Err(damaged(format!("page {id} is too long")));
        }
        if overflow > 0 {
            bytes.resize((size * (overflow + 1)) as usize, 0);
            self.file.read_exact(&mut bytes[size as usize..])?;
        }
        Node::parse(bytes.into(), id)
    }
}

/// Reads the meta page at this position. A truncated one counts as invalid.
fn read_meta<F: Read + Seek>(file: &mut F, at: u64) -> io::Result<Result<Meta, Error>> {
    let mut page = [0; HEAD];
    file.seek(SeekFrom::Start(at))?;
    match file.read_exact(&mut page) {
        Ok(()) => Ok(Meta::decode(&page)),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Err(Error::NotADatabase)),
        Err(error) => Err(error),
    }
}

/// Walks a tree from left to right.
#[derive(Default)]
struct Elements {
    /// Nodes from the root to the current leaf, each with the number of its next element.
    path: Vec<(Node, usize)>,
    /// Number of nodes read. Exceeds the number of pages only if a page has several parents.
    visited: u64,
    last_key: Option<Bytes>,
}

impl Elements {
    fn new(root: Node) -> Elements {
        Elements {
            path: vec![(root, 0)],
            ..Elements::default()
        }
    }

    fn next<F: Read + Seek>(
        &mut self,
        database: &mut Database<F>,
    ) -> Result<Option<Element>, Error> {
        while let Some((node, position)) = self.path.last_mut() {
            if *position == node.count {
                self.path.pop();
                continue;
            }
            let at = *position;
            *position += 1;
            if node.is_leaf {
                let element = node.element(at)?;
                if self
                    .last_key
                    .as_ref()
                    .is_some_and(|last| *last >= element.key)
                {
                    return Err(damaged(format!(
                        "the keys of page {} are out of order",
                        node.id
                    )));
                }
                self.last_key = Some(element.key.clone());
                return Ok(Some(element));
            }
            let child = node.child(at)?;
            self.visited += 1;
            if self.visited > database.meta.pages || self.path.len() == MAX_DEPTH {
                return Err(damaged(format!("page {child} has several parents")));
            }
            self.path.push((database.node(child)?, 0));
        }
        Ok(None)
    }
}

/// A node of a tree.
struct Node {
    id: u64,
    bytes: Bytes,
    is_leaf: bool,
    /// Number of elements.
    count: usize,
}

/// An element of a leaf.
struct Element {
    is_bucket: bool,
    key: Bytes,
    value: Bytes,
}

impl Node {
    fn parse(bytes: Bytes, id: u64) -> Result<Node, Error> {
        let is_leaf = match u16_at(&bytes, 8) {
            Some(LEAF) => true,
            Some(BRANCH) => false,
            _ => return Err(damaged(format!("page {id} is not part of a tree"))),
        };
        let count = u16_at(&bytes, 10).unwrap_or_default().into();
        Ok(Node {
            id,
            bytes,
            is_leaf,
            count,
        })
    }

    fn element(&self, index: usize) -> Result<Element, Error> {
        let header = PAGE_HEADER + index * ELEMENT;
        let read = || {
            let [flags, position, key, value] =
                [0, 4, 8, 12].map(|at| u32_at(&self.bytes, header + at));
            let start = header.checked_add(position? as usize)?;
            let middle = start.checked_add(key? as usize)?;
            let end = middle.checked_add(value? as usize)?;
            let is_valid = end <= self.bytes.len();
            is_valid.then(|| Element {
                is_bucket: flags.is_some_and(|flags| flags & IS_BUCKET != 0),
                key: self.bytes.slice(start..middle),
                value: self.bytes.slice(middle..end),
            })
        };
        read().ok_or_else(|| damaged(format!("element {index} of page {} is cut short", self.id)))
    }

    /// Returns the page of a branch's child.
    fn child(&self, index: usize) -> Result<u64, Error> {
        let page = u64_at(&self.bytes, PAGE_HEADER + index * ELEMENT + 8);
        page.ok_or_else(|| damaged(format!("element {index} of page {} is cut short", self.id)))
    }
}
