//! Formats responses about keys.

use stentor_proto::etcdserverpb::response_op::Response;
use stentor_proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse,
};
use stentor_proto::mvccpb::KeyValue;

use super::fields::FieldWriter;
use super::{Printer, line};

/// The parts of a range that the `simple` format shows.
#[derive(Clone, Copy)]
pub(crate) enum Show {
    Pairs,
    Values,
}

impl Printer {
    pub(crate) fn get(&self, response: &RangeResponse, show: Show) -> Vec<u8> {
        self.response(
            response,
            |f| range_fields(response, f),
            || match show {
                Show::Pairs => self.pairs(&response.kvs),
                Show::Values => self.values(&response.kvs),
            },
        )
    }

    pub(crate) fn put(&self, response: &PutResponse) -> Vec<u8> {
        self.response(
            response,
            |f| put_fields(response, f),
            || [line("OK"), self.pairs(response.prev_kv.as_slice())].concat(),
        )
    }

    pub(crate) fn del(&self, response: &DeleteRangeResponse) -> Vec<u8> {
        self.response(
            response,
            |f| delete_fields(response, f),
            || [line(response.deleted), self.pairs(&response.prev_kvs)].concat(),
        )
    }

    pub(crate) fn txn(&self, response: &TxnResponse) -> Vec<u8> {
        self.response(
            response,
            |f| txn_fields(response, f),
            || self.txn_text(response),
        )
    }

    fn txn_text(&self, response: &TxnResponse) -> Vec<u8> {
        let outcome = if response.succeeded {
            "SUCCESS"
        } else {
            "FAILURE"
        };
        let mut parts = vec![line(outcome)];
        parts.extend(response.responses.iter().map(|op| self.operation(op)));
        parts.join(&b'\n')
    }

    fn operation(&self, op: &ResponseOp) -> Vec<u8> {
        match &op.response {
            Some(Response::ResponseRange(response)) => self.get(response, Show::Pairs),
            Some(Response::ResponsePut(response)) => self.put(response),
            Some(Response::ResponseDeleteRange(response)) => self.del(response),
            Some(Response::ResponseTxn(response)) => self.txn(response),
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

    fn values(&self, pairs: &[KeyValue]) -> Vec<u8> {
        pairs
            .iter()
            .flat_map(|kv| self.text_line(&kv.value))
            .collect()
    }

    fn text_line(&self, bytes: &[u8]) -> Vec<u8> {
        let mut out = self.text(bytes);
        out.push(b'\n');
        out
    }
}

fn range_fields(response: &RangeResponse, f: &mut FieldWriter) {
    f.header(response.header);
    for kv in &response.kvs {
        f.pair("", kv);
    }
    f.field("More", response.more);
    f.field("Count", response.count);
}

fn put_fields(response: &PutResponse, f: &mut FieldWriter) {
    f.header(response.header);
    if let Some(kv) = &response.prev_kv {
        f.pair("Prev", kv);
    }
}

fn delete_fields(response: &DeleteRangeResponse, f: &mut FieldWriter) {
    f.header(response.header);
    f.field("Deleted", response.deleted);
    for kv in &response.prev_kvs {
        f.pair("Prev", kv);
    }
}

fn txn_fields(response: &TxnResponse, f: &mut FieldWriter) {
    f.header(response.header);
    f.field("Succeeded", response.succeeded);
    for op in &response.responses {
        match &op.response {
            Some(Response::ResponseRange(response)) => range_fields(response, f),
            Some(Response::ResponsePut(response)) => put_fields(response, f),
            Some(Response::ResponseDeleteRange(response)) => delete_fields(response, f),
            Some(Response::ResponseTxn(response)) => txn_fields(response, f),
            None => {}
        }
    }
}
