//! Relays with several members, and their promotion.

mod clients;
mod failures;
mod leases;
mod refusals;
mod relay;

use std::time::Duration;

use stentor_client::{Client, ClientBuilder};
use stentor_harness::cluster::Cluster as _;
use stentor_harness::in_process::TestCluster;
use stentor_harness::network::{Link, Mode};
use stentor_proto::relaypb::relay_client::RelayClient;
use stentor_proto::relaypb::status_response::State;
use stentor_proto::relaypb::{PromoteRequest, PromoteResponse, StatusRequest, StatusResponse};
use stentor_proto::storagepb::promotion_record::Phase;
use stentor_relay::requests::Requests;
use stentor_relay::{PromotionSettings, Relay, Source, client_name};
use stentor_server::member::Member;
use stentor_server::metrics::Metrics;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::auth::Token;
use crate::harness::{TIMEOUT, TestMember};

const FLAGS: [&str; 2] = ["--cluster-id=0xc1", "--bcrypt-cost=4"];

/// Simulated delay between a relay and its source, which lets tests act between the steps of a promotion.
const LATENCY: Duration = Duration::from_millis(2);

const PROMOTE: PromoteRequest = PromoteRequest { dry_run: false, force: false, lease_ttl_seconds: 30 };
const FORCE: PromoteRequest = PromoteRequest { force: true, ..PROMOTE };

#[derive(Clone, Copy, Default)]
struct Options {
    user: Option<&'static str>,
    prefix: &'static str,
    is_in_memory: bool,
    /// Name of a member that never reaches the source.
    cut_off: Option<&'static str>,
}

/// A cluster that copies a source.
struct Standby {
    cluster: TestCluster,
    /// Link from the members to the source.
    link: Link,
    directory: TempDir,
}

impl Standby {
    /// Starts a cluster, and waits until all members have caught up.
    async fn start(source: &TestMember, members: usize, options: Options) -> Standby {
        let standby = Standby::launch(source, members, options).await;
        standby.set_linked(true);
        for number in 1..=members {
            standby.until_state(number, State::Relaying).await;
        }
        standby
    }

    /// Starts a cluster that can't reach the source yet.
    async fn launch(source: &TestMember, members: usize, options: Options) -> Standby {
        let links = [Link::default(), Link::default()];
        let directory = tempfile::tempdir().unwrap();
        links.iter().for_each(|link| link.set(Mode::Down));
        let link = links[0].clone();
        let [linked, cut_off] = links.map(|link| client(source, link, options.user));
        let path = (!options.is_in_memory).then(|| directory.path().to_owned());
        let relay = move |member: Member, metrics: &Metrics| {
            let client = if options.cut_off == Some(&member.node.local.settings.name) { &cut_off } else { &linked };
            let name = client_name(member.node.local.settings.advertise_client_urls[0].as_str());
            let source = Source::new(client("source:1").name(name).build().unwrap());
            let source = source.with_prefix(options.prefix).keep_diverged_copy(path.is_some());
            let requests = Requests::new(Relay::new(member.node.clone(), source, metrics.relay.clone()));
            tokio::spawn(member.serving().run_until_cancelled_owned(requests.relay().clone().run()));
            let settings = PromotionSettings { directory: path.clone(), client: Box::new(client.clone()) };
            member.with_requests(&requests.with_promotion(settings))
        };
        Standby { cluster: TestCluster::start_with(members, &FLAGS, Box::new(relay)).await, link, directory }
    }

    /// Sets whether the members can reach the source.
    fn set_linked(&self, is_linked: bool) {
        self.link.set(if is_linked { Mode::Slow(LATENCY) } else { Mode::Down });
    }

    fn promote(
        &self,
        number: usize,
        request: PromoteRequest,
    ) -> impl Future<Output = Result<PromoteResponse, Status>> + use<> {
        self.promote_as(Token(String::new()), number, request)
    }

    fn promote_as(
        &self,
        token: Token,
        number: usize,
        request: PromoteRequest,
    ) -> impl Future<Output = Result<PromoteResponse, Status>> + use<> {
        let mut client = RelayClient::with_interceptor(self.cluster.channel(number), token);
        async move { Ok(client.relay_promote(request).await?.into_inner()) }
    }

    async fn status(&self, number: usize) -> StatusResponse {
        RelayClient::new(self.cluster.channel(number)).relay_status(StatusRequest {}).await.unwrap().into_inner()
    }

    async fn until_state(&self, number: usize, state: State) {
        let polling = async {
            while self.status(number).await.state() != state {
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(TIMEOUT, polling).await.unwrap();
    }

    async fn until_phase(&self, number: usize, phases: &[Phase]) -> Phase {
        let reached = self.cluster.member(number).node.promotion.wait_for(|state| phases.contains(&state.phase()));
        timeout(TIMEOUT, reached).await.unwrap().phase()
    }
}

/// Returns the settings for connections to the source over a link.
fn client(
    source: &TestMember,
    link: Link,
    user: Option<&'static str>,
) -> impl Fn(&str) -> ClientBuilder + Clone + use<> {
    let port = source.port();
    let connect = move |_| std::future::ready(link.connect(|| port.connect()));
    move |endpoint| {
        let builder = Client::builder([endpoint]).connector(connect.clone());
        match user {
            Some(user) => builder.credentials(user, format!("{user}'s")),
            None => builder,
        }
    }
}

fn is_fenced(source: &TestMember) -> bool {
    source.member.node.view().all_alarms().next().is_some()
}

/// Checks that a promotion was refused with a message that contains `reason`.
#[track_caller]
fn refused_for(result: Result<PromoteResponse, Status>, reason: &str) {
    let status = result.unwrap_err();
    assert!(status.message().contains(reason), "{status:?}");
}
