use std::sync::Arc;

use super::leaf::Leaf;
use super::log::{Log, LogLimits};
use super::node::{IndexNode, InnerNode, Shape, SplitNode, SubtreeSummary, separator};
use super::{Generation, IndexView, KeyChange, KeyIndex};

/// Builds a [`KeyIndex`] from all keys in order, as when opening a store. Much faster than adding changes one by one.
#[derive(Debug)]
pub struct Builder {
    shape: Shape,
    log: LogLimits,
    /// Finished leaves, each with a key that separates it from the previous one.
    leaves: Vec<SplitNode>,
    leaf: Leaf,
    leaf_low: Vec<u8>,
    last_key: Vec<u8>,
    keys: u64,
    summary: SubtreeSummary,
}

/// The keys passed to a [`Builder`] are invalid, so their source must be corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A key is not above the previous one.
    #[error("keys of an index are not in order: read the index from history instead")]
    KeyOrder,
    /// A key has no changes, or they are not in descending order.
    #[error("the changes of a key are not in order: read the index from history instead")]
    ChangeOrder,
    /// The generation is missing, unexpected, or doesn't match the newest change.
    #[error("the generation of a key contradicts its changes: read the index from history instead")]
    Generation,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder::new()
    }
}

impl Builder {
    /// Creates an empty builder.
    pub fn new() -> Builder {
        Builder::with_limits(Shape::DEFAULT, LogLimits::DEFAULT)
    }

    pub(super) fn with_limits(shape: Shape, log: LogLimits) -> Builder {
        Builder {
            shape,
            log,
            leaves: Vec::new(),
            leaf: Leaf::default(),
            leaf_low: Vec::new(),
            last_key: Vec::new(),
            keys: 0,
            summary: SubtreeSummary::EMPTY,
        }
    }

    /// Adds a key with its changes from newest to oldest. The key must be above all earlier ones. `generation` belongs
    /// to the newest change, and is `None` for a tombstone.
    ///
    /// # Errors
    /// Returns a [`BuildError`] if the key or its changes are invalid. The builder then remains unchanged.
    pub fn push(
        &mut self,
        key: &[u8],
        changes: &[KeyChange],
        generation: Option<Generation>,
    ) -> Result<(), BuildError> {
        if self.keys > 0 && *key <= *self.last_key {
            return Err(BuildError::KeyOrder);
        }
        let (newest, earlier) = validate_changes(changes, generation)?;

        if self.is_leaf_full_for(key) {
            self.end_leaf();
            self.leaf_low = separator(&self.last_key, key);
        }

        self.leaf.push(key, newest.id, generation, earlier);
        self.summary = self.summary.add(self.leaf.summary_of(self.leaf.len() - 1));
        self.keys += 1;
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        Ok(())
    }

    /// Returns whether `key` should begin another leaf.
    fn is_leaf_full_for(&self, key: &[u8]) -> bool {
        if self.leaf.len() == 0 {
            return false;
        }

        // Leave some room, so that the first puts don't split every node.
        let max_keys = self.shape.leaf - self.shape.leaf / 8;
        self.leaf.len() >= max_keys || self.leaf.keys.bytes() + key.len() > self.shape.bytes
    }

    /// Finishes the leaf and starts another of about the same size.
    fn end_leaf(&mut self) {
        let next = Leaf::with_room_of(&self.leaf);
        let mut leaf = std::mem::replace(&mut self.leaf, next);
        leaf.fit();
        self.leaves
            .push((std::mem::take(&mut self.leaf_low), IndexNode::Leaf(leaf)));
    }

    /// Returns the index of all added keys.
    pub fn finish(mut self) -> KeyIndex {
        self.end_leaf();
        let mut nodes = self.leaves;
        while nodes.len() > 1 {
            nodes = level_above(nodes, &self.shape);
        }

        let root = nodes
            .pop()
            .map_or_else(IndexNode::default, |(_, node)| node);
        let view = IndexView {
            root: Arc::new(root),
            summary: self.summary,
            keys: self.keys,
            log: Log::new(self.log, self.summary.newest),
        };
        KeyIndex {
            view,
            shape: self.shape,
        }
    }
}

/// Splits the changes into the newest one and the others, after validating them.
fn validate_changes(
    changes: &[KeyChange],
    generation: Option<Generation>,
) -> Result<(&KeyChange, &[KeyChange]), BuildError> {
    let [newest, earlier @ ..] = changes else {
        return Err(BuildError::ChangeOrder);
    };
    if changes.windows(2).any(|pair| pair[0].id <= pair[1].id) {
        return Err(BuildError::ChangeOrder);
    }

    let is_consistent = match generation {
        None => newest.tombstone,
        Some(Generation { create, version }) => {
            !newest.tombstone && version >= 1 && create <= newest.id.revision
        }
    };
    if !is_consistent {
        return Err(BuildError::Generation);
    }
    Ok((newest, earlier))
}

/// Groups nodes into inner nodes.
fn level_above(nodes: Vec<SplitNode>, shape: &Shape) -> Vec<SplitNode> {
    let max_children = shape.inner - (shape.inner / 8).max(1);
    let mut parents: Vec<(Vec<u8>, InnerNode)> = Vec::new();
    for (low, node) in nodes {
        match parents.last_mut() {
            Some((_, inner)) if !inner.is_full_for(&low, max_children, shape) => {
                inner.push(&low, node)
            }
            _ => {
                let mut inner = InnerNode::default();
                inner.push(&[], node);
                parents.push((low, inner));
            }
        }
    }

    parents
        .into_iter()
        .map(|(low, inner)| (low, IndexNode::Inner(inner)))
        .collect()
}
