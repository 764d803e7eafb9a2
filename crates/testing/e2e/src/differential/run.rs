//! Sends the requests of one seed to both servers in lockstep.

mod users;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use stentor_harness::process::Postgres;
use stentor_harness::programs::Version;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;

use super::auth::AuthRequest;
use super::coverage::{Coverage, OLD_ETCD, WITH_AUTH};
use super::credentials::Credentials;
use super::differences::{
    KNOWN, KnownDifference, Pattern, late_progress, may_miss, part_missing, progress_unreliable,
};
use super::generate::Generator;
use super::normalize::normalize;
use super::report::{FoundDifference, compare_debug};
use super::request::Request;
use super::response::ComparedResponse;
use super::side::{ComparedServer, STREAMS};
use super::watcher::WatcherModel;
use crate::stream::revision_of;

/// Number of requests between comparisons of all watchers.
const SEGMENT: u64 = 25;
/// If a request takes longer on either side, a lease may have expired before it was revoked.
const STALL_TIME: Duration = Duration::from_secs(1);

/// Flags of a run with authentication. Tokens must not expire, and logins must be fast.
const AUTH_FLAGS: &[&str] = &["--bcrypt-cost=4", "--auth-token-ttl=86400"];

/// Options of a run.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Options {
    /// The reference server.
    pub reference: PathBuf,
    pub subject: PathBuf,
    /// The directory of PostgreSQL's programs, to run the subject on it.
    pub postgres: Option<PathBuf>,
    pub seed: u64,
    pub requests: u64,
    /// Enables authentication, and sends the requests of random users.
    pub auth: bool,
    /// Continues after a difference, up to 40 times.
    pub keep_going: bool,
    /// Prints each request and its response.
    pub trace: bool,
}

/// Result of a run.
#[derive(Debug)]
#[allow(missing_docs)]
pub struct DifferentialReport {
    pub coverage: Coverage,
    pub differences: Vec<FoundDifference>,
    /// True if the machine stalled for so long that clocks may explain a difference.
    pub stalled: bool,
}

/// Runs a seed on two new servers.
///
/// # Errors
/// A server fails to start. Later problems are reported as differences.
pub async fn run(options: &Options) -> Result<DifferentialReport> {
    let reference_version = Version::of(&options.reference)?;
    let subject_version = Version::of(&options.subject)?;
    let flags = if options.auth { AUTH_FLAGS } else { &[] };
    let reference = ComparedServer::start(&options.reference, reference_version, flags, None)
        .await
        .context("the reference")?;

    let postgres = match &options.postgres {
        Some(programs) => Some(Postgres::start(programs, &[])?),
        None => None,
    };
    let journal = postgres.as_ref().map(Postgres::url);
    let subject =
        ComparedServer::start(&options.subject, subject_version, flags, journal.as_deref())
            .await
            .context("the server under test")?;

    let mut run = DifferentialRun::new(options, reference, subject);
    if let Err(error) = run.all().await {
        let logs = run
            .sides
            .iter()
            .map(|side| format!("log of {}:\n{}", side.version, side.log_tail()));
        let logs = logs.collect::<Vec<_>>().join("\n");
        run.differ(format!("{error:#}\n{logs}"));
    }

    Ok(DifferentialReport {
        coverage: run.coverage,
        differences: run.differences,
        stalled: run.stalled,
    })
}

struct DifferentialRun {
    sides: [ComparedServer; 2],
    generator: Generator,
    /// Events that both observers have received, in order.
    history: Vec<Event>,
    /// Revision and length of the history when the observers' streams were opened.
    observed_from: (i64, usize),
    watchers: Vec<WatcherModel>,
    coverage: Coverage,
    differences: Vec<FoundDifference>,
    stalled: bool,
    number: u64,
    current: String,
    options: Options,
}

impl DifferentialRun {
    fn new(
        options: &Options,
        reference: ComparedServer,
        subject: ComparedServer,
    ) -> DifferentialRun {
        let old_etcd = reference.version.is_etcd_before((3, 7, 0));
        let mut coverage = Coverage::default();
        if old_etcd {
            coverage.add(OLD_ETCD);
        }
        if options.auth {
            coverage.add(WITH_AUTH);
        }

        DifferentialRun {
            sides: [reference, subject],
            generator: Generator::new(options.seed, old_etcd),
            history: Vec::new(),
            observed_from: (1, 0),
            watchers: Vec::new(),
            coverage,
            differences: Vec::new(),
            stalled: false,
            number: 0,
            current: String::new(),
            options: options.clone(),
        }
    }

    async fn all(&mut self) -> Result<()> {
        while self.number < self.options.requests && !self.is_over() {
            self.number += 1;
            let (by, mut request) = if self.options.auth {
                self.generator.request_by_user()
            } else {
                (Credentials::Missing, self.generator.request())
            };
            self.current = format!("{request:?}, credentials {by:?}");

            let begun = Instant::now();
            let done = self.one(by, &mut request).await;
            self.stalled |= begun.elapsed() > STALL_TIME && !matches!(request, Request::Expire(_));
            done?;
        }

        if self.is_over() {
            return Ok(());
        }
        self.finish().await
    }

    /// Writes once more, and checks that every watcher has exactly its events.
    async fn finish(&mut self) -> Result<()> {
        self.current = "the end of the run".into();
        self.log_in().await?;
        let by = self.generator.world.accounts.administrator();
        self.step(by, &Generator::last_put()).await?;
        self.barrier().await?;

        for stream in 0..STREAMS {
            self.await_progress(stream).await?;
        }
        // Superfluous events have arrived by now, so compare once more.
        self.barrier().await
    }

    async fn one(&mut self, by: Credentials, request: &mut Request) -> Result<()> {
        self.prepare(request).await?;
        self.step(by, request).await?;
        if self.number.is_multiple_of(SEGMENT) {
            self.barrier().await?;
        }
        Ok(())
    }

    fn is_over(&self) -> bool {
        let most = if self.options.keep_going { 40 } else { 1 };
        self.differences.len() >= most
    }

    fn differ(&mut self, what: String) {
        let Options {
            seed, reference, ..
        } = &self.options;
        let how_to_replay = format!(
            "cargo xtask interop{} --first-seed {seed} --seeds 1 --requests {} --peer {} --trace",
            if self.options.auth { " --auth" } else { "" },
            self.number,
            reference.display()
        );

        let request = self.current.clone();
        self.differences.push(FoundDifference {
            seed: *seed,
            number: self.number,
            request,
            what,
            how_to_replay,
        });
    }

    /// Brings both servers into a state in which the request has a single correct response.
    async fn prepare(&mut self, request: &mut Request) -> Result<()> {
        match request {
            Request::Compact(compact) => {
                let world = &self.generator.world;
                if compact.revision > world.compacted && compact.revision <= world.revision {
                    self.barrier().await?;
                    self.catch_up().await?;
                    while self.generator.world.fragile.contains(&compact.revision) {
                        compact.revision -= 1;
                    }
                }
            }
            // The events of watchers that end must have arrived.
            Request::Cancel(..) | Request::Reopen(_) => self.barrier().await?,
            Request::Auth(auth) if auth.is_change() => self.barrier().await?,
            Request::Watch(stream, create) if create.watch_id != 0 => {
                for side in &mut self.sides {
                    side.streams[*stream].forget_compacted().await?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends a request to both servers, compares the responses, and updates the state.
    async fn step(&mut self, by: Credentials, request: &Request) -> Result<()> {
        if self.options.trace {
            println!("{} {request:?}, credentials {by:?}", self.number);
        }

        let [reference, subject] = &mut self.sides;
        let (left, right) =
            tokio::join!(reference.execute(by, request), subject.execute(by, request));
        let left = left?;
        let right = right?;
        if self.options.trace {
            println!("    {left:?}");
        }

        self.coverage.count(request, &left);
        self.check_permission(by, request, &left);
        if let Some(what) = self.compare(request, &left, &right) {
            self.differ(what);
        }

        let was_enabled = self.generator.world.accounts.enabled;
        self.generator
            .learn(by, request, &left, &self.sides[0].streams);
        for side in &mut self.sides {
            side.compacted = self.generator.world.compacted;
        }

        match (request, &left) {
            (Request::Watch(stream, create), ComparedResponse::Watch(responses)) => {
                if let [response] = &responses[..]
                    && !response.canceled
                {
                    self.add_watcher(*stream, response.watch_id, create);
                }
            }
            (Request::Cancel(stream, id), ComparedResponse::Watch(_)) => {
                self.watchers
                    .retain(|watcher| watcher.stream != *stream || watcher.id != *id);
            }
            (Request::Progress(stream), _) => self.await_progress(*stream).await?,
            (Request::Reopen(stream), _) => {
                self.watchers.retain(|watcher| watcher.stream != *stream);
            }
            (Request::Auth(AuthRequest::Enable), ComparedResponse::Auth(_)) if !was_enabled => {
                self.reconnect().await?
            }
            (Request::Auth(auth), ComparedResponse::Auth(_)) if auth.is_change() => {
                self.reopen_without_user().await?;
                self.end_revoked().await?;
                self.renew_login().await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Starts to expect events for a watcher that the reference server has just created.
    fn add_watcher(&mut self, stream: usize, id: i64, create: &WatchCreateRequest) {
        let revision = self.generator.world.revision;
        let compacted = self.generator.world.compacted;
        let watcher = WatcherModel::new(stream, id, create.clone(), revision, compacted);

        if !create.filters.is_empty() {
            self.coverage.add("watcher with filters");
        }
        if watcher.start > revision + 1 {
            self.coverage.add("watcher in the future");
        }
        self.watchers.push(watcher);
    }

    /// Returns the unexpected difference between two responses.
    fn compare(
        &mut self,
        request: &Request,
        left: &ComparedResponse,
        right: &ComparedResponse,
    ) -> Option<String> {
        let mut left = left.clone();
        let mut right = right.clone();
        normalize(request, &mut left, &mut right);

        let reference = self.sides[0].version;
        let subject = self.sides[1].version;
        for known in KNOWN
            .iter()
            .filter(|known| known.applies(reference, subject))
        {
            let Pattern::Response(make_equal) = known.pattern else {
                continue;
            };
            let before = (left.clone(), right.clone());
            make_equal(request, &mut left, &mut right);
            if before != (left.clone(), right.clone()) {
                self.coverage.add(format!("difference {}", known.id));
            }
        }

        normalize(request, &mut left, &mut right);
        (left != right).then(|| compare_debug([&reference, &subject], &left, &right))
    }

    /// Waits until all expected events have arrived, and compares them.
    async fn barrier(&mut self) -> Result<()> {
        self.compare_histories().await?;

        let mut wrong = Vec::new();
        for watcher in &mut self.watchers {
            watcher.extend(&self.history, &mut self.coverage);
            for (at, side) in self.sides.iter_mut().enumerate() {
                if let Some((revision, count)) = watcher.awaited(at, side.version, side.compacted) {
                    side.streams[watcher.stream]
                        .await_events(watcher.id, revision, count)
                        .await?;
                }
                for id in check_events(watcher, at, side, &mut wrong) {
                    self.coverage.add(format!("difference {id}"));
                }
            }

            let last = watcher.expected.last().map_or(0, revision_of);
            watcher.behind &= last + 1 < self.generator.world.revision;
        }

        for side in &mut self.sides {
            check_progress(&self.watchers, side, &mut self.coverage, &mut wrong);
            for stream in side.streams.iter().chain([&side.observer]) {
                for violation in stream.violations() {
                    wrong.push(format!("{}: {violation}", side.version));
                }
            }
        }

        if let Some(what) = wrong.into_iter().next() {
            self.differ(what);
        }
        Ok(())
    }

    /// Compares the observers' new events, up to the current revision.
    async fn compare_histories(&mut self) -> Result<()> {
        let left = self.new_events(0).await?;
        let right = self.new_events(1).await?;
        if left != right {
            let [reference, subject] = &self.sides;
            let what = compare_debug([&reference.version, &subject.version], &left, &right);
            self.differ(format!("events of a watcher of all keys:\n{what}"));
        }

        self.record_keys_changed_twice(&left);
        self.history.extend(left);
        Ok(())
    }

    /// Waits until the observer of a side has the current revision. Returns its events that the history lacks.
    async fn new_events(&mut self, side: usize) -> Result<Vec<Event>> {
        let side = &mut self.sides[side];
        let revision = self.generator.world.revision;
        let (opened_at, history_at_open) = self.observed_from;
        if revision > opened_at {
            side.observer
                .await_revision(0, revision)
                .await
                .with_context(|| format!("{}", side.version))?;
        }

        let known = self.history.len() - history_at_open;
        let events = side.observer.events(0).iter().skip(known);
        Ok(events.map(|event| side.normalized(event)).collect())
    }

    /// Counts the keys that change twice in a revision, and records the revisions at which etcd must not be compacted.
    fn record_keys_changed_twice(&mut self, events: &[Event]) {
        for (at, event) in events.iter().enumerate() {
            let change = key_and_revision(event);
            let mut later = events.iter().skip(at + 1);
            let Some(again) = later.find(|later| key_and_revision(later) == change) else {
                continue;
            };

            self.coverage
                .add("event of a key changed twice in a revision");
            if again.r#type == EventType::Put as i32 {
                self.generator.world.fragile.insert(revision_of(event));
            }
        }
    }

    /// Waits for watchers that are catching up. Otherwise a compaction could overtake them on one server only.
    async fn catch_up(&mut self) -> Result<()> {
        for stream in 0..STREAMS {
            if self
                .watchers
                .iter()
                .any(|watcher| watcher.stream == stream && watcher.behind)
            {
                self.await_progress(stream).await?;
            }
        }

        let still_behind: Vec<_> = self
            .watchers
            .iter()
            .filter(|w| w.behind)
            .map(|w| (w.stream, w.id))
            .collect();
        for (stream, id) in still_behind {
            self.step_boxed(Credentials::Missing, &Request::Cancel(stream, id))
                .await?;
        }
        Ok(())
    }

    async fn step_boxed(&mut self, by: Credentials, request: &Request) -> Result<()> {
        Box::pin(self.step(by, request)).await
    }

    /// Requests progress on both servers until it is reported. Does nothing if the stream has no watchers, or one that
    /// waits for a future revision, since servers then report no progress.
    async fn await_progress(&mut self, stream: usize) -> Result<()> {
        let revision = self.generator.world.revision;
        let mut watchers = self
            .watchers
            .iter()
            .filter(|watcher| watcher.stream == stream)
            .peekable();
        if watchers.peek().is_none() || watchers.any(|watcher| watcher.waits(revision)) {
            return Ok(());
        }

        let mut trusted = true;
        for side in &mut self.sides {
            if let Some(known) = progress_unreliable(side.version) {
                self.coverage.add(format!("difference {}", known.id));
                trusted = false;
                continue;
            }
            side.streams[stream].forget_compacted().await?;
            let notification = side.streams[stream].await_notification(revision).await;
            notification.with_context(|| format!("{}, stream {stream}", side.version))?;
            self.coverage.add("watch note");
        }

        if trusted {
            for watcher in &mut self.watchers {
                if watcher.stream == stream {
                    watcher.behind = false;
                }
            }
        }
        Ok(())
    }
}

fn key_and_revision(event: &Event) -> Option<(&[u8], i64)> {
    let pair = event.kv.as_ref()?;
    Some((&pair.key, pair.mod_revision))
}

/// How the next received event of a watcher relates to the next expected one.
enum EventMatch {
    Equal,
    /// The event was omitted earlier, and has this position among the omitted events.
    Late(usize),
    /// The event lacks a part, which this difference explains.
    Incomplete(&'static KnownDifference),
    /// The expected event is missing, which this difference explains.
    Omitted(&'static KnownDifference),
    Wrong,
}

/// Compares a received event with the expected event at the index `due`. `omitted` has the indexes of the expected
/// events that may still arrive late.
fn match_event(
    watcher: &WatcherModel,
    side: &ComparedServer,
    due: usize,
    omitted: &[usize],
    received: Option<&Event>,
) -> EventMatch {
    if watcher.expected.get(due) == received {
        return EventMatch::Equal;
    }
    let mut omitted = omitted.iter().map(|at| watcher.expected.get(*at));
    if let Some(position) = omitted.position(|event| event == received) {
        return EventMatch::Late(position);
    }

    let Some(replay) = watcher.replay(due, side.compacted) else {
        return EventMatch::Wrong;
    };
    if let Some(received) = received
        && let Some(known) = part_missing(side.version, &replay, received)
    {
        return EventMatch::Incomplete(known);
    }
    match may_miss(side.version, &replay) {
        Some(known) => EventMatch::Omitted(known),
        None => EventMatch::Wrong,
    }
}

/// Compares new events of a server with the expected ones. Returns the differences that excuse deviations.
fn check_events(
    watcher: &mut WatcherModel,
    at: usize,
    side: &ComparedServer,
    wrong: &mut Vec<String>,
) -> Vec<&'static str> {
    let mut excused = Vec::new();
    let got = side.streams[watcher.stream].events(watcher.id);
    let (mut due, mut came) = watcher.checked[at];
    let mut omitted = std::mem::take(&mut watcher.excused[at]);

    while due < watcher.expected.len() || came < got.len() {
        let event = got.get(came).map(|event| side.normalized(event));
        match match_event(watcher, side, due, &omitted, event.as_ref()) {
            EventMatch::Equal => {
                omitted.clear();
                due += 1;
                came += 1;
            }
            EventMatch::Late(position) => {
                omitted.drain(..=position);
                came += 1;
            }
            EventMatch::Incomplete(known) => {
                excused.push(known.id);
                due += 1;
                came += 1;
            }
            EventMatch::Omitted(known) => {
                excused.push(known.id);
                omitted.push(due);
                due += 1;
            }
            EventMatch::Wrong => {
                let names: [&dyn std::fmt::Display; 2] = [&"due", &side.version];
                let what = compare_debug(names, &watcher.expected.get(due), &event.as_ref());
                wrong.push(format!(
                    "{}, event {due} of {} expected events:\n{what}",
                    watcher.show(),
                    watcher.expected.len()
                ));
                due = watcher.expected.len();
                came = got.len();
            }
        }
    }

    watcher.checked[at] = (due, came);
    watcher.excused[at] = omitted;
    excused
}

/// Checks that every event up to a progress notification's revision has arrived before it.
fn check_progress(
    watchers: &[WatcherModel],
    side: &mut ComparedServer,
    coverage: &mut Coverage,
    wrong: &mut Vec<String>,
) {
    let unreliable = progress_unreliable(side.version);
    for (number, stream) in side.streams.iter_mut().enumerate() {
        stream.drain();
        for notification in stream.take_notifications() {
            for (id, seen) in notification.seen {
                let Some(watcher) = watchers.iter().find(|w| w.stream == number && w.id == id)
                else {
                    continue;
                };

                let due = watcher.due_by(notification.revision, side.version, side.compacted);
                // Stentor also responds at the revision just before the start.
                let is_before_start =
                    watcher.waits(notification.revision + i64::from(side.version.stentor));
                if seen >= due && !is_before_start {
                    continue;
                }

                let may_be_late = seen >= due && notification.revision <= watcher.created_at;
                let excuse = match unreliable {
                    None if may_be_late => late_progress(side.version),
                    known => known,
                };
                match excuse {
                    Some(known) => coverage.add(format!("difference {}", known.id)),
                    None => wrong.push(format!(
                        "{}: a progress notification for revision {} after {seen} of {due} expected events: {}",
                        side.version,
                        notification.revision,
                        watcher.show()
                    )),
                }
            }
        }
    }
}
