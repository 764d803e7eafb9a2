use crate::etcdserverpb::{RequestOp, TxnRequest};
use crate::kv::namespace::Result;
use crate::kv::{Compare, Namespace, Op};

/// Transaction within another one; see [`nested`].
#[derive(Clone, Debug, Default)]
#[must_use = "it is a step of a transaction: give it to `then` or `or_else`"]
pub struct Nested {
    when: Vec<Compare>,
    pub(super) then: Vec<Op>,
    pub(super) or_else: Vec<Op>,
}

/// Creates a transaction to be used as an operation of another one. Its conditions are checked against the state before
/// the outermost transaction, and its operations count towards the limits of the outermost transaction.
pub fn nested() -> Nested {
    Nested::default()
}

impl Nested {
    /// Adds a condition. The transaction succeeds if all conditions hold.
    pub fn when(mut self, condition: Compare) -> Self {
        self.when.push(condition);
        self
    }

    /// Adds conditions.
    pub fn when_all(mut self, conditions: impl IntoIterator<Item = Compare>) -> Self {
        self.when.extend(conditions);
        self
    }

    /// Adds an operation that runs if all conditions hold.
    pub fn then(mut self, step: impl Into<Op>) -> Self {
        self.then.push(step.into());
        self
    }

    /// Adds operations that run if all conditions hold.
    pub fn then_all<I: IntoIterator<Item: Into<Op>>>(mut self, steps: I) -> Self {
        self.then.extend(steps.into_iter().map(Into::into));
        self
    }

    /// Adds an operation that runs if a condition does not hold.
    pub fn or_else(mut self, step: impl Into<Op>) -> Self {
        self.or_else.push(step.into());
        self
    }

    /// Adds operations that run if a condition does not hold.
    pub fn or_else_all<I: IntoIterator<Item: Into<Op>>>(mut self, steps: I) -> Self {
        self.or_else.extend(steps.into_iter().map(Into::into));
        self
    }

    /// Returns whether it can change data.
    #[doc(hidden)]
    pub fn writes(&self) -> bool {
        self.then.iter().chain(&self.or_else).any(Op::writes)
    }
}

impl Namespace {
    /// Returns the request for a transaction.
    pub fn txn(&self, txn: &Nested) -> Result<TxnRequest> {
        let conditions = txn.when.iter().map(|compare| compare.to_wire(self));
        Ok(TxnRequest {
            compare: conditions.collect::<Result<_>>()?,
            success: self.branch(&txn.then)?,
            failure: self.branch(&txn.or_else)?,
        })
    }

    /// Returns the requests for one branch of a transaction.
    fn branch(&self, ops: &[Op]) -> Result<Vec<RequestOp>> {
        let mut steps = Vec::with_capacity(ops.len());
        for op in ops {
            op.to_wire(self, &mut steps)?;
        }
        Ok(steps)
    }
}
