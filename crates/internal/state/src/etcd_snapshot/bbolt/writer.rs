//! Creates files.

use std::collections::BTreeMap;
use std::io::{self, Seek, SeekFrom, Write};

use super::format::{
    BRANCH, BUCKET_HEADER, ELEMENT, FREE_LIST, IS_BUCKET, LEAF, Meta, PAGE_HEADER, page_header,
};

/// Size of a page in bytes, as on most machines. bbolt accepts other sizes than its own.
const PAGE: usize = 4096;
/// Page of the empty list of free pages.
const FREE_LIST_PAGE: u64 = 2;
/// First page of the trees.
const FIRST_PAGE: u64 = 3;
/// Maximum size in bytes of a bucket without pages of its own, as in bbolt.
const MAX_INLINE: usize = PAGE / 4;
/// Maximum size of a key in bytes, as in bbolt.
const MAX_KEY: usize = 32768;
/// Maximum size of a value in bytes, as in bbolt.
const MAX_VALUE: usize = (1 << 31) - 2;

/// Creates a database file, bucket by bucket. Pages are written as soon as they are full, so memory use doesn't depend
/// on the size of the file.
pub(crate) struct BboltWriter<F> {
    file: F,
    next_page: u64,
    /// Values of the finished buckets in the tree of buckets.
    buckets: BTreeMap<String, Vec<u8>>,
}

impl<F: Write + Seek> BboltWriter<F> {
    /// Starts a database at the beginning of an empty file.
    ///
    /// # Errors
    /// Writing failed.
    pub(crate) fn new(mut file: F) -> io::Result<BboltWriter<F>> {
        // The first pages are written at the end. Until then, the file is not a database.
        file.write_all(&[0; PAGE * FIRST_PAGE as usize])?;
        Ok(BboltWriter {
            file,
            next_page: FIRST_PAGE,
            buckets: BTreeMap::new(),
        })
    }

    /// Starts a bucket. It becomes part of the database when it is [finished](BucketWriter::finish).
    ///
    /// # Errors
    /// There is a bucket of this name already.
    pub(crate) fn bucket(&mut self, name: &str) -> io::Result<BucketWriter<'_, F>> {
        if self.buckets.contains_key(name) {
            return Err(invalid("a bucket of this name exists"));
        }

        Ok(BucketWriter {
            name: name.to_owned(),
            tree: Tree::default(),
            last_key: Vec::new(),
            writer: self,
        })
    }

    /// Completes the database and returns the file. Its length is a multiple of 4,096 bytes.
    ///
    /// # Errors
    /// Writing failed.
    pub(crate) fn finish(mut self) -> io::Result<F> {
        let mut tree = Tree::default();
        for (name, bucket) in std::mem::take(&mut self.buckets) {
            tree.put(&mut self, IS_BUCKET, name.as_bytes(), &bucket)?;
        }
        let root = tree.finish(&mut self)?;

        let mut meta = Meta {
            page_size: PAGE as u32,
            root,
            free_list: FREE_LIST_PAGE,
            pages: self.next_page,
            transaction: 1,
        };
        self.overwrite(0, &meta.encode(0))?;
        meta.transaction = 0;
        self.overwrite(1, &meta.encode(1))?;

        let free_list = page_header(FREE_LIST_PAGE, FREE_LIST, 0, 0);
        self.overwrite(FREE_LIST_PAGE, &free_list)?;

        self.file.seek(SeekFrom::End(0))?;
        self.file.flush()?;
        Ok(self.file)
    }

    /// Fills in the beginning of a page that [`BboltWriter::new`] reserved.
    fn overwrite(&mut self, page: u64, contents: &[u8]) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(page * PAGE as u64))?;
        self.file.write_all(contents)
    }
}

/// Writes the pairs of a bucket.
#[must_use = "the bucket is lost unless it is finished"]
pub(crate) struct BucketWriter<'a, F> {
    name: String,
    tree: Tree,
    /// Empty at first, which is below all valid keys.
    last_key: Vec<u8>,
    writer: &'a mut BboltWriter<F>,
}

impl<F: Write + Seek> BucketWriter<'_, F> {
    /// Adds a pair. Keys must be in ascending order.
    ///
    /// # Errors
    /// Writing failed, the key is not above the previous one, or key or value have an invalid length.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.is_empty() || key.len() > MAX_KEY || value.len() > MAX_VALUE {
            return Err(invalid("a key or a value has an invalid length"));
        }
        if *self.last_key >= *key {
            return Err(invalid("keys are not in ascending order"));
        }

        key.clone_into(&mut self.last_key);
        self.tree.put(self.writer, 0, key, value)
    }

    /// Completes the bucket.
    ///
    /// # Errors
    /// Writing failed.
    pub(crate) fn finish(self) -> io::Result<()> {
        let Tree { leaf, branches } = &self.tree;
        // The value in the tree of buckets begins with the root page and a sequence number. A small bucket has root
        // page 0, and its only leaf follows inline.
        let bucket = if branches.is_empty() && leaf.len() <= MAX_INLINE {
            let header = page_header(0, LEAF, leaf.headers.len() as u16, 0);
            [
                &[0; BUCKET_HEADER][..],
                &header,
                &leaf.encode_headers(),
                &leaf.data,
            ]
            .concat()
        } else {
            let root = self.tree.finish(self.writer)?;
            [root.to_le_bytes(), [0; 8]].concat()
        };

        self.writer.buckets.insert(self.name, bucket);
        Ok(())
    }
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

/// Builds a tree from the leaves upwards. Only the rightmost node of each level is in memory.
#[derive(Default)]
struct Tree {
    leaf: UnwrittenPage,
    /// Branches, from the parents of the leaves to the root.
    branches: Vec<UnwrittenPage>,
}

impl Tree {
    fn put<F: Write + Seek>(
        &mut self,
        writer: &mut BboltWriter<F>,
        flags: u32,
        key: &[u8],
        value: &[u8],
    ) -> io::Result<()> {
        if !self.leaf.headers.is_empty() && !self.leaf.has_room_for(key.len() + value.len()) {
            let page = self.leaf.write(writer, LEAF)?;
            self.add_child(writer, 0, page)?;
        }

        let header = ElementHeader::Leaf {
            flags,
            key_len: key.len() as u32,
            value_len: value.len() as u32,
        };
        self.leaf.push(header, key, value);
        Ok(())
    }

    /// Adds a written page to the branch at `level`, and writes that branch first if it is full.
    fn add_child<F: Write + Seek>(
        &mut self,
        writer: &mut BboltWriter<F>,
        level: usize,
        child: WrittenPage,
    ) -> io::Result<()> {
        if level == self.branches.len() {
            self.branches.push(UnwrittenPage::default());
        }

        let branch = &mut self.branches[level];
        // Give each branch at least two children, even with long keys, or the tree would never narrow to a root.
        if branch.headers.len() >= 2 && !branch.has_room_for(child.first_key.len()) {
            let page = branch.write(writer, BRANCH)?;
            self.add_child(writer, level + 1, page)?;
        }

        let header = ElementHeader::Branch {
            key_len: child.first_key.len() as u32,
            child: child.page,
        };
        self.branches[level].push(header, &child.first_key, &[]);
        Ok(())
    }

    /// Writes the remaining nodes and returns the root page.
    fn finish<F: Write + Seek>(mut self, writer: &mut BboltWriter<F>) -> io::Result<u64> {
        let mut last = self.leaf.write(writer, LEAF)?;

        // Adding a child may add a level, so the number of levels is read anew each time.
        let mut level = 0;
        while level < self.branches.len() {
            self.add_child(writer, level, last)?;
            last = self.branches[level].write(writer, BRANCH)?;
            level += 1;
        }
        Ok(last.page)
    }
}

/// A node that is being filled.
#[derive(Default)]
struct UnwrittenPage {
    headers: Vec<ElementHeader>,
    /// Keys and values.
    data: Vec<u8>,
    first_key: Vec<u8>,
}

/// Describes an element of a node. Lengths are in bytes and fit, because they were checked.
enum ElementHeader {
    Leaf {
        flags: u32,
        key_len: u32,
        value_len: u32,
    },
    Branch {
        key_len: u32,
        child: u64,
    },
}

/// A written node, as its parent refers to it.
struct WrittenPage {
    page: u64,
    first_key: Vec<u8>,
}

impl UnwrittenPage {
    /// Returns the size in bytes, including the header of the page.
    fn len(&self) -> usize {
        PAGE_HEADER + self.headers.len() * ELEMENT + self.data.len()
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        self.len() + ELEMENT + bytes <= PAGE
    }

    fn push(&mut self, header: ElementHeader, key: &[u8], value: &[u8]) {
        if self.headers.is_empty() {
            self.first_key = key.to_vec();
        }
        self.headers.push(header);
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn encode_headers(&self) -> Vec<u8> {
        let count = self.headers.len();
        let mut headers = Vec::with_capacity(count * ELEMENT);

        // Distance from the current header to its key, which follows the headers and the earlier data.
        let mut position = (count * ELEMENT) as u32;
        for header in &self.headers {
            let data_len = match *header {
                ElementHeader::Leaf {
                    flags,
                    key_len,
                    value_len,
                } => {
                    for number in [flags, position, key_len, value_len] {
                        headers.extend(number.to_le_bytes());
                    }
                    key_len + value_len
                }
                ElementHeader::Branch { key_len, child } => {
                    headers.extend(position.to_le_bytes());
                    headers.extend(key_len.to_le_bytes());
                    headers.extend(child.to_le_bytes());
                    key_len
                }
            };
            position = position + data_len - ELEMENT as u32;
        }
        headers
    }

    /// Writes the node and empties it.
    fn write<F: Write + Seek>(
        &mut self,
        writer: &mut BboltWriter<F>,
        kind: u16,
    ) -> io::Result<WrittenPage> {
        let pages = self.len().div_ceil(PAGE);
        let count = u16::try_from(self.headers.len())
            .map_err(|_| invalid("a page has too many elements"))?;
        let overflow = u32::try_from(pages - 1).map_err(|_| invalid("a page is too large"))?;

        let page = writer.next_page;
        let padding = &[0; PAGE][..pages * PAGE - self.len()];
        let file = &mut writer.file;
        file.write_all(&page_header(page, kind, count, overflow))?;
        file.write_all(&self.encode_headers())?;
        file.write_all(&self.data)?;
        file.write_all(padding)?;
        writer.next_page += pages as u64;

        self.headers.clear();
        self.data.clear();
        Ok(WrittenPage {
            page,
            first_key: std::mem::take(&mut self.first_key),
        })
    }
}
