//! Tests of endpoints that belong to different clusters.

use std::time::Duration;

use stentor_client::KeyRange;
use tokio::time::sleep;

use crate::harness::{TestServer, over, soon, until};

#[tokio::test(start_paused = true)]
async fn another_cluster_is_used_only_when_the_first_one_is_gone() {
    let servers = [TestServer::of_cluster(1).await, TestServer::with_flags(&["--initial-cluster-token=other"]).await];
    let client = over(servers.each_ref().map(|server| server.network.clone())).build().unwrap();
    let puts = (0..20).map(|key| client.put(key.to_string(), "").into_future());
    futures_util::future::try_join_all(puts).await.unwrap();
    // An idle client stays with its cluster too.
    sleep(Duration::from_secs(60)).await;
    for key in 0..20 {
        assert!(client.get(key.to_string()).await.unwrap().is_some());
    }
    let other = servers.iter().position(|server| server.revision() == 1).expect("one was never written to");
    let (problem, _) = client.status().endpoints.remove(other).problem.unwrap();
    assert!(problem.contains("belongs to cluster"), "{problem}");

    let copy = client.reflect(KeyRange::all()).start();
    soon(copy.ready()).await.unwrap();
    servers[1 - other].network.disconnect();
    servers[other].put("new", "").await;
    until(|| copy.len() == 1 && copy.get("new").is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_refuses_the_token_is_identified_by_a_login() {
    let servers = [TestServer::of_cluster(1).await, TestServer::with_flags(&["--initial-cluster-token=other"]).await];
    for server in &servers {
        let admin = server.client();
        admin.user_add("root", "secret").await.unwrap();
        admin.user_grant_role("root", "root").await.unwrap();
        admin.auth_enable().await.unwrap();
    }
    let routes = servers.each_ref().map(|server| server.network.clone());
    let client = over(routes).credentials("root", "secret").build().unwrap();
    for _ in 0..6 {
        client.put("k", "").await.unwrap();
    }
    let mut problems = client.status().endpoints.into_iter().filter_map(|endpoint| endpoint.problem);
    assert!(problems.any(|(problem, _)| problem.contains("belongs to cluster")));
}
