//! Reads files.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

use bytes::Bytes;
use stentor_mvcc::engine::EngineEntry;

use super::format::{
    BRANCH, BUCKET_HEADER, ELEMENT, HEAD, IS_BUCKET, LEAF, Meta, PAGE_HEADER, VERSION, u16_at,
    u32_at, u64_at,
};

/// Base-2 logarithms of the possible page sizes. A file has the page size of the machine that wrote it.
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

fn damage_error(detail: impl Into<String>) -> Error {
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
        let meta = read_newest_meta(&mut file)?;
        if !meta.page_size.is_power_of_two() || !PAGE_SIZES.contains(&meta.page_size.ilog2()) {
            return Err(damage_error(format!(
                "it has pages of {} bytes",
                meta.page_size
            )));
        }

        match meta.pages.checked_mul(meta.page_size.into()) {
            Some(expected) if expected <= length => Ok(Database { file, meta }),
            Some(expected) => Err(damage_error(format!(
                "it has {length} bytes instead of {expected}"
            ))),
            None => Err(damage_error(format!(
                "it claims to have {} pages",
                meta.pages
            ))),
        }
    }

    /// Iterates over the pairs of a bucket, in the order of their keys. Returns `None` if there is no such bucket.
    ///
    /// # Errors
    /// The tree of buckets is damaged, or reading failed.
    pub(crate) fn bucket<'a>(
        &'a mut self,
        name: &str,
    ) -> Result<Option<impl Iterator<Item = Result<EngineEntry, Error>> + use<'a, F>>, Error> {
        self.bucket_from(name, &[])
    }

    /// Like [`Database::bucket`], but begins at the key `start`, without reading the pages before it.
    pub(crate) fn bucket_from<'a>(
        &'a mut self,
        name: &str,
        start: &[u8],
    ) -> Result<Option<impl Iterator<Item = Result<EngineEntry, Error>> + use<'a, F>>, Error> {
        let Some(value) = self.find_bucket(name)? else {
            return Ok(None);
        };

        let root = self.root_of(value)?;
        let mut elements = self.descend(root, |node| node.position_of(start))?;
        let pairs = std::iter::from_fn(move || elements.next_pair(self).transpose());
        Ok(Some(pairs))
    }

    /// Returns the pair with the highest key, or `None` if the bucket is empty or missing.
    pub(crate) fn last_pair(&mut self, name: &str) -> Result<Option<EngineEntry>, Error> {
        let Some(value) = self.find_bucket(name)? else {
            return Ok(None);
        };

        let root = self.root_of(value)?;
        if root.count == 0 {
            return Ok(None);
        }
        // bbolt removes empty nodes before it commits.
        let mut elements = self.descend(root, |node| {
            let last = node.count.checked_sub(1);
            last.ok_or_else(|| damage_error(format!("page {} is empty", node.id)))
        })?;
        elements.next_pair(self)
    }

    /// Returns the number of the last transaction.
    pub(crate) fn transaction(&self) -> u64 {
        self.meta.transaction
    }

    /// Goes from a root to a leaf by the element that `choose` picks in each node. Returns a walk that begins there.
    fn descend(
        &mut self,
        mut node: TreePage,
        choose: impl Fn(&TreePage) -> Result<usize, Error>,
    ) -> Result<Elements, Error> {
        let mut elements = Elements::default();
        while elements.path.len() < MAX_DEPTH {
            let at = choose(&node)?;
            if node.is_leaf || at == node.count {
                elements.path.push((node, at));
                return Ok(elements);
            }

            let child = self.node(node.child(at)?)?;
            elements.path.push((node, at + 1));
            node = child;
        }
        Err(damage_error(format!(
            "page {} has several parents",
            node.id
        )))
    }

    /// Returns the value of a bucket in the tree of buckets. Reads and checks that whole tree.
    fn find_bucket(&mut self, name: &str) -> Result<Option<Bytes>, Error> {
        let mut buckets = Elements::new(self.node(self.meta.root)?);
        let mut found = None;
        while let Some(element) = buckets.next(self)? {
            if element.is_bucket && element.key == *name {
                found = Some(element.value);
            }
        }
        Ok(found)
    }

    /// Returns the root node of a bucket, given its value in the tree of buckets.
    fn root_of(&mut self, value: Bytes) -> Result<TreePage, Error> {
        match u64_at(&value, 0) {
            // Root page 0 marks a small bucket, whose only node is stored inline.
            Some(0) if value.len() >= BUCKET_HEADER => {
                TreePage::parse(value.slice(BUCKET_HEADER..), 0)
            }
            Some(page) if value.len() >= BUCKET_HEADER => self.node(page),
            _ => Err(damage_error("a bucket has no root")),
        }
    }

    /// Reads a page with its overflow.
    fn node(&mut self, id: u64) -> Result<TreePage, Error> {
        // The first two pages contain no nodes.
        if !(2..self.meta.pages).contains(&id) {
            return Err(damage_error(format!(
                "it refers to page {id} of {}",
                self.meta.pages
            )));
        }

        let size = u64::from(self.meta.page_size);
        self.file.seek(SeekFrom::Start(id * size))?;
        let mut bytes = vec![0; size as usize];
        self.file.read_exact(&mut bytes)?;
        if u64_at(&bytes, 0) != Some(id) {
            return Err(damage_error(format!(
                "page {id} has the number of another one"
            )));
        }

        let overflow = u64::from(u32_at(&bytes, 12).unwrap_or_default());
        if overflow >= self.meta.pages - id || overflow * size >= MAX_PAGE {
            return Err(damage_error(format!("page {id} is too long")));
        }
        if overflow > 0 {
            bytes.resize((size * (overflow + 1)) as usize, 0);
            self.file.read_exact(&mut bytes[size as usize..])?;
        }

        TreePage::parse(bytes.into(), id)
    }
}

/// Returns the newer of the valid meta pages. If neither is valid, returns the error of the first.
fn read_newest_meta<F: Read + Seek>(file: &mut F) -> Result<Meta, Error> {
    let first = read_meta(file, 0)?;

    // The second meta page starts at the page size. If the first is invalid, that size is unknown, so try all sizes.
    let page_sizes = match &first {
        Ok(first) => vec![u64::from(first.page_size)],
        Err(_) => PAGE_SIZES.map(|bits| 1 << bits).collect(),
    };

    let mut newest = first;
    for page_size in page_sizes {
        let Ok(second) = read_meta(file, page_size)? else {
            continue;
        };
        let is_newer = match &newest {
            Ok(newest) => second.transaction > newest.transaction,
            Err(_) => true,
        };
        if is_newer && u64::from(second.page_size) == page_size {
            newest = Ok(second);
        }
    }
    newest
}

/// Reads the meta page at an offset. The inner error means that the page is invalid or truncated, so the caller can try
/// the other meta page.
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
    path: Vec<(TreePage, usize)>,
    /// Number of nodes read. Exceeds the number of pages only if a page has several parents.
    visited: u64,
    last_key: Option<Bytes>,
}

impl Elements {
    fn new(root: TreePage) -> Elements {
        Elements {
            path: vec![(root, 0)],
            ..Elements::default()
        }
    }

    /// Returns the next pair of a bucket. An error ends the walk.
    fn next_pair<F: Read + Seek>(
        &mut self,
        database: &mut Database<F>,
    ) -> Result<Option<EngineEntry>, Error> {
        let error = match self.next(database) {
            Ok(None) => return Ok(None),
            Ok(Some(element)) if element.is_bucket => damage_error("a bucket contains another one"),
            Ok(Some(element)) => return Ok(Some((element.key, element.value))),
            Err(error) => error,
        };

        self.path.clear();
        Err(error)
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
                if let Some(last) = &self.last_key
                    && *last >= element.key
                {
                    return Err(damage_error(format!(
                        "the keys of page {} are out of order",
                        node.id
                    )));
                }
                self.last_key = Some(element.key.clone());
                return Ok(Some(element));
            }

            // Descend into the next child. The limits keep a cycle in a damaged file from looping forever.
            let child = node.child(at)?;
            self.visited += 1;
            if self.visited > database.meta.pages || self.path.len() == MAX_DEPTH {
                return Err(damage_error(format!("page {child} has several parents")));
            }
            self.path.push((database.node(child)?, 0));
        }
        Ok(None)
    }
}

/// A node of a tree.
struct TreePage {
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

impl TreePage {
    fn parse(bytes: Bytes, id: u64) -> Result<TreePage, Error> {
        let is_leaf = match u16_at(&bytes, 8) {
            Some(LEAF) => true,
            Some(BRANCH) => false,
            _ => return Err(damage_error(format!("page {id} is not part of a tree"))),
        };

        let count = u16_at(&bytes, 10).unwrap_or_default().into();
        Ok(TreePage {
            id,
            bytes,
            is_leaf,
            count,
        })
    }

    fn element(&self, index: usize) -> Result<Element, Error> {
        self.parse_element(index)
            .ok_or_else(|| self.cut_short(index))
    }

    /// Returns `None` if the element extends beyond the node.
    fn parse_element(&self, index: usize) -> Option<Element> {
        let header = PAGE_HEADER + index * ELEMENT;
        let flags = u32_at(&self.bytes, header)?;
        let position = u32_at(&self.bytes, header + 4)?;
        let key_len = u32_at(&self.bytes, header + 8)?;
        let value_len = u32_at(&self.bytes, header + 12)?;

        let key_start = header.checked_add(position as usize)?;
        let value_start = key_start.checked_add(key_len as usize)?;
        let end = value_start.checked_add(value_len as usize)?;
        if end > self.bytes.len() {
            return None;
        }

        Some(Element {
            is_bucket: flags & IS_BUCKET != 0,
            key: self.bytes.slice(key_start..value_start),
            value: self.bytes.slice(value_start..end),
        })
    }

    /// Returns the element at which a walk from the key `start` begins.
    fn position_of(&self, start: &[u8]) -> Result<usize, Error> {
        let mut below = 0;
        while below < self.count && self.key(below)? < start {
            below += 1;
        }

        // A branch has the first key of each child, so the last child that begins below `start` may contain it.
        Ok(if self.is_leaf {
            below
        } else {
            below.saturating_sub(1)
        })
    }

    fn key(&self, index: usize) -> Result<Bytes, Error> {
        if self.is_leaf {
            return Ok(self.element(index)?.key);
        }
        self.parse_branch_key(index)
            .ok_or_else(|| self.cut_short(index))
    }

    fn parse_branch_key(&self, index: usize) -> Option<Bytes> {
        let header = PAGE_HEADER + index * ELEMENT;
        let start = header.checked_add(u32_at(&self.bytes, header)? as usize)?;
        let end = start.checked_add(u32_at(&self.bytes, header + 4)? as usize)?;
        (end <= self.bytes.len()).then(|| self.bytes.slice(start..end))
    }

    /// Returns the page of a branch's child.
    fn child(&self, index: usize) -> Result<u64, Error> {
        let page = u64_at(&self.bytes, PAGE_HEADER + index * ELEMENT + 8);
        page.ok_or_else(|| self.cut_short(index))
    }

    fn cut_short(&self, index: usize) -> Error {
        damage_error(format!("element {index} of page {} is cut short", self.id))
    }
}
