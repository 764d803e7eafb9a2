//! Updates metrics for applied writes and executed transactions.

use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{ResponseOp, TxnResponse};
use stentor_state::ApplyResponse;

use super::MetricsBySubsystem;

impl MetricsBySubsystem {
    /// Counts the operations of an applied write.
    pub fn count_applied(&self, response: &ApplyResponse) {
        match response {
            ApplyResponse::Put(_) => {
                self.mvcc.put.inc();
            }
            ApplyResponse::DeleteRange(_) => {
                self.mvcc.delete.inc();
            }
            ApplyResponse::Txn(txn) => self.count_txn(txn.known()),
            ApplyResponse::LeaseGrant(_) => {
                self.lease.granted.inc();
            }
            ApplyResponse::LeaseRevoke { deleted, .. } => {
                self.lease.revoked.inc();
                self.mvcc.delete.inc_by(*deleted);
            }
            _ => {}
        }
    }

    /// Counts the executed operations of a transaction. As in etcd, only a transaction with several operations counts
    /// as a transaction.
    pub fn count_txn(&self, txn: &TxnResponse) {
        if self.count_ops(txn) > 1 {
            self.mvcc.txn.inc();
        }
    }

    /// Counts each executed operation by its kind, and returns their number.
    fn count_ops(&self, txn: &TxnResponse) -> usize {
        txn.responses.iter().map(|op| self.count_op(op)).sum()
    }

    /// Counts one operation, or those of a nested transaction, and returns their number.
    fn count_op(&self, op: &ResponseOp) -> usize {
        let counter = match &op.response {
            Some(Response::ResponseRange(_)) => &self.mvcc.range,
            Some(Response::ResponsePut(_)) => &self.mvcc.put,
            Some(Response::ResponseDeleteRange(_)) => &self.mvcc.delete,
            Some(Response::ResponseTxn(nested)) => return self.count_ops(nested),
            None => return 0,
        };

        counter.inc();
        1
    }
}
