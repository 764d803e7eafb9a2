//! The task that drives all watch streams of a client.
//!
//! The hub assigns watchers to *groups*, each of which shares one gRPC stream. It owns the tasks that open and read
//! streams, read the store and fetch tokens, so they end with the hub.
//!
//! The hub ends when the client and its last watch are dropped. If it ends earlier, all watches end with `Closed`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_conventions::{bug, harmless_bug};
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::{RangeRequest, StatusRequest};
use tokio::sync::mpsc;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::Instant;

use crate::epochs::StoreState;
use crate::fault::{Fault, OUTDATED_AUTH_DELAY, Reaction};
use crate::kv::ReadPoint;
use crate::transport::{
    Core, LastActivity, PooledConnection, Purpose, Random, RetryRule, Timeouts, lengthened,
    sleep_until,
};
use crate::watch::buffer::WatchBuffer;
use crate::watch::group_driver::{GroupDriver, StreamTask};
use crate::watch::resume::{
    Action, Detour, GroupOptions, ServerVersion, StartDistance, StreamFlow, Watcher, WatcherGroup,
    WatcherId,
};
use crate::watch::stream::{self, StreamSetup, TaskReport};
use crate::{Error, ErrorKind, Result, Revision};

/// Maximum number of watchers per stream. They share its throughput, and its failures.
const WATCHERS_PER_GROUP: usize = 256;

/// Maximum number of paced detours. Each can tie up 2 MiB of a connection's window, so they take an eighth at most.
const MAX_PACED_DETOURS: usize = 16;
#[cfg(feature = "raw")]
const _: () = assert!(
    MAX_PACED_DETOURS as u32 * Purpose::PacedWatch.stream_window_bytes()
        <= crate::transport::CONNECTION_WINDOW_BYTES / 8
);

/// Maximum number of version requests to a member that doesn't respond.
const VERSION_TRIES: usize = 3;

/// Capacity of the queue of stream reports. When it is full, streams are not read, which applies backpressure.
const REPORT_QUEUE_CAPACITY: usize = 64;

/// Sends the commands of watches to the hub.
#[derive(Clone, Debug)]
pub(crate) struct HubHandle {
    commands: mpsc::UnboundedSender<HubCommand>,
    ids: Arc<AtomicU64>,
}

/// A handle that does not keep the hub alive.
#[derive(Clone, Debug)]
pub(crate) struct WeakHubHandle(mpsc::WeakUnboundedSender<HubCommand>);

/// Numbers of open streams and watches of a client.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Number of streams by endpoint index.
    pub(crate) streams: BTreeMap<usize, usize>,
    pub(crate) watchers: usize,
}

/// Command from the program.
#[derive(Debug)]
pub(super) enum HubCommand {
    Add(WatcherId, Box<Watcher>),
    Remove(WatcherId),
    /// The buffer of this paused watcher has room again.
    Drained(WatcherId),
    RequestProgress(WatcherId),
    /// Check the member that serves this watcher, within a time limit.
    #[cfg_attr(not(feature = "raw"), expect(dead_code))]
    CheckMember(WatcherId, Duration),
    Close,
}

type GroupId = u64;

/// A report of a task, with the group that has started the task.
struct GroupReport {
    group: GroupId,
    /// Identifies the stream; see [`GroupDriver::epoch`].
    epoch: u64,
    report: TaskReport,
}

/// Sends the reports of one task to the hub.
struct GroupReporter {
    sender: mpsc::Sender<GroupReport>,
    group: GroupId,
    epoch: u64,
}

impl GroupReporter {
    fn new(sender: &mpsc::Sender<GroupReport>, group: GroupId, epoch: u64) -> GroupReporter {
        GroupReporter {
            sender: sender.clone(),
            group,
            epoch,
        }
    }

    /// Waits for room in the queue. Fails if the hub has ended.
    async fn send(
        &self,
        report: TaskReport,
    ) -> std::result::Result<(), mpsc::error::SendError<()>> {
        self.sender.reserve().await?.send(GroupReport {
            group: self.group,
            epoch: self.epoch,
            report,
        });
        Ok(())
    }
}

/// The tokens with which a refused watcher may try again.
#[derive(Clone, Copy, PartialEq)]
enum AcceptedToken {
    Any,
    /// Any token but the one that was refused.
    Different,
}

struct Hub {
    core: Arc<Core>,
    counts: Arc<Mutex<Counts>>,
    options: GroupOptions,
    random: Random,
    commands: mpsc::UnboundedReceiver<HubCommand>,
    reports: mpsc::Receiver<GroupReport>,
    reporter: mpsc::Sender<GroupReport>,
    /// Watchers that wait for a new token, by the task that fetches it.
    awaiting_token: HashMap<task::Id, (WatcherId, Box<Watcher>)>,
    token_fetches: JoinSet<Result<u64>>,
    /// Oldest first. The fixed order keeps simulations reproducible.
    groups: BTreeMap<GroupId, GroupDriver>,
    groups_created: GroupId,
    /// The last group of each watch. An entry stays until its watch is cancelled or dropped, even if the watcher has
    /// left the group, so the entries also count the watches.
    group_of: HashMap<WatcherId, GroupId>,
    /// Highest sequence number among the authentication tokens seen so far.
    newest_token: u64,
    tasks: JoinSet<()>,
    /// Notifies the hub when different endpoints become usable.
    endpoints: tokio::sync::watch::Receiver<()>,
}

impl HubHandle {
    /// Starts the hub on the client's runtime.
    pub(crate) fn start(core: Arc<Core>, counts: Arc<Mutex<Counts>>) -> HubHandle {
        let runtime = core.runtime().clone();
        let (commands, received) = mpsc::unbounded_channel();
        let (reporter, reports) = mpsc::channel(REPORT_QUEUE_CAPACITY);
        let options = GroupOptions {
            backoff: core.backoff,
            progress: Default::default(),
            can_replace_token: core.auth.can_replace_token(),
            can_retry_outdated_auth: core.auth.can_retry_outdated_auth(),
        };

        let hub = Hub {
            endpoints: core.pool.changes(),
            random: core.fork_random(),
            core,
            counts,
            options,
            commands: received,
            reports,
            reporter,
            awaiting_token: HashMap::new(),
            token_fetches: JoinSet::new(),
            groups: BTreeMap::new(),
            groups_created: 0,
            group_of: HashMap::new(),
            newest_token: 0,
            tasks: JoinSet::new(),
        };
        runtime.spawn(hub.run());

        HubHandle {
            commands,
            ids: Arc::default(),
        }
    }

    /// Adds a watcher. It ends with `Closed` if the hub has ended.
    pub(crate) fn add(&self, watcher: Watcher) -> WatcherId {
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let buffer = watcher.buffer.clone();

        let command = HubCommand::Add(id, Box::new(watcher));
        if self.commands.send(command).is_err() {
            buffer.end(Some(Error::closed()));
        }
        id
    }

    /// Sends a command. If the hub has ended, so have all watchers, and it has no effect.
    pub(super) fn send(&self, command: HubCommand) {
        self.commands.send(command).ok();
    }

    /// Returns false once the hub has ended, for example with its runtime.
    pub(crate) fn is_running(&self) -> bool {
        !self.commands.is_closed()
    }

    pub(crate) fn downgrade(&self) -> WeakHubHandle {
        WeakHubHandle(self.commands.downgrade())
    }
}

impl WeakHubHandle {
    pub(super) fn send(&self, command: HubCommand) {
        if let Some(commands) = self.0.upgrade() {
            commands.send(command).ok();
        }
    }
}

impl Hub {
    async fn run(mut self) {
        loop {
            let wake_at = self
                .groups
                .values()
                .filter_map(|driver| driver.group.wake_at())
                .min();

            tokio::select! {
                // The order is fixed for reproducible simulations. Reports come last, since busy streams would starve
                // the other branches.
                biased;
                command = self.commands.recv() => match command {
                    Some(HubCommand::Close) | None => return,
                    Some(HubCommand::Add(id, watcher)) => self.assign(id, *watcher),
                    Some(HubCommand::Remove(id)) => self.remove(id),
                    Some(HubCommand::Drained(id)) => self.update_group_of(id, |group, now| group.drained(id, now)),
                    Some(HubCommand::RequestProgress(id)) => self.update_group_of(id, WatcherGroup::request_progress),
                    Some(HubCommand::CheckMember(id, time_limit)) => self.check_member_of(id, time_limit),
                },
                Some(fetched) = self.token_fetches.join_next_with_id() => self.reassign_with_new_token(fetched),
                Some(ended) = self.tasks.join_next() => {
                    // A panic must not be ignored: the end of the task's stream would go unnoticed.
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a task panicked; all watches of the client end");
                        return;
                    }
                }
                () = sleep_until(wake_at) => self.tick(),
                Ok(()) = self.endpoints.changed() => self.endpoints_changed(),
                Some(GroupReport { group, epoch, report }) = self.reports.recv() => {
                    self.handle_report(group, epoch, report);
                }
            }
        }
    }

    /// Applies `change` to the group that contains a watcher, and executes the resulting actions.
    fn update_group_of(&mut self, id: WatcherId, change: impl FnOnce(&mut WatcherGroup, Instant)) {
        if let Some(&group) = self.group_of.get(&id)
            && let Some(driver) = self.groups.get_mut(&group)
        {
            change(&mut driver.group, Instant::now());
            self.run_actions(group);
        }
    }

    fn remove(&mut self, id: WatcherId) {
        let Some(group) = self.group_of.remove(&id) else {
            return;
        };
        self.counts.lock().watchers = self.group_of.len();

        if let Some(driver) = self.groups.get_mut(&group) {
            driver.group.remove(id);
            self.run_actions(group);
        }
    }

    /// Assigns a watcher to an existing group that it [can join](can_join), or else to a new group.
    fn assign(&mut self, id: WatcherId, watcher: Watcher) {
        if !watcher.buffer.is_wanted() {
            return;
        }

        // Take the oldest group that fits, so that newer groups can become empty.
        let fitting = self
            .groups
            .iter_mut()
            .find(|(_, driver)| can_join(driver, watcher.distance, self.newest_token));
        let (group, driver) = match fitting {
            Some((group, driver)) => (*group, driver),
            None => self.new_group(watcher.distance),
        };

        driver.group.add(id, watcher, Instant::now());
        self.group_of.insert(id, group);
        self.counts.lock().watchers = self.group_of.len();
        self.run_actions(group);
    }

    /// Assigns a watcher that begins or ends a detour. If too many detours are paced, it pauses like any other watcher.
    fn reroute(&mut self, id: WatcherId, mut watcher: Watcher, mut detour: Option<Detour>) {
        let detours = self
            .groups
            .values()
            .filter_map(|other| other.group.detour());
        if detours.filter(|other| other.is_paced).count() >= MAX_PACED_DETOURS {
            let needs_fragments = detour.is_some_and(|detour| detour.needs_fragments);
            detour = needs_fragments.then_some(Detour {
                is_paced: false,
                needs_fragments,
            });
        }

        watcher.set_detour(detour);
        self.assign(id, watcher);
    }

    fn new_group(&mut self, distance: StartDistance) -> (GroupId, &mut GroupDriver) {
        self.groups_created += 1;
        let id = self.groups_created;

        let group = WatcherGroup::new(self.options, self.random.fork());
        let driver = GroupDriver::new(group, distance);
        (id, self.groups.entry(id).or_insert(driver))
    }

    /// Moves half of a group's watchers to a new group. One of them causes a response above the message size limit, and
    /// the error doesn't say which one; splitting isolates it.
    fn split_group(&mut self, id: GroupId, now: Instant) {
        let Some(driver) = self.groups.get_mut(&id) else {
            return;
        };
        if driver.group.len() <= 1 {
            return;
        }

        let leaving = driver.group.split();
        let distance = driver.distance;
        let interrupted_since = driver.interrupted_since;
        let ids: Vec<_> = leaving.keys().copied().collect();

        let (group, driver) = self.new_group(distance);
        driver.interrupted_since = interrupted_since;
        for (id, watcher) in leaving {
            driver.group.add(id, watcher, now);
        }

        self.group_of.extend(ids.into_iter().map(|id| (id, group)));
        self.run_actions(group);
    }

    /// Assigns a watcher to a group again, now that a new token was fetched for it.
    fn reassign_with_new_token(
        &mut self,
        fetched: std::result::Result<(task::Id, Result<u64>), JoinError>,
    ) {
        let (task, token) = match fetched {
            Ok(completed) => completed,
            // The task has panicked, or the runtime is shutting down.
            Err(error) => {
                let closed = Error::with(ErrorKind::Closed, error.to_string());
                (error.id(), Err(closed))
            }
        };

        let Some((id, watcher)) = self.awaiting_token.remove(&task) else {
            // Nobody needs the token.
            harmless_bug!("no watcher waits for the token of task {task}");
            return;
        };

        match token {
            Ok(number) => {
                self.newest_token = self.newest_token.max(number);
                self.assign(id, *watcher);
            }
            Err(error) => watcher.buffer.end(Some(error)),
        }
    }

    /// Returns the groups that meet a condition, oldest first.
    fn groups_where(&self, condition: impl Fn(&GroupDriver) -> bool) -> Vec<GroupId> {
        self.groups
            .iter()
            .filter(|(_, driver)| condition(driver))
            .map(|(id, _)| *id)
            .collect()
    }

    fn tick(&mut self) {
        let now = Instant::now();
        let due = self.groups_where(|driver| driver.group.wake_at().is_some_and(|at| at <= now));

        for id in due {
            if let Some(driver) = self.groups.get_mut(&id) {
                driver.tick(&self.core, now);
                self.run_actions(id);
            }
        }
    }

    /// Handles endpoints that were added, removed or have recovered.
    fn endpoints_changed(&mut self) {
        let pool = &self.core.pool;
        let on_removed_endpoints = self.groups_where(|driver| {
            driver
                .endpoint()
                .is_some_and(|index| !pool.has_endpoint(index))
        });

        for id in on_removed_endpoints {
            self.move_stream(id);
        }
    }

    /// Moves the stream of a group to another endpoint.
    fn move_stream(&mut self, id: GroupId) {
        let Some(driver) = self.groups.get_mut(&id) else {
            return;
        };
        if !driver.group.move_stream(Instant::now()) {
            return;
        }

        let why = "the endpoint is not one of the client's any more";
        tracing::debug!(why, watchers = driver.group.len(), "moving watch stream");
        let reason = Error::with(ErrorKind::Unavailable, why);
        driver.report_interruption(&self.core, &reason, Instant::now());

        self.run_actions(id);
    }

    /// Counts the open streams by endpoint.
    fn count_streams(&self) {
        let mut streams = BTreeMap::new();
        for index in self.groups.values().filter_map(GroupDriver::endpoint) {
            *streams.entry(index).or_default() += 1;
        }
        self.counts.lock().streams = streams;
    }

    /// Handles a report of a group's task.
    fn handle_report(&mut self, id: GroupId, epoch: u64, report: TaskReport) {
        let Some(driver) = self.groups.get_mut(&id) else {
            return;
        };
        let now = Instant::now();
        let is_of_closed_stream = driver.epoch != epoch || driver.stream.is_none();

        // Only a read or a new stream can reach another cluster.
        if matches!(report, TaskReport::Read { .. } | TaskReport::Opened(_)) {
            driver.group.migration = self.core.pool.migration();
        }

        match report {
            // Reads are identified by their number, and may outlive the stream.
            TaskReport::Read { number, found } => match found {
                Ok(store) => {
                    driver.read_timeouts = 0;
                    driver.group.handle_read_result(number, &store, now);
                }
                Err(error) => {
                    driver.read_timeouts += u32::from(error.kind() == ErrorKind::DeadlineExceeded);
                    driver.group.handle_read_failure(number, &error, now);
                }
            },
            // Ids of watchers are per stream, so a response of the previous stream could reach the wrong watcher.
            _ if is_of_closed_stream => return,
            // The stream was opened with an old token, and the group may contain watchers that were refused with that
            // token. Start over with the newest token.
            TaskReport::Opened(opened) if opened.token < self.newest_token => {
                driver.close();
                return self.open_stream(id);
            }
            TaskReport::Opened(opened) => {
                self.newest_token = self.newest_token.max(opened.token);
                let endpoint_was_removed = !self.core.pool.has_endpoint(opened.connection.index);
                driver.opened(&self.core, opened, now);
                self.count_streams();

                // The endpoint may have been removed while the stream was opening.
                if endpoint_was_removed {
                    self.endpoints_changed();
                }
            }
            TaskReport::ServedByStentor => driver.group.served_by_stentor(),
            TaskReport::Version(version) => driver.version_received(&self.core, version, now),
            TaskReport::Response(response) => driver.received(&self.core, response, now),
            TaskReport::Broke(fault) => {
                driver.handle_break(&self.core, &fault, now);
                if matches!(fault, Fault::TooLarge(_)) {
                    self.split_group(id, now);
                }
                self.count_streams();
            }
        }

        self.run_actions(id);
    }

    /// Executes the actions of a group, and removes it when it is no longer needed.
    fn run_actions(&mut self, id: GroupId) {
        while let Some(driver) = self.groups.get_mut(&id) {
            let Some(action) = driver.group.next_action() else {
                driver.report_changes(&self.core);
                if driver.group.is_empty() {
                    self.groups.remove(&id);
                }
                return;
            };

            match action {
                Action::Open => self.open_stream(id),
                Action::Close => {
                    // Avoid the endpoint of the closed stream.
                    driver.avoided_endpoint = driver.endpoint().or(driver.avoided_endpoint);
                    driver.close();
                    self.count_streams();
                }
                Action::Send(request) => driver.send(request),
                Action::RequestVersion => self.request_version(id),
                Action::CheckMember { time_limit } => {
                    driver.record_member(&self.core);
                    self.check_member(id, time_limit);
                }
                Action::Read {
                    number,
                    key,
                    at,
                    points,
                } => {
                    let timeouts = driver.read_timeouts;
                    self.spawn_revision_read(id, number, key, at, points, timeouts);
                }
                Action::Refused {
                    id: watcher_id,
                    watcher,
                    error,
                    pause,
                } => {
                    tracing::debug!(
                        error = format_args!("{error:#}"),
                        "watcher refused; retrying with a new token"
                    );
                    let token = driver.token;
                    self.fetch_token(watcher_id, watcher, &error, token, pause);
                }
                Action::Distant(watcher_id, watcher) => self.assign(watcher_id, *watcher),
                Action::Detour(watcher_id, watcher, detour) => {
                    self.reroute(watcher_id, *watcher, detour)
                }
            }
        }
    }

    /// Spawns the task that opens and reads a new stream for a group.
    fn open_stream(&mut self, id: GroupId) {
        let Some(driver) = self.groups.get_mut(&id) else {
            // No watcher needs the stream.
            harmless_bug!("opening a stream for group {id}, which does not exist");
            return;
        };
        driver.epoch += 1;

        let (requests, queue) = mpsc::unbounded_channel();
        let activity = LastActivity::default();
        let backpressure = driver.group.backpressure();
        let setup = StreamSetup {
            avoided_endpoint: driver.avoided_endpoint,
            refused_token: driver.refused_token,
            requests: queue,
            activity: activity.clone(),
            purpose: backpressure.map_or(Purpose::Watch, |(_, purpose)| purpose),
            backpressure: backpressure.map(|(buffer, _)| buffer.clone()),
            is_raw: driver.group.is_raw(),
        };

        let core = self.core.clone();
        let reporter = GroupReporter::new(&self.reporter, id, driver.epoch);
        let task = self.tasks.spawn(async move {
            if let Err(fault) = stream::run(&core, setup, |report| reporter.send(report)).await {
                reporter.send(TaskReport::Broke(fault)).await.ok();
            }
        });

        driver.stream = Some(StreamTask {
            requests,
            task,
            activity,
            connection: None,
            member: None,
        });
    }

    /// Requests the version of the stream's member.
    fn request_version(&mut self, id: GroupId) {
        let Some(driver) = self.groups.get_mut(&id) else {
            // No watcher needs the version.
            return harmless_bug!("the version is requested for group {id}, which does not exist");
        };
        let Some(connection) = driver.connection().cloned() else {
            // Progress notifications would be ignored as long as the version is unknown.
            return driver.start_over(bug!(
                "the version is requested, but group {id} has no open stream"
            ));
        };

        let core = self.core.clone();
        let reporter = GroupReporter::new(&self.reporter, id, driver.epoch);
        self.tasks.spawn(async move {
            let version = fetch_version(&core, &connection).await;
            reporter.send(TaskReport::Version(version)).await.ok();
        });
    }

    fn check_member_of(&mut self, watcher: WatcherId, time_limit: Duration) {
        if let Some(&group) = self.group_of.get(&watcher) {
            self.check_member(group, time_limit);
        }
    }

    /// Checks the member behind the stream of a group, and replaces the stream if the member is silent or can't serve.
    fn check_member(&mut self, group: GroupId, time_limit: Duration) {
        let Some(driver) = self.groups.get(&group) else {
            return;
        };
        let Some(connection) = driver.connection().cloned() else {
            return;
        };
        // While the client isn't reading the stream, silence says nothing about the member.
        if driver.group.flow() == StreamFlow::Blocked {
            return;
        }

        let pool = self.core.pool.clone();
        let reporter = GroupReporter::new(&self.reporter, group, driver.epoch);
        self.tasks.spawn(async move {
            if let Err(fault) = pool.check_connection(&connection, time_limit).await {
                reporter.send(TaskReport::Broke(fault)).await.ok();
            }
        });
    }

    /// Starts a read, which gets more time for each of the earlier reads that have timed out.
    fn spawn_revision_read(
        &mut self,
        id: GroupId,
        number: u64,
        key: Bytes,
        at: Revision,
        points: Vec<ReadPoint>,
        timed_out: u32,
    ) {
        let core = self.core.clone();
        let timeouts = Timeouts {
            call: core.call_timeout.map(|usual| lengthened(usual, timed_out)),
            ..core.timeouts()
        };

        // The epoch doesn't matter, since a read belongs to no stream.
        let reporter = GroupReporter::new(&self.reporter, id, 0);
        self.tasks.spawn(async move {
            let found = read_store(&core, key, at, &points, timeouts).await;
            reporter.send(TaskReport::Read { number, found }).await.ok();
        });
    }

    /// Fetches a new token for a refused watcher.
    fn fetch_token(
        &mut self,
        id: WatcherId,
        watcher: Box<Watcher>,
        cause: &Error,
        refused_token: Option<u64>,
        pause: Duration,
    ) {
        // An invalid token must be replaced. A denied permission may have nothing to do with the token, so the watcher
        // retries even with the same token, rather than wait for a new one that may never come.
        let accepted = if watcher.token_replaced && cause.kind() == ErrorKind::Unauthenticated {
            AcceptedToken::Different
        } else {
            AcceptedToken::Any
        };

        let core = self.core.clone();
        let buffer = watcher.buffer.clone();
        let task = self.token_fetches.spawn(async move {
            tokio::time::sleep(pause).await;
            wait_for_token(&core, refused_token, accepted, &buffer).await
        });
        self.awaiting_token.insert(task.id(), (id, watcher));
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        *self.counts.lock() = Default::default();

        let closed = Error::closed();
        for driver in self.groups.values_mut() {
            driver.group.end_all(&closed);
        }
        for (_, watcher) in self.awaiting_token.values() {
            watcher.buffer.end(Some(closed.clone()));
        }

        // The queue may still hold watchers that were added, but not assigned yet.
        self.commands.close();
        while let Ok(command) = self.commands.try_recv() {
            if let HubCommand::Add(_, watcher) = command {
                watcher.buffer.end(Some(closed.clone()));
            }
        }
    }
}

/// Returns whether a watcher at this distance may join a group.
fn can_join(driver: &GroupDriver, distance: StartDistance, newest_token: u64) -> bool {
    driver.group.len() < WATCHERS_PER_GROUP
        && driver.distance == distance
        && distance != StartDistance::Alone
        && driver.token.is_none_or(|token| token >= newest_token)
}

/// Waits for a token with which a refused watcher can try again, and returns the token's sequence number. Gives up
/// after a permanent error, or when the watch is dropped.
async fn wait_for_token(
    core: &Core,
    refused_token: Option<u64>,
    accepted: AcceptedToken,
    buffer: &WatchBuffer,
) -> Result<u64> {
    let mut retry_delays = core.backoff.start();
    loop {
        match core.auth.token(refused_token).await {
            // The credentials callback still returns the refused token. Ask it again after a delay.
            Ok(token)
                if accepted == AcceptedToken::Different && Some(token.number) == refused_token => {}
            Ok(token) => return Ok(token.number),
            Err(fault) => {
                let error = Error::from_fault(&fault);
                if !error.is_recoverable() && fault.reaction() != Reaction::RetryWhenAuthSettles {
                    return Err(error);
                }
            }
        }

        if !buffer.is_wanted() {
            return Err(Error::closed());
        }
        core.back_off(&mut retry_delays).await;
    }
}

/// Returns the version of a member, if it reports one.
async fn fetch_version(core: &Core, connection: &PooledConnection) -> Option<ServerVersion> {
    let mut refused_token = None;
    let mut time_limit = core.pool.try_timeout();
    for _ in 0..VERSION_TRIES {
        let token = core.auth.token(refused_token).await.ok()?;
        let response = connection.send(Some(&token), StatusRequest {});
        let Ok(response) = tokio::time::timeout(time_limit, response).await else {
            time_limit = core.pool.longer_timeout(time_limit);
            continue;
        };

        match response {
            Ok(status) => return ServerVersion::parse(&status.version),
            Err(Fault::Etcd(EtcdError::PermissionDenied)) => {
                return Some(ServerVersion::HIDDEN_FROM_USERS);
            }
            Err(fault) => match fault.reaction() {
                Reaction::RetryWithNewToken if core.auth.can_replace_token() => {
                    refused_token = Some(token.number)
                }
                Reaction::RetryWhenAuthSettles if core.auth.can_retry_outdated_auth() => {
                    refused_token = Some(token.number);
                    tokio::time::sleep(OUTDATED_AUTH_DELAY).await;
                }
                _ => return None,
            },
        }
    }
    None
}

/// Returns the state of the store that `points` are checked against, by a linearizable read of a key at a revision, or
/// at the newest if that is zero.
async fn read_store(
    core: &Core,
    key: Bytes,
    at: Revision,
    points: &[ReadPoint],
    timeouts: Timeouts,
) -> Result<StoreState> {
    let request = RangeRequest {
        key,
        revision: at.get(),
        count_only: true,
        with_epoch: true,
        ..RangeRequest::default()
    };

    // All watchers of a stream wait for this read, so it doesn't queue behind the program's calls.
    let completed = core
        .call_within(timeouts, Purpose::Call, RetryRule::Always, request)
        .await?;

    let header = completed.response.header.unwrap_or_default();
    StoreState::for_points(core, timeouts, header, points).await
}
