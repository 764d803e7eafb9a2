//! Servers inside a program, through the public API alone.

#[path = "../../examples/cluster.rs"]
mod example;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use stentor_harness::ca::Authority;
use stentor_node::{Disks, Environment, Workers};
use stentor_server::client::{self, Client, KeyRange, Tls};
use stentor_server::{ErrorKind, Server, ServerBuilder};
use tokio::time::timeout;

use crate::harness::{TIMEOUT, until};

const QUICK_ELECTIONS: [&str; 2] = ["--heartbeat-interval=29", "--election-timeout=271"];

async fn start(builder: ServerBuilder) -> Server {
    timeout(TIMEOUT, builder.start()).await.unwrap().unwrap()
}

async fn value(client: &Client, key: &'static str) -> Option<String> {
    client
        .get(key)
        .await
        .unwrap()
        .map(|pair| pair.value_str().unwrap().to_owned())
}

/// Returns a socket for other members, and its address.
fn peer_socket() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[test]
fn the_example_of_a_cluster_runs() {
    example::main().unwrap();
}

#[tokio::test]
async fn data_and_the_audit_log_are_written_and_port_0_is_announced() {
    let folder = tempfile::tempdir().unwrap();
    let audit = folder.path().join("audit");
    let data_dir = folder.path().join("data");
    let server = start(
        Server::builder()
            .data_dir(&data_dir)
            .listen("127.0.0.1:0")
            .flags([format!("--audit-log={}", audit.display())]),
    )
    .await;

    let client = Client::connect(server.client_urls()).await.unwrap();
    client.put("by-socket", "1").await.unwrap();
    server.client().put("in-process", "2").await.unwrap();
    let second = Server::builder().data_dir(&data_dir).start().await;
    assert_eq!(second.unwrap_err().kind(), ErrorKind::InUse);

    let announced = async {
        while client.member_list().await.unwrap()[0].client_urls != server.client_urls() {}
    };
    timeout(TIMEOUT, announced).await.unwrap();
    server.shutdown().await.unwrap();

    let audit = fs::read_to_string(audit).unwrap();
    assert!(
        audit.contains("by-socket") && audit.contains("in-process"),
        "{audit}"
    );

    let restarted = start(Server::builder().data_dir(&data_dir)).await;
    assert_eq!(value(&restarted.client(), "in-process").await.unwrap(), "2");
}

fn spawn_on(disks: &Disks, environment: Environment) -> Server {
    Server::builder()
        .spawn_task(disks.clone(), Default::default(), environment)
        .unwrap()
}

#[tokio::test]
async fn a_server_can_be_stopped_while_it_opens_a_large_store() {
    let disks = Disks::new();
    let environment = Environment {
        workers: Workers::Tasks,
        ..Environment::system()
    };
    let server = spawn_on(&disks, environment.clone());
    server.ready().await.unwrap();

    for _ in 0..6 {
        server
            .client()
            .put("large", vec![7; 1_000_000])
            .await
            .unwrap();
    }
    server.node().unwrap().store().flush().unwrap();
    server.shutdown().await.unwrap();

    // The server's task first runs after the call of `shutdown`. Only a member with an open store needs random numbers.
    let random = Arc::new(|| -> u64 { panic!("the store was opened") });
    let environment = Environment {
        random,
        ..environment
    };
    spawn_on(&disks, environment).shutdown().await.unwrap();
}

fn file_names(store: &Path) -> BTreeSet<OsString> {
    fs::read_dir(store)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect()
}

#[tokio::test]
async fn the_directory_of_a_store_is_refused_and_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    start(Server::builder().data_dir(folder.path()))
        .await
        .shutdown()
        .await
        .unwrap();

    // The store has the same files as a directory of `stentor-watch`.
    let store = folder.path().join("member/store");
    let before = file_names(&store);

    let error = Server::builder()
        .data_dir(&store)
        .start()
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Settings, "{error}");
    assert_eq!(file_names(&store), before);
}

#[tokio::test]
async fn a_first_start_does_not_listen_for_an_earlier_cluster() {
    let (listener, _) = peer_socket();
    let never = ["--heartbeat-interval=5000", "--election-timeout=50000"];
    let builder = Server::builder().in_memory().peer_listener(listener);
    start(builder.flags(never)).await.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_invalid_source_is_reported_once() {
    let error = Server::builder()
        .in_memory()
        .relay(["ftp://127.0.0.1:1"])
        .start()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("ftp://127.0.0.1:1"), "{error}");
    assert!(std::error::Error::source(&error).is_none(), "{error}");
}

async fn assert_cannot_connect(builder: client::ClientBuilder) {
    builder
        .call_timeout(Duration::from_millis(300))
        .connect()
        .await
        .unwrap_err();
}

#[tokio::test]
async fn sockets_need_certificates_and_all_clients_need_a_login() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let ca = authority.write(folder.path(), "ca");
    let own = authority
        .sign("own", &["127.0.0.1"])
        .write(folder.path(), "own");
    let flags = [
        format!("--cert-file={}", own.certificate.display()),
        format!("--key-file={}", own.key.display()),
        format!("--trusted-ca-file={}", ca.display()),
        "--client-cert-auth".to_owned(),
        "--bcrypt-cost=4".to_owned(),
    ];

    let builder = Server::builder().in_memory().flags(&flags);
    let unencrypted = builder.listen("127.0.0.1:0").spawn();
    assert_eq!(unencrypted.unwrap_err().kind(), ErrorKind::Settings);

    let builder = Server::builder().in_memory().flags(&flags);
    let server = start(builder.listen("https://127.0.0.1:0")).await;
    let urls = server.client_urls();
    assert_cannot_connect(Client::builder([urls[0].replace("https", "http")])).await;
    assert_cannot_connect(Client::builder(&urls).tls(Tls::new().ca_file(&ca))).await;

    let tls = Tls::new()
        .ca_file(&ca)
        .identity_files(&own.certificate, &own.key);
    Client::builder(&urls)
        .tls(tls)
        .connect()
        .await
        .unwrap()
        .put("k", "v")
        .await
        .unwrap();

    let anonymous = server.client();
    anonymous.user_add("root", "secret").await.unwrap();
    anonymous.user_grant_role("root", "root").await.unwrap();
    anonymous.auth_enable().await.unwrap();
    anonymous.get("k").await.unwrap_err();
    assert_eq!(
        value(
            &server
                .client_builder()
                .credentials("root", "secret")
                .build()
                .unwrap(),
            "k"
        )
        .await
        .unwrap(),
        "v"
    );
    server.shutdown().await.unwrap();
}

fn with_log_level() -> ServerBuilder {
    Server::builder()
        .in_memory()
        .flags(["--log-level", "debug"])
}

#[tokio::test]
async fn a_setting_without_effect_is_refused_unless_warnings_are_allowed() {
    let refused = with_log_level().spawn().unwrap_err();
    assert!(
        refused.kind() == ErrorKind::Settings && refused.to_string().contains("--log-level"),
        "{refused}"
    );

    start(with_log_level().allow_warnings())
        .await
        .shutdown()
        .await
        .unwrap();

    let with_empty_path = Server::builder().in_memory().data_dir("");
    assert_eq!(
        with_empty_path.spawn().unwrap_err().kind(),
        ErrorKind::Settings
    );
}

#[tokio::test]
async fn damage_reaches_the_program() {
    let folder = tempfile::tempdir().unwrap();
    let builder = || Server::builder().data_dir(folder.path());
    start(builder()).await.shutdown().await.unwrap();
    fs::remove_dir_all(folder.path().join("member/store")).unwrap();
    let server = builder().spawn().unwrap();
    let error = server.stopped().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Damaged && error.to_string().contains("stentor salvage"),
        "{error}"
    );
    assert_eq!(
        server.shutdown().await.unwrap_err().kind(),
        ErrorKind::Damaged
    );
}

/// Configures a member in memory. `members` has the names and peer addresses of its cluster.
fn member_of(members: &[(&str, String)], name: &str) -> ServerBuilder {
    let builder = Server::builder()
        .in_memory()
        .name(name)
        .initial_cluster(members.to_vec());
    // Otherwise the members must have been connected for five seconds before each change.
    builder
        .flags(QUICK_ELECTIONS)
        .flags(["--strict-reconfig-check=false"])
        .allow_warnings()
}

#[tokio::test]
async fn members_in_memory_join_get_their_data_back_and_leave() {
    let [(a, a_address), (b, b_address), (c, c_address)] = [(); 3].map(|()| peer_socket());
    let members = [("a", a_address), ("b", b_address), ("c", c_address)];

    let (a, _b) = tokio::join!(
        start(member_of(&members[..2], "a").peer_listener(a)),
        start(member_of(&members[..2], "b").peer_listener(b))
    );
    let client = a.client();
    client.put("k", "v").await.unwrap();

    let id = client
        .member_add([format!("http://{}", members[2].1)])
        .await
        .unwrap()
        .member
        .id;
    let c = start(member_of(&members, "c").peer_listener(c).join_existing()).await;
    let has_started = async {
        while client
            .member_list()
            .await
            .unwrap()
            .iter()
            .any(|member| member.client_urls.is_empty())
        {}
    };
    timeout(TIMEOUT, has_started).await.unwrap();
    c.shutdown().await.unwrap();

    let c = start(member_of(&members, "c")).await;
    assert_eq!(value(&c.client(), "k").await.unwrap(), "v");
    client.member_remove(id).await.unwrap();
    timeout(TIMEOUT, c.stopped()).await.unwrap().unwrap();
    assert_eq!(c.ready().await.unwrap_err().kind(), ErrorKind::Removed);
}

/// Counts the threads and files of a process in which no other test runs.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn nothing_is_left_however_a_server_ends() {
    const FOLDER: &str = "STENTOR_TEST_EMBEDDING_FOLDER";
    if let Some(folder) = std::env::var_os(FOLDER) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        return runtime.block_on(end_in_all_ways(Path::new(&folder)));
    }

    let folder = tempfile::tempdir().unwrap();
    let ended = Command::new(std::env::current_exe().unwrap())
        .args([
            "embedding::nothing_is_left_however_a_server_ends",
            "--exact",
            "--nocapture",
        ])
        .env(FOLDER, folder.path())
        // The server would refuse this if it read its environment.
        .env("ETCD_MAX_TXN_OPS", "many")
        .output()
        .unwrap();

    assert!(
        ended.status.success(),
        "{}",
        String::from_utf8_lossy(&ended.stderr)
    );
    assert!(folder.path().join("data").exists());
}

fn with_audit_and_history(folder: &Path) -> ServerBuilder {
    let audit = format!("--audit-log={}", folder.join("audit").display());
    Server::builder()
        .data_dir(folder.join("data"))
        .flags([&audit, "--history-retention=1h"])
}

async fn end_in_all_ways(folder: &Path) {
    // RocksDB's threads and their descriptors outlive the stores.
    start(Server::builder().data_dir(folder.join("first")))
        .await
        .shutdown()
        .await
        .unwrap();
    let before = resources();
    let settings = process_settings();

    let server = start(with_audit_and_history(folder).listen("127.0.0.1:0")).await;
    let relay = start(
        Server::builder()
            .data_dir(folder.join("relay"))
            .relay(server.client_urls()),
    )
    .await;
    let client = server.client();
    let address = server.client_urls()[0].replace("http://", "");
    let mut events = relay
        .client()
        .watch(KeyRange::prefix("k"))
        .await
        .unwrap()
        .into_events();
    client.put("k", "1").await.unwrap();
    events.next().await.unwrap().unwrap();
    assert_eq!(process_settings(), settings);

    relay.shutdown().await.unwrap();
    server.shutdown().await.unwrap();
    TcpStream::connect(address).unwrap_err();
    assert_nothing_is_left(&before, "shutdown").await;
    client
        .with_call_timeout(Duration::from_millis(50))
        .get("k")
        .await
        .unwrap_err();

    let server = start(with_audit_and_history(folder)).await;
    server.client().put("k", "2").await.unwrap();
    drop(server);
    assert_nothing_is_left(&before, "drop").await;

    drop(with_audit_and_history(folder).start().now_or_never());
    assert_nothing_is_left(&before, "a cancelled start").await;
    assert_eq!(
        value(&start(with_audit_and_history(folder)).await.client(), "k")
            .await
            .unwrap(),
        "2"
    );

    let (listener, address) = peer_socket();
    let waiting = Server::builder()
        .data_dir(folder.join("waiting"))
        .peer_listener(listener);
    let waiting = waiting
        .initial_cluster([("default", &*address), ("absent", "127.0.0.1:1")])
        .flags(["--initial-cluster-state=new"])
        .spawn()
        .unwrap();
    until(|| waiting.node().is_some()).await;
    assert!(waiting.ready().now_or_never().is_none());
    waiting.shutdown().await.unwrap();
    assert_nothing_is_left(&before, "waiting for a majority").await;

    Server::builder()
        .data_dir(folder.join("audit"))
        .start()
        .await
        .unwrap_err();
    assert_nothing_is_left(&before, "a failed start").await;
}

/// Checks that the process has the same resources as before, and that the threads of all servers end.
async fn assert_nothing_is_left(before: &BTreeSet<String>, step: &str) {
    assert_eq!(&resources(), before, "{step}");

    // The kernel lists a thread for a moment after it was joined. The test and `main` have one each.
    let have_ended = timeout(TIMEOUT / 2, until(|| threads_outside_rocksdb().len() <= 2)).await;
    assert!(
        have_ended.is_ok(),
        "{step}: {:?}",
        threads_outside_rocksdb()
    );
}

fn threads_outside_rocksdb() -> Vec<String> {
    let mut names = threads();
    names.retain(|name| !name.starts_with("rocksdb"));
    names
}

fn threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
    tasks
        .filter_map(|task| fs::read_to_string(task.path().join("comm")).ok())
        .collect()
}

/// Returns what the descriptors of this process refer to.
fn resources() -> BTreeSet<String> {
    let targets = fs::read_dir("/proc/self/fd")
        .unwrap()
        .flatten()
        .filter_map(|fd| fs::read_link(fd.path()).ok());
    targets.map(|target| target.display().to_string()).collect()
}

/// Returns the umask and the limits of this process.
fn process_settings() -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    status
        .lines()
        .filter(|line| line.starts_with("Umask"))
        .collect::<String>()
        + &fs::read_to_string("/proc/self/limits").unwrap()
}

#[tokio::test]
async fn data_is_private_in_directories_that_are_not() {
    let folder = tempfile::tempdir().unwrap();
    let [data, wal] = ["data", "wal"].map(|name| folder.path().join(name));
    for directory in [&data, &wal] {
        fs::create_dir(directory).unwrap();
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).unwrap();
    }

    let flags = [
        &format!("--wal-dir={}", wal.display()),
        "--history-retention=1h",
    ];
    let server = start(Server::builder().data_dir(&data).flags(flags)).await;
    server.client().put("k", "secret").await.unwrap();
    until(|| data.join("member/history").exists()).await;

    let files = fs::read_dir(&wal).unwrap().map(|file| file.unwrap().path());
    let segments: Vec<_> = files
        .filter(|file| file.extension() == Some("log".as_ref()))
        .collect();
    assert!(!segments.is_empty());
    for path in segments.into_iter().chain([
        data.join("member"),
        data.join("member/store"),
        data.join("member/history"),
    ]) {
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o077,
            0,
            "{}",
            path.display()
        );
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn connections_stay_within_the_share_of_file_descriptors() {
    let server = start(
        Server::builder()
            .in_memory()
            .listen("127.0.0.1:0")
            .max_open_files(400),
    )
    .await;
    let metrics = client::raw::Client::connect_with(Client::builder(server.client_urls()))
        .await
        .unwrap();
    let metrics = String::from_utf8(metrics.metrics().await.unwrap().to_vec()).unwrap();
    // The rest is reserved for files, members and metrics.
    assert!(
        metrics.contains("stentor_connection_limit{from=\"clients\"} 70\n"),
        "{metrics}"
    );
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_relay_without_its_source_says_so() {
    let server = start(Server::builder().in_memory().listen("127.0.0.1:0")).await;
    let relay = start(Server::builder().in_memory().relay(server.client_urls())).await;
    server.shutdown().await.unwrap();
    let client = relay.client().with_call_timeout(Duration::from_millis(500));
    let explained = async {
        while !client
            .get("k")
            .await
            .unwrap_err()
            .to_string()
            .contains("can't reach its source")
        {}
    };
    timeout(TIMEOUT, explained).await.unwrap();
    relay.shutdown().await.unwrap();
}
