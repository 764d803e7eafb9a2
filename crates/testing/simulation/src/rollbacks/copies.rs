//! Programs that keep a copy of some keys while the store goes back in time. Each must end up with the store's keys,
//! because its events were right, or because it was told to list the keys again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use stentor_checks::random::Random;
use stentor_client::{Client, Endpoint, ErrorKind, KeyRange, Update};
use stentor_proto::KeyInterval;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use stentor_proto::mvccpb::KeyValue;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use turmoil::Sim;
use turmoil::net::TcpStream;

use crate::calls::{MemberChannels, unary};
use crate::member;
use crate::world::SimulatedWorld;

/// Number of prefixes over which the writes are spread. The range of a single one is often quiet.
pub(super) const PREFIXES: u64 = 8;

/// How a program watches.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    /// As etcd's libraries do: it resumes after its last revision, and lists again only if that is compacted.
    LikeEtcd,
    Watch,
    Follow,
}

struct KeyCopy {
    style: Style,
    prefix: String,
    /// The revision of each key.
    keys: BTreeMap<Bytes, i64>,
    /// The next revision that a program [like etcd's](Style::LikeEtcd) needs, unless it has to list.
    next: Option<i64>,
}

type SharedCopy = Rc<RefCell<KeyCopy>>;

/// The programs of a run.
pub(super) struct Copies {
    copies: Vec<SharedCopy>,
    /// While this is set, the programs can't connect, so that the store may pass their revisions again.
    are_away: Arc<AtomicBool>,
}

impl Copies {
    /// Starts two programs of each style: one for all keys, and one for a prefix.
    pub(super) fn start(sim: &mut Sim<'_>, world: &SimulatedWorld, random: &mut Random) -> Copies {
        let are_away = Arc::<AtomicBool>::default();
        let mut copies = Vec::new();

        for style in [Style::LikeEtcd, Style::Watch, Style::Follow] {
            for prefix in ["k".to_owned(), format!("k{}/", random.below(PREFIXES))] {
                let copy = Rc::new(RefCell::new(KeyCopy {
                    style,
                    prefix,
                    keys: BTreeMap::new(),
                    next: None,
                }));
                let program = Program {
                    world: world.clone(),
                    copy: copy.clone(),
                    is_away: are_away.clone(),
                    random: random.fork(),
                };
                sim.client(format!("copy{}", copies.len()), program.run());
                copies.push(copy);
            }
        }
        Copies { copies, are_away }
    }

    pub(super) fn set_away(&self, are_away: bool) {
        self.are_away.store(are_away, Ordering::Relaxed);
    }

    /// Makes the programs that are like etcd's list again, since nothing can tell them of a rollback without a trace.
    pub(super) fn restart_those_like_etcd(&self) {
        for copy in &self.copies {
            copy.borrow_mut().next = None;
        }
    }

    /// Describes a program whose keys differ from all `pairs` of the store, if there is one.
    pub(super) fn find_wrong(&self, pairs: &[KeyValue]) -> Option<String> {
        self.copies.iter().find_map(|copy| {
            let KeyCopy {
                style,
                prefix,
                keys,
                ..
            } = &*copy.borrow();

            let in_range = pairs
                .iter()
                .filter(|pair| pair.key.starts_with(prefix.as_bytes()));
            let expected = revisions_of(in_range);
            (*keys != expected)
                .then(|| format!("the {style:?} of {prefix} has {keys:?} instead of {expected:?}"))
        })
    }
}

fn revisions_of<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>) -> BTreeMap<Bytes, i64> {
    let pairs = pairs.into_iter();
    pairs
        .map(|pair| (pair.key.clone(), pair.mod_revision))
        .collect()
}

struct Program {
    world: SimulatedWorld,
    copy: SharedCopy,
    is_away: Arc<AtomicBool>,
    random: Random,
}

impl Program {
    async fn run(self) -> turmoil::Result {
        let style = self.copy.borrow().style;
        match style {
            Style::LikeEtcd => self.run_like_etcd().await,
            Style::Watch => self.run_watch().await,
            Style::Follow => self.run_follow().await,
        }
    }

    /// Uses one member after the other, each for a few seconds.
    async fn run_like_etcd(mut self) -> turmoil::Result {
        let calls = MemberChannels::new(self.world.lock().hosts.len())?;
        loop {
            sleep(self.random.millis(100, 1_000)).await;
            if self.is_away.load(Ordering::Relaxed) {
                continue;
            }

            let channel = calls.to(self.random.below(calls.members() as u64) as usize)?;
            let time = self.random.millis(500, 6_000);
            // After any failure, the next member is tried.
            let _ = timeout(time, self.watch_like_etcd(channel)).await;
        }
    }

    async fn watch_like_etcd(&self, channel: Channel) -> Result<(), Box<dyn Error>> {
        let prefix = self.copy.borrow().prefix.clone();
        let (key, range_end) = KeyInterval::prefix(prefix).to_wire();

        if self.copy.borrow().next.is_none() {
            let request = RangeRequest {
                key: key.clone(),
                range_end: range_end.clone(),
                ..RangeRequest::default()
            };
            let listed = unary(KvClient::new(channel.clone()).range(request)).await?;
            let copy = &mut *self.copy.borrow_mut();
            copy.keys = revisions_of(&listed.kvs);
            copy.next = listed.header.map(|header| header.revision + 1);
        }

        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key,
                range_end,
                start_revision: self.copy.borrow().next.unwrap_or_default(),
                ..WatchCreateRequest::default()
            })),
        };
        let requests = stream::iter([create]).chain(stream::pending());
        let mut responses = WatchClient::new(channel).watch(requests).await?;

        while let Some(response) = responses.get_mut().message().await? {
            let copy = &mut *self.copy.borrow_mut();
            if response.compact_revision != 0 {
                self.world.lock().reached.rollback_cancellations += 1;
                copy.next = None;
            }
            if copy.next.is_none() {
                break;
            }

            for pair in response.events.into_iter().filter_map(|event| event.kv) {
                copy.next = Some(pair.mod_revision + 1);
                copy.keys.insert(pair.key, pair.mod_revision);
            }
        }
        Ok(())
    }

    async fn run_watch(mut self) -> turmoil::Result {
        let (client, range) = self.connect()?;
        loop {
            let Err(error) = self.list_and_watch(&client, &range).await else {
                return Err("a watch has ended without an error".into());
            };
            self.count_reset(&error);
            sleep(self.random.millis(100, 1_000)).await;
        }
    }

    async fn list_and_watch(
        &self,
        client: &Client,
        range: &KeyRange,
    ) -> stentor_client::Result<()> {
        let listed = client.list(range.clone()).await?;
        self.copy.borrow_mut().keys.clear();
        listed.pairs().iter().for_each(|pair| self.put(pair));

        let watch = client.watch(range.clone()).after(&listed);
        let mut events = watch.ready_timeout(None).await?.into_events();
        while let Some(event) = events.next().await {
            self.put(event?.kv());
        }
        Ok(())
    }

    async fn run_follow(mut self) -> turmoil::Result {
        let (client, range) = self.connect()?;
        let mut updates = client.follow(range);
        while let Some(update) = updates.next().await {
            match update? {
                Update::Reset(_) => self.copy.borrow_mut().keys.clear(),
                Update::Put(pair) => self.put(&pair),
                Update::Delete(pair) => _ = self.copy.borrow_mut().keys.remove(pair.key()),
                Update::Gap(_) | Update::Synced(_) => {}
            }
        }
        Err("following has ended".into())
    }

    fn connect(&mut self) -> stentor_client::Result<(Client, KeyRange)> {
        let members = 0..self.world.lock().hosts.len();
        let is_away = self.is_away.clone();
        let client = Client::builder(members.map(member::endpoint))
            .seed(self.random.next())
            .connector(move |endpoint: Endpoint| {
                let is_away = is_away.load(Ordering::Relaxed);
                async move {
                    if is_away {
                        return Err(io::ErrorKind::ConnectionRefused.into());
                    }
                    TcpStream::connect(endpoint.to_string()).await
                }
            })
            .build()?;
        Ok((client, KeyRange::prefix(self.copy.borrow().prefix.clone())))
    }

    fn put(&self, pair: &stentor_client::KeyValue) {
        let keys = &mut self.copy.borrow_mut().keys;
        keys.insert(pair.key().clone(), pair.mod_revision().get());
    }

    fn count_reset(&self, error: &stentor_client::Error) {
        self.world
            .trace_event(format_args!("a watch ends: {error:#}"));
        let is_reset = error.kind() == ErrorKind::HistoryReset;
        self.world.lock().reached.rollback_resets += u64::from(is_reset);
    }
}
