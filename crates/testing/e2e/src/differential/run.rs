//! Sends the requests of one seed to both servers in lockstep.

mod users;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use stentor_harness::process::Postgres;
use stentor_harness::programs::Version;
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;

use super::auth::AuthRequest;
use super::coverage::{Coverage, OLD_ETCD, WITH_AUTH};
use super::credentials::Credentials;
use super::differences::{
    KNOWN, Pattern, late_progress, may_miss, part_missing, progress_unreliable,
};
use super::generate::Generator;
use super::normalize::normalize;
use super::report::{Difference, compare_debug};
use super::request::Request;
use super::response::Response;
use super::side::{STREAMS, Side};
use super::watcher::Watcher;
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
pub struct Report {
    pub coverage: Coverage,
    pub differences: Vec<Difference>,
    /// True if the machine stalled for so long that clocks may explain a difference.
    pub stalled: bool,
}

/// Runs a seed on two new servers.
///
/// # Errors
/// A server fails to start. Later problems are reported as differences.
pub async fn run(options: &Options) -> Result<Report> {
    let versions = (
        Version::of(&options.reference)?,
        Version::of(&options.subject)?,
    );
    let flags = if options.auth { AUTH_FLAGS } else { &[] };
    let reference = Side::start(&options.reference, versions.0, flags, None)
        .await
        .context("the reference")?;
    let postgres = options
        .postgres
        .as_deref()
        .map(|programs| Postgres::start(programs, &[]))
        .transpose()?;
    let journal = postgres.as_ref().map(Postgres::url);
    let subject = Side::start(&options.subject, versions.1, flags, journal.as_deref())
        .await
        .context("the server under test")?;
    let old_etcd = versions.0.is_etcd_before((3, 7, 0));
    let mut coverage = Coverage::default();
    if old_etcd {
        coverage.add(OLD_ETCD);
    }
    if options.auth {
        coverage.add(WITH_AUTH);
    }
    let mut run = Run {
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
    };
    if let Err(error) = run.all().await {
        let logs = run
            .sides
            .iter()
            .map(|side| format!("log of {}:\n{}", side.version, side.log_tail()));
        let logs = logs.collect::<Vec<_>>().join("\n");
        run.differ(format!("{error:#}\n{logs}"));
    }
    Ok(Report {
        coverage: run.coverage,
        differences: run.differences,
        stalled: run.stalled,
    })
}

struct Run {
    sides: [Side; 2],
    generator: Generator,
    /// Events that both observers have received, in order.
    history: Vec<Event>,
    /// Revision and length of the history when the observers' streams were opened.
    observed_from: (i64, usize),
    watchers: Vec<Watcher>,
    coverage: Coverage,
    differences: Vec<Difference>,
    stalled: bool,
    number: u64,
    current: String,
    options: Options,
}

impl Run {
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
        self.current = "the end of the run".into();
        self.log_in().await?;
        self.step(
            self.generator.world.accounts.administrator(),
            &Generator::last_put(),
        )
        .await?;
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
        self.differences.push(Difference {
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
        let revision = self.generator.world.revision;
        let compacted = self.generator.world.compacted;
        self.sides
            .iter_mut()
            .for_each(|side| side.compacted = compacted);
        match (request, &left) {
            (Request::Watch(stream, create), Response::Watch(responses)) => {
                if let [response] = &responses[..]
                    && !response.canceled
                {
                    let watcher = Watcher::new(
                        *stream,
                        response.watch_id,
                        create.clone(),
                        revision,
                        compacted,
                    );
                    self.count_watcher(&watcher, !create.filters.is_empty(), revision);
                    self.watchers.push(watcher);
                }
            }
            (Request::Cancel(stream, id), Response::Watch(_)) => {
                self.watchers
                    .retain(|watcher| watcher.stream != *stream || watcher.id != *id);
            }
            (Request::Progress(stream), _) => self.await_progress(*stream).await?,
            (Request::Reopen(stream), _) => {
                self.watchers.retain(|watcher| watcher.stream != *stream);
            }
            (Request::Auth(AuthRequest::Enable), Response::Auth(_)) if !was_enabled => {
                self.reconnect().await?
            }
            (Request::Auth(auth), Response::Auth(_)) if auth.is_change() => {
                self.reopen_without_user().await?;
                self.end_revoked().await?;
                self.renew_login().await?;
            }
            _ => {}
        }
        Ok(())
    }

    fn count_watcher(&mut self, watcher: &Watcher, filtered: bool, revision: i64) {
        if filtered {
            self.coverage.add("watcher with filters");
        }
        if watcher.start > revision + 1 {
            self.coverage.add("watcher in the future");
        }
    }

    /// Returns the unexpected difference between two responses.
    fn compare(&mut self, request: &Request, left: &Response, right: &Response) -> Option<String> {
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
                let excused = check_events(watcher, at, side, &mut wrong);
                excused
                    .into_iter()
                    .for_each(|id| self.coverage.add(format!("difference {id}")));
            }
            let last = watcher.expected.last().map_or(0, revision_of);
            watcher.behind &= last + 1 < self.generator.world.revision;
        }
        for side in &mut self.sides {
            check_progress(&self.watchers, side, &mut self.coverage, &mut wrong);
            let broken = side
                .streams
                .iter()
                .chain([&side.observer])
                .flat_map(|stream| stream.violations().to_vec());
            wrong.extend(broken.map(|violation| format!("{}: {violation}", side.version)));
        }
        if let Some(what) = wrong.into_iter().next() {
            self.differ(what);
        }
        Ok(())
    }

    /// Compares the observers' new events, up to the current revision.
    async fn compare_histories(&mut self) -> Result<()> {
        let revision = self.generator.world.revision;
        let opened_at = self.observed_from.0;
        let known = self.history.len() - self.observed_from.1;
        let mut seen = Vec::new();
        for side in &mut self.sides {
            if revision > opened_at {
                side.observer
                    .await_revision(0, revision)
                    .await
                    .with_context(|| format!("{}", side.version))?;
            }
            let mut events = side
                .observer
                .events(0)
                .get(known..)
                .unwrap_or_default()
                .to_vec();
            events
                .iter_mut()
                .for_each(|event| side.leases.share_event(event));
            seen.push(events);
        }
        let [left, right] = &seen[..] else {
            return Ok(());
        };
        if left != right {
            let versions: [&dyn std::fmt::Display; 2] =
                [&self.sides[0].version, &self.sides[1].version];
            let what = compare_debug(versions, left, right);
            self.differ(format!("events of a watcher of all keys:\n{what}"));
        }
        for (at, event) in left.iter().enumerate() {
            let key = |event: &Event| {
                event
                    .kv
                    .as_ref()
                    .map(|kv| (kv.key.clone(), kv.mod_revision))
            };
            let Some(again) = left
                .iter()
                .skip(at + 1)
                .find(|later| key(later) == key(event))
            else {
                continue;
            };
            self.coverage
                .add("event of a key changed twice in a revision");
            if again.r#type == EventType::Put as i32 {
                self.generator.world.fragile.insert(revision_of(event));
            }
        }
        self.history.extend_from_slice(left);
        Ok(())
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
        let left: Vec<_> = self
            .watchers
            .iter()
            .filter(|w| w.behind)
            .map(|w| (w.stream, w.id))
            .collect();
        for (stream, id) in left {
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
            let caught_up = self
                .watchers
                .iter_mut()
                .filter(|watcher| watcher.stream == stream);
            caught_up.for_each(|watcher| watcher.behind = false);
        }
        Ok(())
    }
}

/// Compares new events of a server with the expected ones. Returns the differences that excuse deviations.
fn check_events(
    watcher: &mut Watcher,
    at: usize,
    side: &Side,
    wrong: &mut Vec<String>,
) -> Vec<&'static str> {
    let mut excused = Vec::new();
    let got = side.streams[watcher.stream].events(watcher.id);
    let (mut due, mut came) = watcher.checked[at];
    let mut late = std::mem::take(&mut watcher.excused[at]);
    while due < watcher.expected.len() || came < got.len() {
        let event = got.get(came).map(|event| {
            let mut event = event.clone();
            side.leases.share_event(&mut event);
            event
        });
        let replay = watcher.replay(due, side.compacted);
        if event.as_ref() == replay.as_ref().map(|replay| replay.expected) {
            due += 1;
            came += 1;
            late.clear();
            continue;
        }
        if let Some(found) = late
            .iter()
            .position(|excused| watcher.expected.get(*excused) == event.as_ref())
        {
            came += 1;
            late.drain(..=found);
            continue;
        }
        let part = replay
            .as_ref()
            .zip(event.as_ref())
            .and_then(|(replay, got)| part_missing(side.version, replay, got));
        let all = replay
            .as_ref()
            .and_then(|replay| may_miss(side.version, replay));
        if let Some(known) = part.or(all) {
            excused.push(known.id);
            if part.is_none() {
                late.push(due);
            }
            due += 1;
            came += usize::from(part.is_some());
            continue;
        }
        let names: [&dyn std::fmt::Display; 2] = [&"due", &side.version];
        let what = compare_debug(names, &watcher.expected.get(due), &event.as_ref());
        wrong.push(format!(
            "{}, event {due} of {} expected events:\n{what}",
            watcher.show(),
            watcher.expected.len()
        ));
        due = watcher.expected.len();
        came = got.len();
        break;
    }
    watcher.checked[at] = (due, came);
    watcher.excused[at] = late;
    excused
}

/// Checks that every event up to a progress notification's revision has arrived before it.
fn check_progress(
    watchers: &[Watcher],
    side: &mut Side,
    coverage: &mut Coverage,
    wrong: &mut Vec<String>,
) {
    let excuse = progress_unreliable(side.version);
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
                if seen >= due
                    && !watcher.waits(notification.revision + i64::from(side.version.stentor))
                {
                    continue;
                }
                let late = late_progress(side.version)
                    .filter(|_| seen >= due && notification.revision <= watcher.created_at);
                match excuse.or(late) {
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
