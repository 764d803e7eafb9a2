//! The part of the state that is not keys: leases, alarms, members and users.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use stentor_mvcc::engine::{Engine, EngineError, Family, Read};
use stentor_mvcc::{Error, Extension, LeaseId};
use stentor_proto::storagepb::{ClockJumps, ForkRecord, JournalCursor, LineageRecord, PromotionRecord};

use crate::alarm::Alarms;
use crate::{Auth, Leases, Members, alarm, auth, clock, journal, lease, lineage, member, promotion, relayed, version};

/// Leases, alarms, members, users and roles. Each row is a record in [`Family::Meta`].
///
/// Cheap to clone.
#[derive(Clone)]
pub struct Tables {
    pub(crate) leases: Leases,
    pub(crate) alarms: Alarms,
    pub(crate) members: Arc<Members>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) clock: Arc<ClockJumps>,
    /// The keys are copies of those of another cluster, which has their leases.
    pub(crate) is_relay: bool,
    pub(crate) promotion: PromotionRecord,
    pub(crate) lineage: LineageRecord,
    pub(crate) fork: Option<ForkRecord>,
    pub(crate) journal: Option<JournalCursor>,
    /// Cluster version.
    pub(crate) version: u32,
}

/// Entries that are committed together.
pub(crate) type Group<'a> = stentor_mvcc::Group<'a, Tables>;

impl Tables {
    /// Returns all rows as records for a snapshot.
    pub(crate) fn records(&self, with_members: bool) -> Vec<(Vec<u8>, Vec<u8>)> {
        let members = with_members.then(|| self.members.records());
        let members = members.into_iter().flatten();
        let relay = self.is_relay.then(|| (relayed::KEY.to_vec(), Vec::new()));
        let tables =
            self.leases.records(with_members).chain(self.alarms.records()).chain(members).chain(self.auth.records());
        let clock = (!self.clock.jumps.is_empty()).then(|| (clock::KEY.to_vec(), self.clock.encode_to_vec()));
        // Like the members, a promotion belongs to one cluster.
        let promotion = (with_members && self.promotion != PromotionRecord::default())
            .then(|| (promotion::KEY.to_vec(), self.promotion.encode_to_vec()));
        let lineage = (with_members && self.lineage != LineageRecord::default())
            .then(|| (lineage::KEY.to_vec(), self.lineage.encode_to_vec()));
        let journal =
            self.journal.filter(|_| with_members).map(|cursor| (journal::KEY.to_vec(), cursor.encode_to_vec()));
        // Backups have the version too, since their records may need it.
        let version =
            (self.version != version::FIRST).then(|| (version::KEY.to_vec(), self.version.to_be_bytes().to_vec()));
        tables.chain(clock).chain(relay).chain(promotion).chain(lineage).chain(journal).chain(version).collect()
    }
}

impl Extension for Tables {
    fn load(engine: &dyn Engine) -> Result<Tables, Error> {
        version::refuse_unknown_records(engine)?;
        Ok(Tables {
            leases: lease::load(engine)?,
            alarms: alarm::load(engine)?,
            members: Arc::new(member::members(engine)?),
            auth: Arc::new(auth::load(engine)?),
            clock: Arc::new(clock::load(engine)?),
            is_relay: relayed::load(engine)?,
            promotion: promotion::load(engine)?,
            lineage: lineage::lineage(engine)?,
            fork: lineage::load_fork(engine)?,
            journal: journal::journal_cursor(engine)?,
            version: version::of(engine)?,
        })
    }

    fn has_lease(&self, lease: LeaseId) -> bool {
        self.is_relay || self.leases.get(lease).is_some()
    }
}

/// Iterates over the records of the table with this key prefix.
pub(crate) fn rows<'a>(
    engine: &'a (impl Read + ?Sized),
    prefix: &'static [u8],
) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), EngineError>> + 'a, EngineError> {
    let rows = engine.scan(Family::Meta, prefix, None)?;
    Ok(rows.take_while(move |row| !matches!(row, Ok((key, _)) if !key.starts_with(prefix))))
}
