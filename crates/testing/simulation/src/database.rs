//! The database of a run on a journal, and its faults.
//!
//! The server has one fault at a time, and so has the link of each member. Both are independent of the
//! [other faults](crate::faults).

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use stentor_checks::random::Random;
use stentor_harness::database::{Connection, Fate, Lie, Mishap, Replication, Service};
use stentor_journal::{DatabaseErrorKind, JournalPlace, Label};

use crate::check::Disruptions;
use crate::world::{SimulatedWorld, WorldState, now};

/// Maximum latencies of a healthy link, in milliseconds. Each run has one of them.
const LATENCIES_MS: [u64; 3] = [2, 10, 30];

/// The database, as all hosts share it.
pub(crate) struct SharedDatabase {
    pub(crate) service: Service,
    latency_ms: u64,
    links: Vec<DatabaseLink>,
    /// Set while the server and the links of [spared](WorldState::spared) hosts must work.
    pub(crate) is_calm: bool,
    /// Label of the last journal that has lost confirmed rows.
    pub(crate) lost_label: Option<Bytes>,
    /// Label of the last journal to which a member has returned from a copy.
    pub(crate) copied_label: Option<Bytes>,
}

/// The link between a member and the database.
#[derive(Clone, Default)]
struct DatabaseLink {
    connection: Weak<Connection>,
    /// The current fault, and its end.
    fault: Option<(LinkFault, Duration)>,
    /// The last time at which it may have lost or held a call.
    last_loss: Option<Duration>,
}

/// Faults of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkFault {
    /// All calls have this mishap.
    Cut(Mishap),
    /// Some calls have any mishap.
    Flaky,
    /// Delays calls by up to so many milliseconds in each direction.
    Slow(u64),
    /// Delays requests or replies until the fault ends. To the database, the member seems to be paused.
    Hold,
    /// Drops all hints.
    Deaf,
    /// Still leads to the former primary, whose journal ended here at the failover.
    Deposed(JournalPlace),
}

/// Faults of the server.
#[derive(Clone, Copy, Debug)]
enum ServerFault {
    Outage(DatabaseErrorKind),
    /// The standby stays at this place.
    Unreplicated(Replication, JournalPlace),
}

const MISHAPS: [Mishap; 5] = [
    Mishap::Refused,
    Mishap::RequestLost,
    Mishap::Broken,
    Mishap::ReplyLost,
    Mishap::Late,
];

impl SharedDatabase {
    pub(crate) fn new(hosts: usize, lie: Option<Lie>, random: &mut Random) -> SharedDatabase {
        let service = Service::with_journal();
        service.set_lie(lie);
        let latency_ms = random.pick(&LATENCIES_MS).copied().unwrap_or_default();
        SharedDatabase {
            service,
            latency_ms,
            links: vec![DatabaseLink::default(); hosts],
            is_calm: false,
            lost_label: None,
            copied_label: None,
        }
    }

    /// Returns the end of the primary's journal.
    fn end(&self) -> JournalPlace {
        self.service.with_tables(|tables| {
            tables
                .head
                .as_ref()
                .map(|head| head.end)
                .unwrap_or_default()
        })
    }

    /// Returns the label of the primary's journal.
    pub(crate) fn label(&self) -> Option<Bytes> {
        self.service
            .with_tables(|tables| Some(tables.head.as_ref()?.label.clone()))
    }

    /// Returns the generation of the primary's journal.
    pub(crate) fn generation(&self) -> Option<u64> {
        Some(Label::from_bytes(&self.label()?).ok()?.generation)
    }

    /// Returns the label of the journal if a member has marked it as lost.
    pub(crate) fn marked_label(&self) -> Option<Bytes> {
        self.service.with_tables(|tables| {
            Some(
                tables
                    .head
                    .as_ref()
                    .filter(|head| head.is_lost)?
                    .label
                    .clone(),
            )
        })
    }
}

impl DatabaseLink {
    fn set_fault(&mut self, fault: Option<(LinkFault, Duration)>) {
        self.fault = fault;
        let Some(connection) = self.connection.upgrade() else {
            return;
        };
        connection.set_deaf(
            fault.is_some_and(|(fault, _)| !matches!(fault, LinkFault::Flaky | LinkFault::Slow(_))),
        );
        connection.set_pinned(matches!(fault, Some((LinkFault::Deposed(_), _))));
    }
}

/// Connects the member that starts on a host. Returns `None` if the run has no journal.
pub(crate) fn connect(
    world: &SimulatedWorld,
    host: usize,
    random: &mut Random,
) -> Option<Arc<Connection>> {
    let mut state = world.lock();
    let database = state.database.as_mut()?;
    let connection = database.service.connect();
    let link = &mut database.links[host];
    link.connection = Arc::downgrade(&connection);
    link.set_fault(
        link.fault
            .filter(|(fault, _)| !matches!(fault, LinkFault::Deposed(_))),
    );
    let world = world.clone();
    let mut random = random.fork();
    connection.set_fates(move || fate(&mut world.lock(), host, &mut random));
    Some(connection)
}

/// Decides what happens to a call.
fn fate(state: &mut WorldState, host: usize, random: &mut Random) -> Fate {
    let WorldState {
        database: Some(database),
        checks_liveness,
        reached,
        ..
    } = state
    else {
        return Fate::default();
    };

    let mut fate = Fate {
        there: random.millis(0, database.latency_ms),
        back: random.millis(0, database.latency_ms),
        mishap: random.one_in(8).then_some(Mishap::RowsMissed),
    };
    let Some((fault, until)) = database.links[host].fault else {
        return fate;
    };

    match fault {
        LinkFault::Cut(mishap) => fate.mishap = Some(mishap),
        LinkFault::Flaky if random.one_in(4) => fate.mishap = random.pick(&MISHAPS).copied(),
        LinkFault::Slow(most) => {
            fate.there = random.millis(0, most);
            fate.back = random.millis(0, most);
        }
        // No fault ends during a phase for liveness.
        LinkFault::Hold if *checks_liveness => fate.mishap = Some(Mishap::RequestLost),
        LinkFault::Hold if random.one_in(2) => fate.there += until.saturating_sub(now()),
        LinkFault::Hold => fate.back += until.saturating_sub(now()),
        LinkFault::Deposed(end) => {
            reached.journal_calls_to_deposed += u64::from(database.end().position > end.position)
        }
        LinkFault::Flaky | LinkFault::Deaf => {}
    }

    if fault == LinkFault::Hold || fate.mishap.is_some_and(|mishap| MISHAPS.contains(&mishap)) {
        database.links[host].last_loss = Some(now());
    }
    reached.journal_unknown_outcomes += u64::from(matches!(
        fate.mishap,
        Some(Mishap::Broken | Mishap::ReplyLost)
    ));
    fate
}

/// Generates, applies and ends the faults of the database.
pub(crate) struct DatabaseFaults {
    random: Random,
    next_at: Duration,
    /// Factor for the time between faults.
    interval_factor: u32,
    /// The current fault of the server, and its end.
    server: Option<(ServerFault, Duration)>,
    /// Time at which the late calls arrive.
    late_at: Duration,
    /// The last row that a failover has dropped, until the new primary has a row at its position.
    dropped: Option<JournalPlace>,
    /// Id of the snapshot that was seen last.
    snapshot: Option<u64>,
    has_ended: bool,
}

impl DatabaseFaults {
    pub(crate) fn new(mut random: Random) -> DatabaseFaults {
        // The first fault may hit members that are starting.
        let next_at = random.millis(0, 3_000);
        let interval_factor = random.between(1, 3) as u32;
        DatabaseFaults {
            random,
            next_at,
            interval_factor,
            server: None,
            late_at: Duration::ZERO,
            dropped: None,
            snapshot: None,
            has_ended: false,
        }
    }

    /// Lets the next step end all faults, for good.
    pub(crate) fn end_all(&mut self) {
        self.has_ended = true;
    }

    /// Ends the faults of the server and of the links of some hosts. Returns when one of these links last lost a call.
    pub(crate) fn heal(
        &mut self,
        now: Duration,
        state: &mut WorldState,
        hosts: &[usize],
        disruptions: &mut Disruptions,
    ) -> Option<Duration> {
        let mut database = state.database.take()?;
        if let Some((fault, _)) = self.server.take() {
            self.end_server_fault(now, fault, &mut database, state, disruptions);
        }

        let mut last_loss = None;
        for &host in hosts {
            database.links[host].set_fault(None);
            last_loss = last_loss.max(database.links[host].last_loss);
        }
        state.database = Some(database);
        last_loss
    }

    /// Loses all calls of these hosts, until the next [`DatabaseFaults::step`].
    pub(crate) fn silence(state: &mut WorldState, hosts: &[usize]) {
        let Some(database) = &mut state.database else {
            return;
        };
        for &host in hosts {
            database.links[host]
                .set_fault(Some((LinkFault::Cut(Mishap::RequestLost), Duration::ZERO)));
        }
    }

    /// Starts and ends the faults that are due, and checks that the journal has no mark or disagreement without a reason.
    pub(crate) fn step(
        &mut self,
        now: Duration,
        state: &mut WorldState,
        disruptions: &mut Disruptions,
    ) {
        let Some(mut database) = state.database.take() else {
            return;
        };
        let is_calm = database.is_calm || self.has_ended;
        let spared = if self.has_ended {
            0..database.links.len()
        } else if is_calm {
            state.spared.clone()
        } else {
            0..0
        };

        if let Some((fault, _)) = self.server.take_if(|(_, until)| *until <= now || is_calm) {
            self.end_server_fault(now, fault, &mut database, state, disruptions);
        }
        for (host, link) in database.links.iter_mut().enumerate() {
            if let Some((fault, until)) = link.fault
                && (until <= now || spared.contains(&host))
            {
                link.set_fault(None);
                state.trace_event(
                    now,
                    format_args!("ended: {fault:?} between m{host} and the database"),
                );
            }
        }

        if self.late_at <= now {
            self.late_at = now + self.random.millis(0, 1_500);
            state.reached.journal_late_calls += database.service.deliver_late_calls() as u64;
        }

        if self.next_at <= now {
            self.next_at = now + self.random.millis(200, 1_200) * self.interval_factor;
            let until = if self.server.is_none() && !is_calm && self.random.one_in(2) {
                Some(self.begin_server_fault(now, &database, state))
            } else {
                self.begin_link_fault(now, &spared, &mut database, state)
            };
            if let Some(until) = until {
                disruptions.faults.push((now, until));
            }
        }

        self.observe(&database, state);
        state.database = Some(database);
    }

    fn observe(&mut self, database: &SharedDatabase, state: &mut WorldState) {
        if let Some(dropped) = self
            .dropped
            .take_if(|dropped| dropped.position <= database.end().position)
        {
            let row = database
                .service
                .with_tables(|tables| tables.rows.get(&dropped.position).map(|row| row.place));
            state.reached.journal_rows_replaced +=
                u64::from(row.is_some_and(|place| place != dropped));
        }
        let snapshot = database
            .service
            .with_tables(|tables| Some(tables.head.as_ref()?.snapshot.as_ref()?.id));
        state.reached.journal_snapshots +=
            u64::from(std::mem::replace(&mut self.snapshot, snapshot) != snapshot);
        if database
            .marked_label()
            .is_some_and(|label| Some(label) != database.lost_label)
        {
            state.report("the journal is marked as lost, but has all confirmed rows".to_owned());
        }

        let label = database.label();
        if label != database.lost_label
            && label != database.copied_label
            && let Some(open) = database.service.disagreements().open.first()
        {
            state.report(format!(
                "the journal has all confirmed rows, but says: {open}"
            ));
        }
    }

    /// Returns the end of the fault.
    fn begin_server_fault(
        &mut self,
        now: Duration,
        database: &SharedDatabase,
        state: &mut WorldState,
    ) -> Duration {
        let fault = match self.random.below(10) {
            0 => ServerFault::Outage(DatabaseErrorKind::Unreachable),
            1 => ServerFault::Outage(if self.random.one_in(2) {
                DatabaseErrorKind::ReadOnly
            } else {
                DatabaseErrorKind::Full
            }),
            2..=5 => ServerFault::Unreplicated(Replication::Stalled, database.end()),
            _ => ServerFault::Unreplicated(Replication::Cancelled, database.end()),
        };

        match fault {
            ServerFault::Outage(kind) => {
                state.reached.journal_outages += 1;
                database.service.set_outage(Some(kind));
            }
            ServerFault::Unreplicated(replication, _) => {
                database.service.set_replication(replication)
            }
        }

        // Nothing else happens while the server has a fault, so most are short.
        let longest = if self.random.one_in(8) { 8_000 } else { 800 };
        let time = self.random.millis(0, longest);
        state.trace_event(
            now,
            format_args!(
                "fault: the database has {fault:?} for {} ms",
                time.as_millis()
            ),
        );
        self.server = Some((fault, now + time));
        now + time
    }

    /// Ends a fault of the server, mostly by a restart or a failover.
    fn end_server_fault(
        &mut self,
        now: Duration,
        fault: ServerFault,
        database: &mut SharedDatabase,
        state: &mut WorldState,
        disruptions: &mut Disruptions,
    ) {
        let end = database.end();
        let reached = &mut state.reached;
        let is_ahead = matches!(fault, ServerFault::Unreplicated(_, standby) if standby != end);
        reached.journal_cancelled_waits += u64::from(
            is_ahead && matches!(fault, ServerFault::Unreplicated(Replication::Cancelled, _)),
        );

        let how = match self.random.below(4) {
            0 => "recovers",
            1 => {
                reached.journal_restarts_with_unreplicated_rows += u64::from(is_ahead);
                database.service.restart();
                "restarts"
            }
            _ => {
                reached.journal_failovers += 1;
                if is_ahead {
                    self.dropped = Some(end);
                }

                // A link that is pinned again would lead to the primary that is deposed now.
                for link in &mut database.links {
                    if link.fault.is_none() && self.random.one_in(3) {
                        let until = now + self.random.millis(300, 4_000);
                        link.set_fault(Some((LinkFault::Deposed(end), until)));
                        disruptions.faults.push((now, until));
                    }
                }
                database.service.fail_over();
                "fails over"
            }
        };

        database.service.set_outage(None);
        database.service.set_replication(Replication::Working);
        let links: Vec<_> = database
            .links
            .iter()
            .map(|link| link.fault.map(|(fault, _)| fault))
            .collect();
        state.trace_event(
            now,
            format_args!("ended: the database {how} at {end:?}; the links have {links:?}"),
        );
    }

    /// Returns the end of the fault, if one has begun.
    fn begin_link_fault(
        &mut self,
        now: Duration,
        spared: &Range<usize>,
        database: &mut SharedDatabase,
        state: &mut WorldState,
    ) -> Option<Duration> {
        let any = self.random.below(database.links.len() as u64) as usize;
        let host = match state.leader() {
            Some(leader) if self.random.one_in(2) => leader,
            _ => any,
        };
        let link = database.links.get_mut(host)?;
        if link.fault.is_some() || spared.contains(&host) {
            return None;
        }

        let reached = &mut state.reached;
        let (fault, counter) = match self.random.below(8) {
            0..=1 => (
                LinkFault::Cut(*self.random.pick(&MISHAPS)?),
                &mut reached.journal_cuts,
            ),
            2..=3 => (LinkFault::Flaky, &mut reached.journal_flaky_links),
            4 => (
                LinkFault::Slow(self.random.between(50, 1_000)),
                &mut reached.slow_links,
            ),
            5..=6 => (LinkFault::Hold, &mut reached.journal_holds),
            _ => (LinkFault::Deaf, &mut reached.journal_hints_lost),
        };
        *counter += 1;

        let longest = if self.random.one_in(4) { 12_000 } else { 3_000 };
        let time = self.random.millis(50, longest);
        link.set_fault(Some((fault, now + time)));
        state.trace_event(
            now,
            format_args!("fault: {fault:?} between m{host} and the database for {time:?}"),
        );
        Some(now + time)
    }
}
