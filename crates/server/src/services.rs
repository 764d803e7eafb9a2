//! Routes of all gRPC services of a member.

use std::sync::Arc;

use stentor_kv_watch::{KvService, WatchService};
use stentor_node::Node;
use stentor_proto::FILE_DESCRIPTORS;
use stentor_proto::etcdserverpb::auth_server::AuthServer;
use stentor_proto::etcdserverpb::cluster_server::ClusterServer;
use stentor_proto::etcdserverpb::lease_server::LeaseServer;
use stentor_proto::etcdserverpb::maintenance_server::MaintenanceServer;
use stentor_proto::historypb::history_server::HistoryServer;
use stentor_proto::introspectionpb::introspection_server::IntrospectionServer;
use stentor_proto::v3electionpb::election_server::ElectionServer;
use stentor_proto::v3lockpb::lock_server::LockServer;
use stentor_watch::Hub;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

use crate::config::Config;
use crate::coordination::Coordination;
use crate::metrics::Metrics;
use crate::rpc::diagnostics::Diagnostics;
use crate::rpc::history::HistoryService;
use crate::rpc::{AuthService, ClusterService, IntrospectionService, LeaseService, MaintenanceService};

/// Returns the routes of all services, and a handle to set the status of the health service.
pub(crate) fn routes(
    node: &Node,
    config: &Config,
    metrics: &Metrics,
    hub: Arc<Hub>,
    watch: WatchService,
    coordination: Coordination,
    stop: &CancellationToken,
) -> (Routes, HealthReporter) {
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let (Ok(v1), Ok(v1alpha)) = (reflection().build_v1(), reflection().build_v1alpha()) else {
        unreachable!("the generated service descriptors are invalid")
    };
    let limit = config.max_message_bytes();
    // The size of responses is unlimited.
    macro_rules! limited {
        ($server:ident, $service:expr) => {
            $server::new($service).max_decoding_message_size(limit).max_encoding_message_size(usize::MAX)
        };
    }
    let local = || node.local.clone();
    let reads = || node.reads.clone();
    let writes = || node.writes.clone();
    let diagnostics = Diagnostics::new(node, config, metrics);
    let maintenance = MaintenanceService {
        local: local(),
        reads: reads(),
        writes: writes(),
        leadership: node.leadership.clone(),
        maintenance: node.maintenance.clone(),
        snapshot_sent_unix_ms: diagnostics.snapshot_sent_unix_ms.clone(),
    };
    let history = HistoryService { local: local(), reads: reads(), history: node.history.clone() };
    let introspection = IntrospectionService::new(node, hub, diagnostics);
    let lease = LeaseService { local: local(), reads: reads(), leases: node.leases.clone(), stop: stop.clone() };
    let cluster = ClusterService { local: local(), reads: reads(), membership: node.membership.clone() };
    let auth = AuthService { local: local(), reads: reads(), accounts: node.accounts.clone() };
    let routes = Routes::new(health)
        .add_service(limited!(IntrospectionServer, introspection))
        .add_service(limited!(HistoryServer, history))
        .add_service(limited!(LeaseServer, lease))
        .add_service(limited!(ClusterServer, cluster))
        .add_service(limited!(MaintenanceServer, maintenance))
        .add_service(limited!(AuthServer, auth))
        .add_service(limited!(LockServer, coordination.clone()))
        .add_service(limited!(ElectionServer, coordination))
        .add_service(v1)
        .add_service(v1alpha);
    let generated = routes.into_axum_router();
    let kv = KvService::new(local(), reads(), writes(), node.compactor.clone());
    let router = generated.merge(kv.routes()).merge(watch.routes());
    (Routes::from(router), reporter)
}

#[cfg(test)]
mod tests {
    use http::Request;
    use stentor_node::{Disks, Environment, Workers};
    use stentor_proto::grpc::methods::METHODS;
    use tonic::body::Body;
    use tower::ServiceExt as _;

    use crate::config::{self, Command};
    use crate::instance::Instance;

    #[tokio::test(start_paused = true)]
    async fn every_method_of_the_table_has_a_route() {
        let Command::Run { config, .. } = config::load([], []).unwrap() else { panic!("no flags mean to run") };
        let environment = Environment { workers: Workers::Tasks, ..Environment::system() };
        let instance = Instance::new(Disks::new().storage().unwrap(), &config, environment).unwrap();
        let routes = instance.member.routes.clone();
        let is_routed = async |path: &str| {
            let request = Request::post(path).header("content-type", "application/grpc").body(Body::empty()).unwrap();
            let response = routes.clone().into_axum_router().oneshot(request).await.unwrap();
            // The fallback for unknown methods has no message.
            let headers = response.headers();
            headers.get("grpc-status").is_none_or(|status| status != "12") || headers.contains_key("grpc-message")
        };
        assert!(!is_routed("/etcdserverpb.KV/Unknown").await);
        // A relay adds its own service.
        for method in METHODS.iter().filter(|method| method.name != "RelayStatus") {
            assert!(is_routed(method.path).await, "{} has no route", method.path);
        }
        instance.stop_within(std::time::Duration::ZERO).await;
    }
}
