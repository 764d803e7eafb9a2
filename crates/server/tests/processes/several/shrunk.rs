//! Members are removed until one is left.

use stentor_harness::cluster::Cluster as _;
use stentor_proto::etcdserverpb::MemberRemoveRequest;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;

use super::{ALL, put_until_done, start_three};
use crate::harness::get;
use crate::retry;

/// The last removal is committed with the vote of a member that is then gone permanently. The remaining member must not
/// forget it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_member_survives_a_kill_right_after_the_removal() {
    let mut three = start_three(&[]);
    put_until_done(&mut three.kv(0), "k", "v").await;
    let leader = three.leader(ALL).await.unwrap();

    let mut cluster = ClusterClient::new(three.channel(leader));
    for other in three.others(leader) {
        let id = three.status(other).await.unwrap().header.unwrap().member_id;
        retry(async || cluster.member_remove(MemberRemoveRequest { id }).await).await;
    }
    for removed in three.others(leader) {
        three[removed].ended().await.unwrap();
        // Scripts for etcd wait for this line.
        assert!(
            three[removed].logged("the member has been permanently removed from the cluster") > 0
        );
    }

    three[leader].restart().unwrap();
    put_until_done(&mut three.kv(leader), "alone", "v").await;
    let found = three.kv(leader).range(get("k")).await.unwrap();
    assert_eq!(found.get_ref().count, 1);
}
