//! The tables of a database in memory. Each method is the transaction of the same name in [`stentor_journal::Database`].

use std::collections::BTreeMap;

use bytes::Bytes;
use stentor_journal::{
    DatabaseError, DatabaseErrorKind, Exchange, Head, Heartbeat, JournalSnapshot, Response, Row,
    RowBatch,
};

/// Maximum number of rows that one call deletes. It is small, so that tests need several calls.
const TRIM_ROWS: usize = 64;

/// The content of a database. A copy is a backup.
#[derive(Clone, Debug, Default)]
pub struct Tables {
    /// The head, once the journal was created.
    pub head: Option<Head>,
    /// Id of the snapshot that is being written.
    pub draft: Option<u64>,
    /// Rows by position.
    pub rows: BTreeMap<u64, Row>,
    /// Sequence number and status by member.
    pub heartbeats: BTreeMap<u64, (u64, Bytes)>,
    /// Messages by receiver.
    pub messages: BTreeMap<u64, Vec<Bytes>>,
    /// Chunks by snapshot and number.
    pub chunks: BTreeMap<(u64, u32), Bytes>,
}

impl Tables {
    /// Runs an exchange on the server with this id.
    pub fn exchange(&mut self, server: u64, exchange: Exchange) -> Result<Response, DatabaseError> {
        let Exchange {
            member,
            sequence,
            status,
            append,
            after,
            max_rows,
            max_bytes,
            lists_members,
        } = exchange;
        let Some(Head { is_lost, .. }) = self.head else {
            return Err(DatabaseError::new(DatabaseErrorKind::Missing, "no head"));
        };

        let stored = self.heartbeats.get(&member).map(|(sequence, _)| *sequence);
        if stored.is_some_and(|stored| stored >= sequence) {
            return Err(DatabaseError::new(
                DatabaseErrorKind::Other,
                "a later exchange has overtaken this one",
            ));
        }
        self.heartbeats.insert(member, (sequence, status));

        let rows = self.rows_after(after, max_rows as usize, max_bytes as usize);

        let is_next_in_sequence = stored.is_some_and(|stored| stored + 1 == sequence);
        let has_appended = match append {
            Some(append) if is_next_in_sequence && !is_lost && append.server == server => {
                self.append(append.batch);
                true
            }
            _ => false,
        };

        let heartbeats = if lists_members {
            self.list_heartbeats()
        } else {
            Vec::new()
        };
        Ok(Response {
            server,
            // A restore replaces the server.
            tables: server,
            head: self.head.clone().unwrap_or_default(),
            has_appended,
            rows,
            heartbeats,
        })
    }

    /// Returns the rows after a position. The last one may take their size beyond `max_bytes`.
    fn rows_after(&self, position: u64, max_rows: usize, max_bytes: usize) -> Vec<Row> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        for (_, row) in self.rows.range(position.saturating_add(1)..).take(max_rows) {
            if bytes >= max_bytes {
                break;
            }
            bytes += row.data.len();
            rows.push(row.clone());
        }
        rows
    }

    fn list_heartbeats(&self) -> Vec<Heartbeat> {
        self.heartbeats
            .iter()
            .map(|(&member, (_, status))| Heartbeat {
                member,
                status: status.clone(),
            })
            .collect()
    }

    fn append(&mut self, batch: RowBatch) {
        if let Some(head) = &mut self.head {
            head.end = head.end.next(batch.digest);
            self.rows.insert(
                head.end.position,
                Row {
                    place: head.end,
                    data: batch.data,
                },
            );
        }
    }

    /// Creates the head.
    pub fn create(&mut self, label: Bytes) {
        if self.rows.is_empty() && self.chunks.is_empty() && self.heartbeats.is_empty() {
            self.head.get_or_insert(Head {
                label,
                ..Head::default()
            });
        }
    }

    pub(super) fn send_and_receive(
        &mut self,
        member: u64,
        outgoing: BTreeMap<u64, Vec<u8>>,
    ) -> Vec<Bytes> {
        let incoming = self.messages.remove(&member).unwrap_or_default();
        for (receiver, messages) in outgoing
            .into_iter()
            .filter(|(receiver, _)| self.heartbeats.contains_key(receiver))
        {
            self.messages
                .entry(receiver)
                .or_default()
                .push(messages.into());
        }
        incoming
    }

    pub(super) fn forget(&mut self, member: u64) {
        self.heartbeats.remove(&member);
        self.messages.remove(&member);
    }

    /// Marks the head with this label as lost.
    pub fn mark_lost(&mut self, label: &Bytes) {
        if let Some(head) = self.head.as_mut().filter(|head| head.label == label) {
            head.is_lost = true;
        }
    }

    pub(super) fn swap_disagreements(&mut self, label: &Bytes, old: &Bytes, new: Bytes) -> bool {
        match &mut self.head {
            Some(head) if head.label == label && head.disagreements == old => {
                head.disagreements = new;
                true
            }
            _ => false,
        }
    }

    pub(super) fn reopen(&mut self, old: &Bytes, new: Bytes, batch: RowBatch) -> bool {
        let Some(head) = self.head.as_mut().filter(|head| head.label == old) else {
            return false;
        };
        head.label = new;
        head.is_lost = false;
        head.disagreements.clear();
        self.append(batch);
        true
    }

    /// Publishes the draft, and returns whether it did.
    pub fn publish_snapshot(&mut self, snapshot: JournalSnapshot) -> bool {
        let Some(head) = &mut self.head else {
            return false;
        };
        let JournalSnapshot {
            id, place, chunks, ..
        } = snapshot;

        let stored_chunks = self.chunks.range((id, 0)..=(id, u32::MAX)).count();
        let is_complete = self.draft == Some(id) && stored_chunks == chunks as usize;
        let row = self.rows.get(&place.position);
        let is_of_this_journal = head.end == place || row.is_some_and(|row| row.place == place);
        let published = head.snapshot.as_ref();
        let is_newest = published.is_none_or(|old| old.place.position < place.position);

        let is_valid = is_complete && is_of_this_journal && is_newest;
        if is_valid {
            head.snapshot = Some(snapshot);
        }
        is_valid
    }

    /// Deletes some of what is obsolete, and returns whether there may be more.
    pub fn trim(&mut self, through: u64) -> bool {
        let snapshot = self.head.as_ref().and_then(|head| head.snapshot.as_ref());
        let kept = [self.draft, snapshot.map(|snapshot| snapshot.id)];
        self.chunks.retain(|(id, _), _| kept.contains(&Some(*id)));
        let through =
            through.min(snapshot.map_or(0, |snapshot| snapshot.place.position.saturating_sub(1)));
        for _ in 0..TRIM_ROWS {
            let Some(oldest) = self
                .rows
                .first_entry()
                .filter(|oldest| *oldest.key() <= through)
            else {
                return false;
            };
            oldest.remove();
        }
        true
    }
}
