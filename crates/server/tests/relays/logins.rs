//! Logging in and guessing passwords through a relay.

use std::time::Duration;

use stentor_proto::introspectionpb::WatchersRequest;
use stentor_proto::introspectionpb::introspection_client::IntrospectionClient;
use tokio::time::sleep;

use super::{CLUSTER, Pair};
use crate::auth::logins::{
    AT_ONCE, FAILED, channel_from, guess, old_passwords_delay_nobody, time_to_log_in,
};
use crate::harness::TestMember;
use crate::harness::auth::{log_in, set_up};
use crate::watch::client::{Watching, key, metric};

async fn pair() -> Pair {
    let source = TestMember::start(&["--bcrypt-cost=4", CLUSTER, "--member-id=0xa1"]).await;
    set_up(source.channel()).await;
    Pair::relay(source, |client| client.credentials("root", "root's")).await
}

#[tokio::test(start_paused = true)]
async fn a_guesser_is_slow_and_delays_no_other_client_of_the_relay() {
    let pair = pair().await;
    let _guessers = guess(&pair.relay, 1);
    sleep(Duration::from_millis(10_500)).await;
    assert_eq!(
        [&pair.relay, &pair.source].map(|member| metric(member, FAILED)),
        [5 + 10; 2]
    );
    for _ in 0..10 {
        assert!(time_to_log_in(channel_from(&pair.relay, 2), "root").await < AT_ONCE);
        sleep(Duration::from_millis(130)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn other_clients_of_a_relay_go_ahead_of_many_guessers() {
    let pair = pair().await;
    let _guessers: Vec<_> = (1..6).map(|host| guess(&pair.relay, host)).collect();
    sleep(Duration::from_millis(5_100)).await;
    assert_eq!(metric(&pair.source, FAILED), 10 + 10);
    assert!(
        time_to_log_in(channel_from(&pair.relay, 9), "root").await < Duration::from_millis(600)
    );
}

#[tokio::test(start_paused = true)]
async fn a_repeated_password_is_no_new_guess() {
    old_passwords_delay_nobody(&pair().await.relay).await;
}

#[tokio::test(start_paused = true)]
async fn a_relay_and_its_source_name_the_users_of_their_watchers() {
    let pair = pair().await;
    let root = log_in(pair.source.channel(), "root").await;
    let alice = log_in(pair.source.channel(), "alice").await;
    let mut watching = Watching::open_as(pair.relay.channel(), &alice).await;
    watching.watch(key("a")).await;

    for (server, user) in [(&pair.relay, "alice"), (&pair.source, "root")] {
        let mut client = IntrospectionClient::with_interceptor(server.channel(), root.clone());
        let response = client.watchers(WatchersRequest::default()).await.unwrap();
        assert_eq!(response.into_inner().streams[0].user, user);
    }
}
