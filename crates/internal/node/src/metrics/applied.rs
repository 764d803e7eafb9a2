//! Updates metrics for applied writes and executed transactions.

use stentor_proto::etcdserverpb::TxnResponse;
use stentor_proto::etcdserverpb::response_op::Response;
use stentor_state::Answer;

use super::Handles;

/// Numbers of executed operations.
#[derive(Debug, Default)]
struct Ran {
    ranges: u64,
    puts: u64,
    deletes: u64,
}

impl Ran {
    fn add(&mut self, txn: &TxnResponse) {
        for op in &txn.responses {
            match &op.response {
                Some(Response::ResponseRange(_)) => self.ranges += 1,
                Some(Response::ResponsePut(_)) => self.puts += 1,
                Some(Response::ResponseDeleteRange(_)) => self.deletes += 1,
                Some(Response::ResponseTxn(nested)) => self.add(nested),
                None => {}
            }
        }
    }
}

impl Handles {
    /// Counts the operations of an applied write.
    pub fn count_applied(&self, answer: &Answer) {
        match answer {
            Answer::Put(_) => {
                self.mvcc.put.inc();
            }
            Answer::DeleteRange(_) => {
                self.mvcc.delete.inc();
            }
            Answer::Txn(txn) => self.count_txn(txn.known()),
            Answer::LeaseGrant(_) => {
                self.lease.granted.inc();
            }
            Answer::LeaseRevoke { deleted, .. } => {
                self.lease.revoked.inc();
                self.mvcc.delete.inc_by(*deleted);
            }
            _ => {}
        }
    }

    /// Counts the executed operations of a transaction. As in etcd, only a transaction with several operations counts
    /// as a transaction.
    pub fn count_txn(&self, txn: &TxnResponse) {
        let mut ran = Ran::default();
        ran.add(txn);
        self.mvcc.range.inc_by(ran.ranges);
        self.mvcc.put.inc_by(ran.puts);
        self.mvcc.delete.inc_by(ran.deletes);
        if ran.ranges + ran.puts + ran.deletes > 1 {
            self.mvcc.txn.inc();
        }
    }
}
