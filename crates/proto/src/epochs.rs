//! Tells from a store's epochs whether a client has seen a part of its history.

use crate::Revision;
use crate::etcdserverpb::ResponseHeader;
use crate::introspectionpb::EpochsResponse;

impl ResponseHeader {
    /// Returns whether only the [list of epochs](EpochsResponse::continues) can tell if the store continues a history
    /// that has named `epoch`. Otherwise either the store's revision tells, or nothing does, since an epoch is unknown.
    pub fn has_other_epoch_than(&self, epoch: u64) -> bool {
        epoch != 0 && self.epoch != 0 && self.epoch != epoch
    }
}

impl EpochsResponse {
    /// Returns whether the store has the same history up to `revision` as the one that has named `epoch` for this or a
    /// later revision.
    #[doc(hidden)]
    pub fn continues(&self, epoch: u64, revision: Revision) -> bool {
        let mut rest = self.epochs.iter().skip_while(|listed| listed.id != epoch);
        if rest.next().is_none() {
            return false;
        }

        let end = match rest.next() {
            Some(successor) => successor.after,
            None => self.header.unwrap_or_default().revision,
        };
        revision.get() <= end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::introspectionpb::Epoch;

    #[test]
    fn an_epoch_is_continued_up_to_its_end() {
        let response = EpochsResponse {
            header: Some(ResponseHeader {
                revision: 20,
                ..ResponseHeader::default()
            }),
            epochs: vec![Epoch { id: 7, after: 5 }, Epoch { id: 8, after: 10 }],
            skips: Vec::new(),
        };

        for (epoch, revision, expected) in [
            (7, 2, true),
            (7, 10, true),
            (7, 11, false),
            (8, 9, true),
            (8, 20, true),
            (8, 21, false),
            (9, 2, false),
        ] {
            let found = response.continues(epoch, Revision::new(revision).unwrap());
            assert_eq!(found, expected, "epoch {epoch} at {revision}");
        }
    }
}
