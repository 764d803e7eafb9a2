//! Formats responses about keys.

use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use stentor_proto::mvccpb::KeyValue;

use super::fields::Fields;
use super::{Printer, line};

/// The parts of a range that the `simple` format shows.
#[derive(Clone, Copy)]
pub(crate) enum Show {
    Pairs,
    Values,
}

impl Printer {
    pub(crate) fn get(&self, r: &RangeResponse, show: Show) -> Vec<u8> {
        let simple = || match show {
            Show::Pairs => self.pairs(&r.kvs),
            Show::Values => r
                .kvs
                .iter()
                .flat_map(|kv| self.text_line(&kv.value))
                .collect(),
        };
        self.response(r, |f| range_fields(r, f), simple)
    }

    pub(crate) fn put(&self, r: &PutResponse) -> Vec<u8> {
        self.response(
            r,
            |f| put_fields(r, f),
            || [line("OK"), self.pairs(r.prev_kv.as_slice())].concat(),
        )
    }

    pub(crate) fn del(&self, r: &DeleteRangeResponse) -> Vec<u8> {
        self.response(
            r,
            |f| delete_fields(r, f),
            || [line(r.deleted), self.pairs(&r.prev_kvs)].concat(),
        )
    }

    pub(crate) fn txn(&self, r: &TxnResponse) -> Vec<u8> {
        let simple = || {
            let mut parts = vec![line(if r.succeeded { "SUCCESS" } else { "FAILURE" })];
            parts.extend(r.responses.iter().map(|op| self.operation(op)));
            parts.join(&b'\n')
        };
        self.response(r, |f| txn_fields(r, f), simple)
    }

    fn operation(&self, op: &ResponseOp) -> Vec<u8> {
        match &op.response {
            Some(Response::ResponseRange(r)) => self.get(r, Show::Pairs),
            Some(Response::ResponsePut(r)) => self.put(r),
            Some(Response::ResponseDeleteRange(r)) => self.del(r),
            Some(Response::ResponseTxn(r)) => self.txn(r),
            None => line("unexpected empty response"),
        }
    }

    /// Formats each key and each value on its own line.
    pub(super) fn pairs(&self, pairs: &[KeyValue]) -> Vec<u8> {
        pairs
            .iter()
            .flat_map(|kv| [&kv.key, &kv.value])
            .flat_map(|bytes| self.text_line(bytes))
            .collect()
    }

    fn text_line(&self, bytes: &[u8]) -> Vec<u8> {
        let mut out = self.text(bytes);
        out.push(b'\n');
        out
    }
}

fn range_fields(response: &RangeResponse, f: &mut Fields) {
    f.header(response.header);
    response.kvs.iter().for_each(|kv| f.pair("", kv));
    f.field("More", response.more);
    f.field("Count", response.count);
}

fn put_fields(response: &PutResponse, f: &mut Fields) {
    f.header(response.header);
    response.prev_kv.iter().for_each(|kv| f.pair("Prev", kv));
}

fn delete_fields(response: &DeleteRangeResponse, f: &mut Fields) {
    f.header(response.header);
    f.field("Deleted", response.deleted);
    response.prev_kvs.iter().for_each(|kv| f.pair("Prev", kv));
}

fn txn_fields(response: &TxnResponse, f: &mut Fields) {
    f.header(response.header);
    f.field("Succeeded", response.succeeded);
    for op in &response.responses {
        match &op.response {
            Some(Response::ResponseRange(r)) => range_fields(r, f),
            Some(Response::ResponsePut(r)) => put_fields(r, f),
            Some(Response::ResponseDeleteRange(r)) => delete_fields(r, f),
            Some(Response::ResponseTxn(r)) => txn_fields(r, f),
            None => {}
        }
    }
}
