//! Requests of every kind, of which many are small and have a large effect.

use futures::StreamExt as _;
use futures::future::try_join_all;
use rand::RngExt as _;
use rand::rngs::StdRng;
use stentor_proto::authpb::Permission;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::lease_client::LeaseClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::watch_client::WatchClient;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::*;
use tonic::transport::Channel;

use crate::harness::{compact, get, prefixed, put, revision};

const LARGE_BYTES: usize = 1 << 20;
const LARGE_KEYS: usize = 20;
const SMALL_KEYS: usize = 5_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    LargePuts,
    KeptValues,
    KeptValuesInTxn,
    ReadsBetweenPuts,
    SortedLists,
    ListsInTxn,
    Delete,
    Lease,
    Watchers,
    Compaction,
    Maintenance,
    Accounts,
}

pub(super) const KINDS: [Kind; 12] = [
    Kind::LargePuts,
    Kind::KeptValues,
    Kind::KeptValuesInTxn,
    Kind::ReadsBetweenPuts,
    Kind::SortedLists,
    Kind::ListsInTxn,
    Kind::Delete,
    Kind::Lease,
    Kind::Watchers,
    Kind::Compaction,
    Kind::Maintenance,
    Kind::Accounts,
];

/// A client of a store that has large values, long keys and many small keys.
pub(super) struct Load {
    channel: Channel,
    kv: KvClient<Channel>,
}

fn large_key(n: usize) -> String {
    format!("large/{}", n % LARGE_KEYS)
}

fn txn(requests: impl Iterator<Item = Request>) -> TxnRequest {
    let success = requests.map(|request| RequestOp {
        request: Some(request),
    });
    TxnRequest {
        success: success.collect(),
        ..TxnRequest::default()
    }
}

/// Returns a put that writes the large value of a key again.
fn keep_value(n: usize) -> PutRequest {
    PutRequest {
        ignore_value: true,
        prev_kv: n.is_multiple_of(2),
        ..put(&large_key(n), "")
    }
}

impl Load {
    pub(super) async fn prepare(channel: Channel) -> Load {
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut load = Load { channel, kv };

        load.put_large(LARGE_KEYS).await;
        load.put_small(0).await;
        for n in 0..3 {
            let long_key = format!("{}{n}", "/".repeat(LARGE_BYTES));
            load.kv.put(put(&long_key, "")).await.unwrap();
        }
        load
    }

    pub(super) async fn run(&mut self, kind: Kind, random: &mut StdRng) {
        match kind {
            Kind::LargePuts => self.put_large(random.random_range(1..LARGE_KEYS)).await,
            Kind::KeptValues => {
                let puts = (0..random.random_range(150..200)).map(|n| {
                    let mut kv = self.kv.clone();
                    async move { kv.put(keep_value(2 * n + 1)).await }
                });
                try_join_all(puts).await.unwrap();
            }
            Kind::KeptValuesInTxn => {
                let puts = (0..random.random_range(1..=LARGE_KEYS)).map(keep_value);
                self.txn(txn(puts.map(Request::RequestPut))).await;
            }
            Kind::ReadsBetweenPuts => self.read_between_puts(random.random_range(10..40)).await,
            Kind::SortedLists => self.list_sorted(random).await,
            Kind::ListsInTxn => {
                let lists = (0..random.random_range(8..12)).map(|_| prefixed("large/"));
                let write = Request::RequestPut(put("other", ""));
                self.txn(txn(lists.map(Request::RequestRange).chain([write])))
                    .await;
            }
            Kind::Delete => {
                let delete = DeleteRangeRequest {
                    key: "large/".into(),
                    range_end: "t".into(),
                    prev_kv: random.random(),
                };
                self.kv.delete_range(delete).await.unwrap();
                self.put_large(LARGE_KEYS).await;
                self.put_small(0).await;
            }
            Kind::Lease => self.attach_and_revoke().await,
            Kind::Watchers => self.replay(random.random_range(150..200)).await,
            Kind::Compaction => compact(self.channel.clone(), self.revision().await).await,
            Kind::Maintenance => self.maintain().await,
            Kind::Accounts => self.grow_role(random).await,
        }
    }

    async fn txn(&mut self, request: TxnRequest) {
        self.kv.txn(request).await.unwrap();
    }

    async fn revision(&mut self) -> i64 {
        let response = self.kv.range(get("none")).await.unwrap();
        revision(response.into_inner().header)
    }

    async fn put_large(&mut self, count: usize) {
        for n in 0..count {
            let value = vec![n as u8; LARGE_BYTES];
            self.kv.put(put(&large_key(n), value)).await.unwrap();
        }
    }

    async fn put_small(&mut self, lease: i64) {
        for first in (0..SMALL_KEYS).step_by(100) {
            let puts = (first..first + 100).map(|n| PutRequest {
                lease,
                ..put(&format!("small/{n}"), "v")
            });
            self.txn(txn(puts.map(Request::RequestPut))).await;
        }
    }

    /// The puts change the part of the key index that has the long keys.
    async fn read_between_puts(&mut self, groups: usize) {
        let nested = (0..groups).map(|group| {
            let pairs = (0..40).flat_map(|n| {
                let write = Request::RequestPut(put(&format!("0/{group}/{n}"), ""));
                [write, Request::RequestRange(prefixed("none/"))]
            });
            Request::RequestTxn(txn(pairs))
        });
        self.txn(txn(nested)).await;

        let delete = DeleteRangeRequest {
            key: "0/".into(),
            range_end: "00".into(),
            prev_kv: false,
        };
        self.kv.delete_range(delete).await.unwrap();
    }

    async fn list_sorted(&self, random: &mut StdRng) {
        let lists = (0..10).map(|_| {
            let request = RangeRequest {
                key: "large/".into(),
                range_end: "t".into(),
                sort_target: random.random_range(0..5),
                sort_order: random.random_range(0..3),
                ..RangeRequest::default()
            };
            let mut kv = self.kv.clone();
            async move { kv.range(request).await.map(drop) }
        });
        try_join_all(lists).await.unwrap();
    }

    async fn attach_and_revoke(&mut self) {
        let mut leases = LeaseClient::new(self.channel.clone());
        let grant = LeaseGrantRequest { ttl: 3_600, id: 0 };
        let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
        self.put_small(id).await;

        let show = LeaseTimeToLiveRequest { id, keys: true };
        leases.lease_time_to_live(show).await.unwrap();
        leases
            .lease_revoke(LeaseRevokeRequest { id })
            .await
            .unwrap();
        self.put_small(0).await;
    }

    /// Lets many watchers replay a large change with its previous value.
    async fn replay(&mut self, watchers: usize) {
        self.put_large(1).await;
        let create = WatchCreateRequest {
            key: large_key(0).into(),
            start_revision: self.revision().await,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };

        let requests = futures::stream::repeat(request).take(watchers);
        let mut client = WatchClient::new(self.channel.clone());
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        let mut events = 0;
        while events < watchers {
            events += responses.message().await.unwrap().unwrap().events.len();
        }
    }

    async fn maintain(&self) {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        maintenance.hash_kv(HashKvRequest::default()).await.unwrap();
        maintenance.defragment(DefragmentRequest {}).await.unwrap();

        let backup = maintenance.snapshot(SnapshotRequest::default()).await;
        let mut backup = backup.unwrap().into_inner();
        while backup.message().await.unwrap().is_some() {}
    }

    /// Adds many small permissions to a large role. The server writes the whole role again for each of them.
    async fn grow_role(&self, random: &mut StdRng) {
        let mut auth = AuthClient::new(self.channel.clone());
        let name = format!("role{}", random.random::<u64>());
        let add = AuthRoleAddRequest { name: name.clone() };
        auth.role_add(add).await.unwrap();

        let grant = |key: String| {
            let perm = Some(Permission {
                key: key.into(),
                ..Permission::default()
            });
            let (mut auth, name) = (auth.clone(), name.clone());
            async move {
                let request = AuthRoleGrantPermissionRequest { name, perm };
                auth.role_grant_permission(request).await
            }
        };
        grant("k".repeat(LARGE_BYTES)).await.unwrap();
        let small = (0..random.random_range(150..200)).map(|n| grant(n.to_string()));
        try_join_all(small).await.unwrap();
    }
}
