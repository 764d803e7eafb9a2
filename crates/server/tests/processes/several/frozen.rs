//! Tests what clients see when the disk of a member freezes.

use futures::{FutureExt as _, StreamExt as _, stream};
use stentor_client::Client;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming};

use super::*;
use crate::preload;

const LEASE: LeaseGrantRequest = LeaseGrantRequest { id: 7, ttl: 600 };

/// A watch of the key `watched`, and a keep-alive stream for [`LEASE`].
struct Streams {
    events: Streaming<WatchResponse>,
    renewals: mpsc::UnboundedSender<LeaseKeepAliveRequest>,
    renewed: Streaming<LeaseKeepAliveResponse>,
}

impl Streams {
    async fn open(channel: Channel) -> Result<Streams, Status> {
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "watched".into(),
                ..Default::default()
            })),
        };
        let requests = requiring_leader(stream::iter([create]).chain(stream::pending()));
        let mut events = WatchClient::new(channel.clone())
            .watch(requests)
            .await?
            .into_inner();
        assert!(next(&mut events).await?.created);

        let (renewals, requests) = mpsc::unbounded_channel();
        let requests = requiring_leader(UnboundedReceiverStream::new(requests));
        let renewed = LeaseClient::new(channel)
            .lease_keep_alive(requests)
            .await?
            .into_inner();
        Ok(Streams {
            events,
            renewals,
            renewed,
        })
    }

    fn renew(&self) {
        self.renewals
            .send(LeaseKeepAliveRequest { id: LEASE.id })
            .expect("the keep-alive stream has ended");
    }

    /// Waits for an event and for the response to a renewal.
    async fn assert_served(&mut self) {
        assert!(!next(&mut self.events).await.unwrap().events.is_empty());
        assert_eq!(next(&mut self.renewed).await.unwrap().ttl, LEASE.ttl);
    }
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    request
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<T, Status> {
    let response = timeout(TIMEOUT, responses.message()).await.unwrap()?;
    Ok(response.unwrap())
}

/// Starts three members whose disks can freeze, and opens streams to each.
async fn start_or_skip() -> Option<(Processes, Vec<Streams>)> {
    if !preload::WORKS {
        stentor_harness::skip("there is no LD_PRELOAD");
        return None;
    }
    let mut three = unstarted_three(&[]);
    preload::add_to(&mut three.servers);
    let three = three.start().unwrap();
    LeaseClient::new(three.channel(0))
        .lease_grant(LEASE)
        .await
        .unwrap();

    let mut streams = Vec::new();
    for &member in ALL {
        retry(async || three.get(member, "watched").await).await;
        streams.push(retry(async || Streams::open(three.channel(member)).await).await);
    }
    Some((three, streams))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_stream_ends_while_the_disks_of_all_members_are_frozen() {
    let Some((three, mut streams)) = start_or_skip().await else {
        return;
    };
    let leader = three.leader(ALL).await.unwrap();

    // Each put lasts until the server's time limit, which renewals have too.
    for server in &three.servers {
        preload::freeze(server);
    }
    three.put(leader, "k", "v").await.unwrap_err();
    for of_member in &streams {
        of_member.renew();
    }
    three.put(leader, "k", "v").await.unwrap_err();
    for server in &three.servers {
        preload::thaw(server);
    }

    put_until_done(&mut three.kv(leader), "watched", "v").await;
    for streams in &mut streams {
        streams.assert_served().await;
    }
}

/// Each attempt to reach the third member asks the driver for a summary of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_renewals_go_on_while_one_member_is_down_and_the_other_disks_are_frozen() {
    let Some((mut three, mut streams)) = start_or_skip().await else {
        return;
    };
    let leader = three.leader(ALL).await.unwrap();
    three.converge().await.unwrap();
    three[(leader + 2) % 3].kill();

    let running = [leader, (leader + 1) % 3];
    for member in running {
        preload::freeze(&three[member]);
    }
    let put = timeout(Duration::from_millis(500), three.put(leader, "k", "v"));
    assert!(put.await.is_err());

    for member in running {
        assert_eq!(three.get(member, "k").await.unwrap(), None);
        streams[member].renew();
        assert_eq!(
            next(&mut streams[member].renewed).await.unwrap().ttl,
            LEASE.ttl
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_alone_is_frozen_ends_its_streams() {
    let Some((three, mut streams)) = start_or_skip().await else {
        return;
    };
    let leader = three.leader(ALL).await.unwrap();

    preload::freeze(&three[leader]);
    let put = tokio::spawn(three.put(leader, "k", "v"));

    let Streams {
        events, renewed, ..
    } = &mut streams[leader];
    let ends = futures::future::join(events.message(), renewed.message());
    let Ok((event, renewal)) = timeout(stentor_node::FAILOVER_TIME, ends).await else {
        let put = put.now_or_never();
        let log = three[leader].log();
        panic!("the streams are still open, and the put has returned {put:?}:\n{log}");
    };
    assert_eq!(event.unwrap_err().message(), EtcdError::NoLeader.text());
    assert_eq!(renewal.unwrap_err().message(), EtcdError::NoLeader.text());
}

/// Otherwise, every third call would wait for seconds, or time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn our_client_avoids_a_member_while_its_disk_is_frozen() {
    let Some((three, mut streams)) = start_or_skip().await else {
        return;
    };
    let leader = three.leader(ALL).await.unwrap();
    let frozen = (leader + 1) % 3;
    let client = Client::builder(three.servers.iter().map(Server::endpoint))
        .call_timeout(TIMEOUT)
        .build()
        .unwrap();
    let problem = || client.status().endpoints.remove(frozen).problem;

    preload::freeze(&three[frozen]);
    put_until_done(&mut three.kv(leader), "k", "v").await;
    next(&mut streams[frozen].events).await.unwrap_err();

    // A read that gets no response makes the client check the members.
    retry(async || {
        client.get("k").await.unwrap();
        problem().ok_or("the client still uses the member")
    })
    .await;
    for _ in ALL {
        client.put("k", "v").await.unwrap();
    }

    preload::thaw(&three[frozen]);
    retry(async || problem().map_or(Ok(()), |problem| Err(problem.reason))).await;
}
