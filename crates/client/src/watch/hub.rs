//! The task that drives all watch streams of a client.
//!
//! It owns the tasks that open and read streams, read the store and fetch tokens, so they end with it. It ends with the
//! client and its last watch. If it ends earlier, all watches end with `Closed`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_proto::EtcdError;
use stentor_proto::bug;
use stentor_proto::etcdserverpb::{RangeRequest, StatusRequest};
use tokio::sync::mpsc;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::Instant;

use crate::fault::{Fault, OUTDATED_PAUSE, Reaction};
use crate::keyspace::revision;
use crate::transport::{Activity, Connection, Core, Purpose, Random, Retry, sleep_until};
use crate::watch::group_driver::{GroupDriver, StreamTask};
use crate::watch::resume::{
    Action, Distance, GroupOptions, ServerVersion, Watcher, WatcherGroup, WatcherId,
};
use crate::watch::stream::{self, Report};
use crate::{Error, ErrorKind, Result, Revision};

/// Maximum number of watchers per stream. They share its throughput, and its failures.
const WATCHERS_PER_GROUP: usize = 256;

/// Maximum number of version requests to a member that doesn't respond.
const VERSION_TRIES: usize = 3;

/// Capacity of the queue of stream reports. When it is full, streams are not read, which applies backpressure.
const REPORTS: usize = 64;

/// Sends the commands of watches to the hub.
#[derive(Clone, Debug)]
pub(crate) struct HubHandle {
    commands: mpsc::UnboundedSender<Command>,
    ids: Arc<AtomicU64>,
}

/// A handle that does not keep the hub alive.
#[derive(Clone, Debug)]
pub(crate) struct WeakHubHandle(mpsc::WeakUnboundedSender<Command>);

/// Numbers of open streams and watches of a client.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Number of streams by endpoint index.
    pub(crate) streams: BTreeMap<usize, usize>,
    pub(crate) watchers: usize,
}

/// Command from the program.
#[derive(Debug)]
pub(super) enum Command {
    Add(WatcherId, Box<Watcher>),
    Remove(WatcherId),
    Drained(WatcherId),
    RequestProgress(WatcherId),
    Close,
}

type GroupId = u64;

struct Hub {
    core: Arc<Core>,
    counts: Arc<Mutex<Counts>>,
    options: GroupOptions,
    random: Random,
    commands: mpsc::UnboundedReceiver<Command>,
    reports: mpsc::Receiver<(GroupId, u64, Report)>,
    reporter: mpsc::Sender<(GroupId, u64, Report)>,
    /// Watchers that wait for a new token, by the task that fetches it.
    awaiting_token: HashMap<task::Id, (WatcherId, Box<Watcher>)>,
    token_fetches: JoinSet<Result<u64>>,
    /// Oldest first. The fixed order keeps simulations reproducible.
    groups: BTreeMap<GroupId, GroupDriver>,
    groups_created: GroupId,
    group_of: HashMap<WatcherId, GroupId>,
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
        let (reporter, reports) = mpsc::channel(REPORTS);
        let options = GroupOptions {
            backoff: core.backoff,
            progress: Default::default(),
            has_credentials: core.auth.has_credentials(),
            can_catch_up: core.auth.can_catch_up(),
        };
        let endpoints = core.pool.changes();
        let hub = Hub {
            endpoints,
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
        if self
            .commands
            .send(Command::Add(id, Box::new(watcher)))
            .is_err()
        {
            buffer.end(Some(Error::closed()));
        }
        id
    }

    /// Sends a command. If the hub has ended, so have all watchers, and it has no effect.
    pub(super) fn send(&self, command: Command) {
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
    pub(super) fn send(&self, command: Command) {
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
                // The order is fixed for reproducible simulations. Responses come last, since there is always another
                // one.
                biased;
                command = self.commands.recv() => match command {
                    Some(Command::Close) | None => return,
                    Some(Command::Add(id, watcher)) => self.assign(id, *watcher),
                    Some(Command::Remove(id)) => self.remove(id),
                    Some(Command::Drained(id)) => self.in_group_of(id, |group, now| group.drained(id, now)),
                    Some(Command::RequestProgress(id)) => self.in_group_of(id, WatcherGroup::request_progress),
                },
                Some(fetched) = self.token_fetches.join_next_with_id() => self.rejoin(fetched),
                Some(ended) = self.tasks.join_next() => {
                    // A panic must not be ignored: the end of the task's stream would go unnoticed.
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a task panicked; all watches of the client end");
                        return;
                    }
                }
                () = sleep_until(wake_at) => self.tick(),
                Ok(()) = self.endpoints.changed() => self.endpoints_changed(),
                Some((group, epoch, report)) = self.reports.recv() => self.handle_report(group, epoch, report),
            }
        }
    }

    /// Changes the group of a watcher, if it has one.
    fn in_group_of(&mut self, id: WatcherId, change: impl FnOnce(&mut WatcherGroup, Instant)) {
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

    /// Assigns a watcher to a group of the same kind with free capacity and the newest token, or to a new group.
    fn assign(&mut self, id: WatcherId, watcher: Watcher) {
        if !watcher.buffer.is_wanted() {
            return;
        }
        let distance = watcher.distance;
        let newest_token = self.newest_token;
        let fits = |driver: &GroupDriver| {
            driver.group.len() < WATCHERS_PER_GROUP
                && driver.distance == distance
                && distance != Distance::Alone
                && driver.token.is_none_or(|token| token >= newest_token)
        };
        // The oldest group with room, so that others can become empty.
        let fitting = self.groups.iter_mut().find(|(_, driver)| fits(driver));
        let (group, driver) = match fitting {
            Some((group, driver)) => (*group, driver),
            None => self.new_group(distance),
        };
        driver.group.add(id, watcher, Instant::now());
        self.group_of.insert(id, group);
        self.counts.lock().watchers = self.group_of.len();
        self.run_actions(group);
    }

    fn new_group(&mut self, distance: Distance) -> (GroupId, &mut GroupDriver) {
        self.groups_created += 1;
        let group = WatcherGroup::new(self.options, self.random.fork());
        let driver = GroupDriver::new(group, distance);
        (
            self.groups_created,
            self.groups.entry(self.groups_created).or_insert(driver),
        )
    }

    /// Moves half of a group's watchers to a new group. One of them causes a response above the message size limit, and
    /// the error doesn't say which one; splitting isolates it.
    fn split_group(&mut self, id: GroupId, now: Instant) {
        let Some(driver) = self
            .groups
            .get_mut(&id)
            .filter(|driver| driver.group.len() > 1)
        else {
            return;
        };
        let leaving = driver.group.split();
        let distance = driver.distance;
        let interrupted = driver.interrupted;
        let ids: Vec<_> = leaving.keys().copied().collect();
        let (group, driver) = self.new_group(distance);
        driver.interrupted = interrupted;
        leaving
            .into_iter()
            .for_each(|(id, watcher)| driver.group.add(id, watcher, now));
        self.group_of.extend(ids.into_iter().map(|id| (id, group)));
        self.run_actions(group);
    }

    /// Assigns a watcher to a group again, now that a new token was fetched for it.
    fn rejoin(&mut self, fetched: std::result::Result<(task::Id, Result<u64>), JoinError>) {
        // Joining fails if the task has panicked, or the runtime is shutting down.
        let (task, token) = fetched.unwrap_or_else(|error| {
            (
                error.id(),
                Err(Error::with(ErrorKind::Closed, error.to_string())),
            )
        });
        let Some((id, watcher)) = self.awaiting_token.remove(&task) else {
            bug!("no watcher waits for the token of task {task}");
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

    fn tick(&mut self) {
        let now = Instant::now();
        let due = self
            .groups
            .iter()
            .filter(|(_, driver)| driver.group.wake_at().is_some_and(|at| at <= now));
        let due: Vec<_> = due.map(|(id, _)| *id).collect();
        for id in due {
            if let Some(driver) = self.groups.get_mut(&id) {
                driver.tick(&self.core, now);
                self.run_actions(id);
            }
        }
    }

    /// Handles endpoints that were added, removed or have recovered.
    fn endpoints_changed(&mut self) {
        let gone = |driver: &GroupDriver| {
            driver
                .endpoint()
                .is_some_and(|index| !self.core.pool.has(index))
        };
        let stranded: Vec<_> = self
            .groups
            .iter()
            .filter(|(_, driver)| gone(driver))
            .map(|(id, _)| *id)
            .collect();
        for id in stranded {
            self.move_stream(id);
        }
    }

    /// Moves the stream of a group to another endpoint.
    fn move_stream(&mut self, id: GroupId) {
        let Some(driver) = self.groups.get_mut(&id) else {
            return;
        };
        if driver.group.move_stream(Instant::now()) {
            let why = "the endpoint is not one of the client's any more";
            tracing::debug!(why, watchers = driver.group.len(), "moving watch stream");
            driver.report_interruption(
                &self.core,
                &Error::with(ErrorKind::Unavailable, why),
                Instant::now(),
            );
            self.run_actions(id);
        }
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
    fn handle_report(&mut self, id: GroupId, epoch: u64, report: Report) {
        let Some(driver) = self.groups.get_mut(&id) else {
            return;
        };
        let now = Instant::now();
        // Reads are identified by their number, and may outlive the stream.
        let late = driver.epoch != epoch || driver.stream.is_none();
        match report {
            Report::Read {
                number,
                found: Ok((current, cluster)),
            } => {
                driver.group.read_done(number, current, cluster, now);
            }
            Report::Read {
                number,
                found: Err(error),
            } => driver.group.read_failed(number, &error, now),
            // Ids of watchers are per stream, so a response of the previous stream could reach the wrong watcher.
            _ if late => return,
            // The group may contain watchers that were refused because of this token.
            Report::Opened(opened) if opened.token < self.newest_token => {
                driver.close();
                return self.open(id);
            }
            Report::Opened(opened) => {
                self.newest_token = self.newest_token.max(opened.token);
                let stranded = !self.core.pool.has(opened.connection.index);
                driver.opened(&self.core, opened, now);
                self.count_streams();
                if stranded {
                    self.endpoints_changed();
                }
            }
            Report::Version(version) => {
                driver.group.version(version);
                if let (Some(version), Some(connection)) = (version, driver.connection())
                    && let Some(flaw) = version.flaw()
                {
                    self.core
                        .observer
                        .warn_of_flaw(&connection.endpoint, &version, flaw);
                }
            }
            Report::Response(response) => driver.received(&self.core, response, now),
            Report::Broke(fault) => {
                driver.broke(&self.core, &fault, now);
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
                Action::Open => self.open(id),
                Action::Close => {
                    // Avoid the endpoint of the closed stream.
                    driver.avoid = driver.endpoint().or(driver.avoid);
                    driver.close();
                    self.count_streams();
                }
                Action::Send(request) => match &driver.stream {
                    // If the stream has ended, its task reports that.
                    Some(stream) => drop(stream.requests.send(request)),
                    None => {
                        bug!("no stream for the request {request:?}");
                        let now = Instant::now();
                        driver.group.broke(Error::internal(), now, now);
                    }
                },
                Action::RequestVersion => self.request_version(id),
                Action::Read { number, key } => self.read(id, number, key),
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
                    self.group_of.remove(&watcher_id);
                    self.fetch_token(watcher_id, watcher, &error, token, pause);
                }
                Action::Distant(watcher_id, watcher) => self.assign(watcher_id, *watcher),
            }
        }
    }

    fn open(&mut self, id: GroupId) {
        let Some(driver) = self.groups.get_mut(&id) else {
            bug!("opening a stream for group {id}, which does not exist");
            return;
        };
        driver.epoch += 1;
        let epoch = driver.epoch;
        let (requests, queue) = mpsc::unbounded_channel();
        let core = self.core.clone();
        let reporter = self.reporter.clone();
        let avoid = driver.avoid;
        let refused = driver.refused;
        let activity = Activity::default();
        let tracked = activity.clone();
        let backpressure = driver
            .group
            .backpressure()
            .map(|(buffer, purpose)| (buffer.clone(), purpose));
        let task = self.tasks.spawn(async move {
            let report = |report| reporter.send((id, epoch, report));
            if let Err(fault) =
                stream::run(&core, avoid, refused, queue, &tracked, backpressure, report).await
            {
                report(Report::Broke(fault)).await.ok();
            }
        });
        driver.stream = Some(StreamTask {
            requests,
            task,
            activity,
            connection: None,
        });
    }

    /// Requests the version of the stream's member.
    fn request_version(&mut self, id: GroupId) {
        let driver = self.groups.get(&id);
        let Some((epoch, connection)) =
            driver.and_then(|driver| Some((driver.epoch, driver.connection()?.clone())))
        else {
            // Progress notifications would be ignored as long as the version is unknown.
            bug!("the version is requested, but group {id} has no open stream");
            return;
        };
        let core = self.core.clone();
        let reporter = self.reporter.clone();
        self.tasks.spawn(async move {
            let version = fetch_version(&core, &connection).await;
            reporter
                .send((id, epoch, Report::Version(version)))
                .await
                .ok();
        });
    }

    fn read(&mut self, id: GroupId, number: u64, key: Bytes) {
        let core = self.core.clone();
        let reporter = self.reporter.clone();
        self.tasks.spawn(async move {
            let found = read_store_revision(&core, key).await;
            reporter
                .send((id, 0, Report::Read { number, found }))
                .await
                .ok();
        });
    }

    /// Fetches a new token for a refused watcher.
    fn fetch_token(
        &mut self,
        id: WatcherId,
        watcher: Box<Watcher>,
        why: &Error,
        refused: Option<u64>,
        pause: Duration,
    ) {
        let core = self.core.clone();
        let buffer = watcher.buffer.clone();
        // A denied permission may not be caused by the token, so the same token can be used to find out.
        let needs_another = watcher.refreshed && why.kind() == ErrorKind::Unauthenticated;
        let task = self.token_fetches.spawn(async move {
            tokio::time::sleep(pause).await;
            let mut pauses = core.backoff.start();
            loop {
                match core.auth.token(refused).await {
                    // The program's source has no other token yet.
                    Ok(token) if needs_another && Some(token.number) == refused => {}
                    Ok(token) => return Ok(token.number),
                    Err(fault) => {
                        let error = Error::from_fault(&fault);
                        if !error.is_recoverable()
                            && fault.reaction() != Reaction::RetryWhenAuthSettles
                        {
                            return Err(error);
                        }
                    }
                }
                if !buffer.is_wanted() {
                    return Err(Error::closed());
                }
                core.back_off(&mut pauses).await;
            }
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
        self.awaiting_token
            .values()
            .for_each(|(_, watcher)| watcher.buffer.end(Some(closed.clone())));
        // Watchers that were added, but not processed yet.
        self.commands.close();
        while let Ok(command) = self.commands.try_recv() {
            if let Command::Add(_, watcher) = command {
                watcher.buffer.end(Some(closed.clone()));
            }
        }
    }
}

/// Returns the version of a member, if it reports one.
async fn fetch_version(core: &Core, connection: &Connection) -> Option<ServerVersion> {
    let mut refused = None;
    for _ in 0..VERSION_TRIES {
        let token = core.auth.token(refused).await.ok()?;
        let response = connection.send(Some(&token), StatusRequest {});
        let Ok(response) = tokio::time::timeout(core.pool.try_timeout(), response).await else {
            continue;
        };
        match response {
            Ok(status) => return ServerVersion::parse(&status.version),
            Err(Fault::Etcd(EtcdError::PermissionDenied)) => {
                return Some(ServerVersion::HIDDEN_FROM_USERS);
            }
            Err(fault) => match fault.reaction() {
                Reaction::RetryWithNewToken if core.auth.has_credentials() => {
                    refused = Some(token.number)
                }
                Reaction::RetryWhenAuthSettles if core.auth.can_catch_up() => {
                    refused = Some(token.number);
                    tokio::time::sleep(OUTDATED_PAUSE).await;
                }
                _ => return None,
            },
        }
    }
    None
}

/// Returns the revision of the store and the cluster id, by a linearizable read of a key.
async fn read_store_revision(core: &Core, key: Bytes) -> Result<(Revision, u64)> {
    let request = RangeRequest {
        key,
        count_only: true,
        ..RangeRequest::default()
    };
    // All watchers of a stream wait for this read, so it doesn't queue behind the program's calls.
    let completed = core
        .call_within(core.timeouts(), Purpose::Call, Retry::Always, request)
        .await?;
    let header = completed.response.header.unwrap_or_default();
    Ok((revision(header.revision), header.cluster_id))
}
