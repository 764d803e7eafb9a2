//! Clients that send requests in a loop. They have their own thread and connections, so that readers of events never
//! delay them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::HeaderValue;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clock;
use crate::connection::{Call, Connection, Refused, Windows};
use crate::endpoint::Endpoint;
use crate::histogram::Histogram;
use crate::scan::{Answer, Malformed};
use crate::schedule::{Real, Schedule, Until};
use crate::watchers::TIMEOUT;

/// Default number of clients per connection.
pub const PER_CONNECTION: usize = 16;
/// Maximum number of concurrent calls in an open loop. Further calls wait, which counts as latency.
const IN_FLIGHT: usize = 65_536;

/// Determines when clients send their next request.
#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// Closed loop: after the previous response.
    Closed,
    /// Open loop: at this total rate per second, independently of responses.
    Open(f64),
}

/// A unit of work.
#[derive(Clone, Copy, Debug)]
pub struct WorkUnit {
    /// Sequence number within the load.
    pub number: u64,
    /// Index of the client.
    pub client: usize,
    /// Time at which it started, or was due in an open loop ([`clock::now`]).
    pub start: u64,
}

/// The requests of a workload.
pub trait Work: Send + Sync {
    /// Method to call: `package.Service/Method`.
    fn method(&self) -> &'static str;

    /// Returns the token of the calling user. `None` without authentication.
    fn token(&self) -> Option<HeaderValue> {
        None
    }

    /// Returns the framed request.
    fn request(&self, turn: WorkUnit) -> Bytes;

    /// Reads a response message.
    ///
    /// # Errors
    /// [`Malformed`].
    fn read(&self, message: &[u8], answer: &mut Answer) -> Result<(), Malformed> {
        answer.read(message)
    }

    /// Returns a follow-up request, if this unit of work needs one.
    fn more(&self, _turn: WorkUnit, _answer: &Answer) -> Option<Bytes> {
        None
    }

    /// Returns whether the complete response is correct.
    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool;
}

/// A load for the clients.
#[derive(Clone)]
pub struct Load {
    /// The requests.
    pub work: Arc<dyn Work>,
    /// Number of clients to use.
    pub clients: usize,
    /// Determines when clients send their next request.
    pub pace: Pace,
    /// End of the load.
    pub until: Until,
    /// Record the time at which each revision was acknowledged.
    pub record: bool,
}

/// Result of a load.
#[derive(Clone, Debug, Default)]
pub struct Done {
    /// Completed units of work.
    pub calls: u64,
    /// Units with an incorrect response.
    pub wrong: u64,
    /// Units refused because the server was busy.
    pub refused: u64,
    /// Received key-value pairs.
    pub pairs: u64,
    /// Received bytes, without HTTP/2 overhead.
    pub bytes: u64,
    /// Duration of the load.
    pub elapsed: Duration,
    /// Latency of each unit in nanoseconds.
    pub latency: Histogram,
    /// Delay between a call's due time and sending it in an open loop, in nanoseconds. This is the generator's share of
    /// the latency.
    pub late: Histogram,
    /// Lowest revision in a response; 0 without any.
    pub first_revision: i64,
    /// Highest revision in a response.
    pub last_revision: i64,
    /// Revisions with the time of their response, if recorded.
    pub acknowledged: Vec<(i64, u64)>,
}

impl Done {
    /// Units of work per second.
    pub fn rate(&self) -> f64 {
        self.calls as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// Returns itself if every response was correct and none was refused.
    ///
    /// # Errors
    /// Some responses were wrong or refused.
    pub fn all_right(self) -> Result<Done> {
        ensure!(self.wrong == 0, "{} of {} responses were wrong", self.wrong, self.calls);
        ensure!(self.refused == 0, "{} calls were refused", self.refused);
        Ok(self)
    }
}

type Order = (Load, oneshot::Sender<Result<Done>>);

/// Connected clients. Their thread ends when this is dropped.
pub struct Clients {
    orders: mpsc::UnboundedSender<Order>,
    count: usize,
}

impl Clients {
    /// Connects `count` clients on a new thread, spread over the endpoints.
    ///
    /// # Errors
    /// A server is unreachable.
    pub async fn connect(endpoints: &[Endpoint], count: usize, per_connection: usize) -> Result<Clients> {
        let count = count.max(1);
        let endpoints = endpoints.to_vec();
        ensure!(!endpoints.is_empty(), "there is no endpoint");
        let (orders, incoming) = mpsc::unbounded_channel();
        let (ready, is_ready) = oneshot::channel();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            match runtime {
                Ok(runtime) => {
                    let serve = serve(&endpoints, count, per_connection.max(1), incoming, ready);
                    tokio::task::LocalSet::new().block_on(&runtime, serve);
                }
                Err(error) => drop(ready.send(Err(error.into()))),
            }
        };
        std::thread::Builder::new().name("clients".into()).spawn(run)?;
        is_ready.await.context("the client thread has ended")??;
        Ok(Clients { orders, count })
    }

    /// Number of clients.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Runs a load until every request was answered.
    ///
    /// # Errors
    /// A call failed, except because the server was busy.
    pub async fn run(&self, load: Load) -> Result<Done> {
        self.start(load).await
    }

    /// Starts a load. The returned future waits for its end.
    pub fn start(&self, load: Load) -> impl Future<Output = Result<Done>> + use<> {
        let (done, is_done) = oneshot::channel();
        // If the thread has ended, dropping `done` notifies the caller.
        self.orders.send((load, done)).ok();
        async { is_done.await.context("the client thread has ended")? }
    }
}

async fn serve(
    endpoints: &[Endpoint],
    count: usize,
    per_connection: usize,
    mut orders: mpsc::UnboundedReceiver<Order>,
    ready: oneshot::Sender<Result<()>>,
) {
    let connections = match connect(endpoints, count.div_ceil(per_connection)).await {
        Ok(connections) => connections,
        Err(error) => return drop(ready.send(Err(error))),
    };
    ready.send(Ok(())).ok();
    while let Some((load, mut done)) = orders.recv().await {
        let load = work(&connections, load);
        // Dropping the future cancels the load.
        tokio::select! {
            result = load => drop(done.send(result)),
            () = done.closed() => {}
        }
    }
}

async fn connect(endpoints: &[Endpoint], count: usize) -> Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for endpoint in endpoints.iter().cycle().take(count) {
        connections.push(Connection::open(endpoint, Windows::LARGE).await?);
    }
    Ok(connections)
}

/// State shared by the clients of a load.
struct Run {
    load: Load,
    end: Option<Instant>,
    started: Cell<u64>,
    done: RefCell<Done>,
}

async fn work(connections: &[Connection], load: Load) -> Result<Done> {
    let start = Instant::now();
    let end = if let Until::Elapsed(time) = load.until { Some(start + time) } else { None };
    let call = |connection: &Connection| Ok(connection.method(load.work.method())?.with_token(load.work.token()));
    let calls: Vec<Call> = connections.iter().map(call).collect::<Result<_>>()?;
    let clients = load.clients.max(1);
    let run = Rc::new(Run { load, end, started: Cell::new(0), done: RefCell::default() });
    let mut tasks = JoinSet::new();
    match run.load.pace {
        Pace::Closed => {
            for (client, call) in calls.iter().cycle().take(clients).enumerate() {
                tasks.spawn_local(Rc::clone(&run).closed(call.clone(), client));
            }
        }
        Pace::Open(rate) => {
            tasks.spawn_local(Rc::clone(&run).open(calls, clients, rate));
        }
    }
    let all = async {
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        ended = all => ended?,
        stuck = run.watch() => stuck?,
    }
    let mut done = run.done.take();
    done.elapsed = start.elapsed();
    Ok(done)
}

impl Run {
    /// Returns the number of the next call in a closed loop, or `None` at the end.
    fn next(&self) -> Option<u64> {
        let number = self.started.get();
        let over = match &self.load.until {
            Until::Count(count) => number >= *count,
            Until::Elapsed(_) => self.end.is_some_and(|end| Instant::now() >= end),
            Until::Stopped(stop) => stop.load(Ordering::Relaxed),
        };
        if over {
            return None;
        }
        self.started.set(number + 1);
        Some(number)
    }

    async fn closed(self: Rc<Run>, call: Call, client: usize) -> Result<()> {
        while let Some(number) = self.next() {
            self.turn(&call, WorkUnit { number, client, start: clock::now() }).await?;
        }
        Ok(())
    }

    async fn open(self: Rc<Run>, calls: Vec<Call>, clients: usize, rate: f64) -> Result<()> {
        let (send, mut due) = mpsc::unbounded_channel();
        let until = self.load.until.clone();
        let keep = move || Schedule::new(clock::now(), rate).keep(&until, &Real, |n, due| send.send((n, due)).is_ok());
        // The end of the thread closes the channel.
        std::thread::Builder::new().name("schedule".into()).spawn(keep)?;
        let (mut tasks, room) = (JoinSet::new(), std::sync::Arc::new(Semaphore::new(IN_FLIGHT)));
        let mut calls = calls.iter().cycle();
        while let Some((number, start)) = due.recv().await {
            let permit = Arc::clone(&room).acquire_owned().await?;
            let (run, call) = (Rc::clone(&self), calls.next().context("no connection")?.clone());
            let turn = WorkUnit { number, client: number as usize % clients, start };
            tasks.spawn_local(async move {
                let _permit = permit;
                run.done.borrow_mut().late.record(clock::now().saturating_sub(start));
                run.turn(&call, turn).await
            });
            while let Some(ended) = tasks.try_join_next() {
                ended??;
            }
        }
        while let Some(ended) = tasks.join_next().await {
            ended??;
        }
        Ok(())
    }

    async fn turn(&self, call: &Call, turn: WorkUnit) -> Result<()> {
        let (work, mut answer) = (&self.load.work, Answer::default());
        let mut request = Some(work.request(turn));
        while let Some(bytes) = request {
            answer.calls += 1;
            let called = call.exchange(bytes, |message| work.read(message, &mut answer)).await;
            if let Err(error) = called {
                if error.downcast_ref::<Refused>().is_some_and(Refused::is_busy) {
                    self.done.borrow_mut().refused += 1;
                    return Ok(());
                }
                return Err(error.context(work.method()));
            }
            request = work.more(turn, &answer);
        }
        let now = clock::now();
        let mut done = self.done.borrow_mut();
        done.latency.record(now.saturating_sub(turn.start));
        done.calls += 1;
        done.wrong += u64::from(!work.is_right(turn, &answer));
        done.pairs += answer.pairs;
        done.bytes += answer.bytes;
        done.last_revision = done.last_revision.max(answer.revision);
        if done.first_revision == 0 || answer.revision < done.first_revision {
            done.first_revision = answer.revision;
        }
        if self.load.record {
            done.acknowledged.push((answer.revision, now));
        }
        Ok(())
    }

    /// Fails if there is no response for a long time.
    async fn watch(&self) -> Result<()> {
        let mut before = None;
        loop {
            tokio::time::sleep(TIMEOUT).await;
            let now = {
                let done = self.done.borrow();
                done.calls + done.refused
            };
            if before.replace(now) == Some(now) {
                bail!("{}: no response for {TIMEOUT:?}", self.load.work.method());
            }
        }
    }
}
