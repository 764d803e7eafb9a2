//! Tests of the command line, the environment and the configuration file.

mod protection;
mod reference;

use std::ffi::OsString;
use std::io::Write as _;

use stentor_node::{AutoCompaction, Quota, TokenKind};

use super::*;

pub(super) fn run(
    args: &[&str],
    env: &[(&str, &str)],
) -> Result<(Config, Vec<String>), ConfigError> {
    let args = args.iter().map(OsString::from);
    let env = env.iter().map(|(name, value)| (name.into(), value.into()));
    match load(args, env)? {
        ServerCommand::Run { config, warnings } => Ok((*config, warnings)),
        other => panic!("{other:?} instead of a run"),
    }
}

pub(super) fn ok(args: &[&str]) -> Config {
    run(args, &[]).unwrap().0
}

pub(super) fn error(args: &[&str]) -> ConfigError {
    let error = run(args, &[]).unwrap_err();
    assert!(
        !error.to_string().contains('\n'),
        "more than one line: {error}"
    );
    error
}

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

pub(super) fn run_file(
    text: &str,
    args: &[&str],
    env: &[(&str, &str)],
) -> Result<(Config, Vec<String>), ConfigError> {
    let file = file(text);
    let path = file.path().to_str().unwrap();
    run(&[args, &["--config-file", path]].concat(), env)
}

#[test]
fn defaults_match_etcd() {
    let config = ok(&[]);
    assert_eq!(config.node.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(
        config.listen_client_urls[0].as_str(),
        "http://localhost:2379"
    );
    assert_eq!(
        config.node.advertise_client_urls[0].as_str(),
        "http://localhost:2379"
    );
    assert_eq!(
        config.node.initial_advertise_peer_urls[0].as_str(),
        "http://localhost:2380"
    );

    assert_eq!(config.node.quota, Quota::Bytes(8 << 30));
    assert_eq!(config.node.max_txn_ops, 128);
    assert_eq!(config.node.max_request_bytes, 1_572_864);
    assert_eq!(config.max_concurrent_streams, u32::MAX);
    assert_eq!(config.node.auto_compaction, AutoCompaction::Off);
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_secs(600)
    );
    assert_eq!(config.slow_watcher_time, Duration::from_secs(10));
    assert_eq!(config.node.election_timeout, Duration::from_secs(1));
    assert_eq!(config.keepalive.interval, Some(Duration::from_secs(7200)));
    assert_eq!(config.log.outputs, [LogOutput::Stderr]);
    assert_eq!(config.node.cluster_id, None);
}

#[test]
fn flags_have_several_notations() {
    for args in [
        &["--max-txn-ops=7"][..],
        &["--max-txn-ops", "7"],
        &["-max-txn-ops", "7"],
        &["-max-txn-ops=7"],
        &["--max-txn-ops", "9", "--max-txn-ops", "8", "-max-txn-ops=7"],
    ] {
        assert_eq!(ok(args).node.max_txn_ops, 7, "{args:?}");
    }

    assert_eq!(
        ok(&["--quota-backend-bytes", "-1"]).node.quota,
        Quota::Unlimited
    );

    for (args, want) in [
        (&["--unsafe-no-fsync"][..], true),
        (&["-unsafe-no-fsync"], true),
        (&["--unsafe-no-fsync=true"], true),
        (&["--unsafe-no-fsync=false"], false),
        (&["--unsafe-no-fsync", "--unsafe-no-fsync=0"], false),
        (&["--unsafe-no-fsync=F", "--unsafe-no-fsync=T"], true),
    ] {
        assert_eq!(ok(args).node.unsafe_no_fsync, want, "{args:?}");
    }
}

#[test]
fn small_test_values_are_accepted() {
    let config = ok(&[
        "--compaction-batch-limit=10",
        "--heartbeat-interval=29",
        "--election-timeout=271",
        "--watch-progress-notify-interval=100ms",
        "--quota-backend-bytes=53248",
        "--max-concurrent-streams=3",
    ]);
    assert_eq!(config.node.compaction_batch_limit, 10);
    assert_eq!(config.node.election_timeout, Duration::from_millis(271));
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_millis(100)
    );
    assert_eq!(config.node.quota, Quota::Bytes(53_248));
    assert_eq!(config.max_concurrent_streams, 3);
}

#[test]
fn deprecated_flag_names_are_aliases() {
    let config = ok(&["--experimental-watch-progress-notify-interval=5s"]);
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_secs(5)
    );
    let config = ok(&[
        "--experimental-compaction-batch-limit=5",
        "--compaction-batch-limit=6",
    ]);
    assert_eq!(config.node.compaction_batch_limit, 6);
    assert_eq!(error(&["--experimental-data-dir=x"]).exit_code(), 2);
    let (_, warnings) = run(&["--experimental-set-member-localaddr=true"], &[]).unwrap();
    assert_eq!(
        warnings,
        ["--experimental-set-member-localaddr has no effect in this version"]
    );
}

#[test]
fn unparsable_arguments_exit_with_status_2() {
    for (args, part) in [
        (&["--no-such-flag"][..], "--no-such-flag"),
        (&["--no-such-flag=3"], "not defined"),
        (&["extra"], "not a valid flag"),
        (&["--unsafe-no-fsync", "false"], "not a valid flag"),
        (&["gateway"], "command"),
        (&["grpc-proxy", "start"], "stentor relay --source"),
        (&["--quota-backend-bytes=8GBs"], "not a size"),
        (
            &["--heartbeat-interval=1.5ms"],
            "whole number of milliseconds",
        ),
        (&["-"], "not a valid flag"),
        (&["--", "x"], "not a valid flag"),
        (&["--name"], "needs an argument"),
        (&["--max-txn-ops=many"], "integer"),
        (&["--max-txn-ops=-1"], "integer"),
        (&["--max-txn-ops=0"], "out of range"),
        (&["--unsafe-no-fsync=maybe"], "neither true nor false"),
        (&["--grpc-keepalive-interval=5"], "duration"),
        (&["--max-concurrent-streams=4294967296"], "out of range"),
        (&["--log-level=loud"], "--log-level"),
        (&["--metrics=all"], "--metrics"),
        (&["--initial-cluster-state=old"], "--initial-cluster-state"),
        (
            &["--heartbeat-interval=300", "--election-timeout=1000"],
            "5 times",
        ),
        (&["--election-timeout=60000"], "50000"),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            "--advertise-client-urls is required",
        ),
        (
            &[
                "--listen-client-urls=127.0.0.1:1",
                "--advertise-client-urls=http://127.0.0.1:1",
            ],
            "scheme",
        ),
        (
            &["--listen-metrics-urls=http://example.org:1"],
            "IP address",
        ),
        (
            &["--initial-cluster=other=http://127.0.0.1:2380"],
            "does not name this member",
        ),
        (&["--initial-cluster=default"], "NAME=URL"),
        (
            &[
                "--initial-cluster=default=http://localhost:1",
                "--initial-advertise-peer-urls=http://10.0.0.1:1",
            ],
            "resolve to",
        ),
        (
            &[
                "--initial-cluster=default=http://127.0.0.1:1",
                "--initial-advertise-peer-urls=http://127.0.0.1:2",
            ],
            "must be the same",
        ),
        (
            &["--initial-cluster=default=http://127.0.0.1:1,other=http://127.0.0.1:1"],
            "twice",
        ),
        (&["--auto-compaction-retention=soon"], "duration"),
        (
            &[
                "--auto-compaction-mode=revision",
                "--auto-compaction-retention=1h",
            ],
            "number of revisions",
        ),
        (&["--auto-compaction-mode=never"], "periodic nor revision"),
        (&["--feature-gates=NoSuch=maybe"], "NoSuch"),
        (&["--cluster-id=0"], "id"),
        (&["--config-file=/no/such/file"], "/no/such/file"),
    ] {
        let error = error(args);
        assert!(error.to_string().contains(part), "{args:?}: {error}");
        assert_eq!(error.exit_code(), 2, "{args:?}");
    }
}

#[test]
fn unsafe_settings_exit_with_status_1() {
    for args in [
        &["--cert-file=a"][..],
        &["--key-file=a"],
        &["--trusted-ca-file=a"],
        &["--client-cert-auth"],
        &["--client-crl-file=a"],
        &["--peer-cert-file=a"],
        &["--peer-key-file=a"],
        &["--peer-trusted-ca-file=a"],
        &["--peer-client-cert-auth=true"],
        &[
            "--listen-client-urls=https://127.0.0.1:1",
            "--advertise-client-urls=https://127.0.0.1:1",
        ],
        &["--listen-metrics-urls=https://127.0.0.1:1"],
        &["--listen-peer-urls=https://127.0.0.1:1"],
        &["--initial-advertise-peer-urls=https://127.0.0.1:1"],
    ] {
        let error = error(args);
        assert_eq!(error.exit_code(), 1, "{args:?}: {error}");
    }

    // These flags have no effect if they are disabled.
    ok(&[
        "--client-cert-auth=false",
        "--auto-tls=false",
        "--cert-file=",
        "--auth-token=simple",
        "--proxy=off",
    ]);
}

#[test]
fn settings_of_tokens_are_checked() {
    assert_eq!(
        ok(&["--auth-token-ttl=7"]).node.tokens,
        TokenKind::Simple(Duration::from_secs(7))
    );
    for args in [
        &["--auth-token=other"][..],
        &["--auth-token=jwt"],
        &["--auth-token=jwt,sign-method=HS256"],
        &["--auth-token=jwt,sign-method=HS256,priv-key=/missing"],
        &["--auth-token=jwt,sign-method=RS256,pub-key=/missing,priv-key=/missing"],
        &["--bcrypt-cost=3"],
        &["--bcrypt-cost=32"],
    ] {
        assert_eq!(error(args).exit_code(), 2, "{args:?}");
    }
}

#[cfg(feature = "jwt")]
#[test]
fn signed_tokens_use_the_keys_in_files() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("secret");
    std::fs::write(&key, "a secret").unwrap();
    let flag = format!(
        "--auth-token=jwt,sign-method=HS512,priv-key={},ttl=1m30s,aud=a,other=1",
        key.display()
    );

    let (config, warnings) = run(&[&flag], &[]).unwrap();
    let TokenKind::Jwt(settings) = config.node.tokens else {
        panic!("{:?}", config.node.tokens)
    };
    assert_eq!(
        (&*settings.sign_method, settings.ttl),
        ("HS512", Duration::from_secs(90))
    );
    assert_eq!(settings.audience.as_deref(), Some("a"));
    assert!(run(&[&flag.replace("aud=a", "aud=")], &[]).is_err());
    assert!(
        warnings.len() == 1 && warnings[0].contains("other"),
        "{warnings:?}"
    );
    assert!(!format!("{settings:?}").contains("secret"));
}

#[test]
fn a_cluster_of_one_is_fine() {
    let config = ok(&[
        "--name=m",
        "--initial-cluster=m=http://127.0.0.1:1,m=http://127.0.0.1:2",
        "--initial-cluster-state=existing",
    ]);
    let urls: Vec<_> = config
        .node
        .initial_advertise_peer_urls
        .iter()
        .map(Url::as_str)
        .collect();
    assert_eq!(urls, ["http://127.0.0.1:1", "http://127.0.0.1:2"]);
    assert_eq!(config.initial_cluster_state, InitialClusterState::Existing);
    assert_eq!(config.data_dir, PathBuf::from("m.etcd"));
}

#[test]
fn the_members_of_a_cluster_are_read_by_name() {
    let config = ok(&[
        "--name=b",
        "--initial-cluster=c=http://c:1,b=http://b:1,c=http://c:2",
        "--max-learners=3",
    ]);

    let found: Vec<_> = config
        .node
        .initial_cluster
        .iter()
        .map(|(name, urls)| (&name[..], urls.iter().map(Url::as_str).collect()))
        .collect();
    assert_eq!(
        found,
        [
            ("b", vec!["http://b:1"]),
            ("c", vec!["http://c:1", "http://c:2"])
        ]
    );

    assert_eq!(
        config.node.initial_advertise_peer_urls[0].as_str(),
        "http://b:1"
    );
    assert_eq!(
        (
            &config.node.initial_cluster_token[..],
            config.node.max_learners
        ),
        ("etcd-cluster", 3)
    );
    assert!(config.node.strict_reconfig_check && !config.needs_peer_sockets);
}

#[test]
fn ignored_flags_are_named_once() {
    let (_, warnings) = run(
        &[
            "--max-wals=1",
            "--max-wals=2",
            "--logger=zap",
            "--socket-reuse-port",
        ],
        &[],
    )
    .unwrap();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    assert!(
        warnings
            .iter()
            .any(|warning| warning.contains("--max-wals"))
    );
    assert_eq!(
        run(&["--max-txn-ops=1"], &[]).unwrap().1,
        Vec::<String>::new()
    );
}

#[test]
fn parses_cors_origins_and_host_whitelists() {
    use stentor_transport::HostCheck;
    let rules = ok(&["--cors=", "--host-whitelist="]).browser_rules;
    assert_eq!(rules, ok(&[]).browser_rules);
    assert_eq!(
        (
            rules.origins.len(),
            rules.allows_any_origin,
            rules.host_check
        ),
        (0, false, HostCheck::Browsers)
    );

    let (open, warnings) = run(&["--cors=http://a:1,*", "--host-whitelist=*"], &[]).unwrap();
    let rules = open.browser_rules;
    assert_eq!(
        (rules.allows_any_origin, rules.host_check, warnings.len()),
        (true, HostCheck::Nobody, 2)
    );

    let rules = ok(&[
        "--cors=http://A.example,https://b:1/",
        "--host-whitelist=a.example, b",
    ])
    .browser_rules;
    assert_eq!(rules.origins, ["http://a.example:80", "https://b:1"]);
    assert_eq!(rules.hosts[..2], ["a.example", "b"]);

    for bad in ["a.example", "ftp://a", "http://a/path"] {
        let ConfigError::Usage(text) = run(&[&format!("--cors={bad}")], &[]).unwrap_err() else {
            panic!("{bad}")
        };
        assert!(text.contains(bad) && text.contains("http://HOST"), "{text}");
    }
}

#[test]
fn unsafe_settings_are_logged() {
    for (flag, says) in [
        ("--unsafe-no-fsync", "lost if the machine fails"),
        (
            "--strict-reconfig-check=false",
            "costs the cluster its quorum",
        ),
    ] {
        let (_, warnings) = run(&[flag], &[]).unwrap();
        assert!(
            warnings.len() == 1 && warnings[0].starts_with(flag) && warnings[0].contains(says),
            "{warnings:?}"
        );
    }
    let safe = ["--unsafe-no-fsync=false", "--strict-reconfig-check"];
    assert_eq!(run(&safe, &[]).unwrap().1, Vec::<String>::new());
}

#[test]
fn flags_of_the_replicated_log_act() {
    let args = [
        "--snapshot-count=10",
        "--snapshot-catchup-entries=11",
        "--heartbeat-interval=29",
        "--election-timeout=271",
    ];
    let (config, warnings) = run(&args, &[]).unwrap();
    assert_eq!(config.node.election_timeout, Duration::from_millis(271));
    assert_eq!(config.node.heartbeat_interval, Duration::from_millis(29));
    assert_eq!(
        (
            config.node.snapshot_count,
            config.node.snapshot_catchup_entries
        ),
        (10, 11)
    );
    assert_eq!(config.wal_dir, config.data_dir.join("member/log"));
    assert_eq!(ok(&["--wal-dir=/fast"]).wal_dir, PathBuf::from("/fast"));
    assert_eq!(warnings, Vec::<String>::new());
}

#[test]
fn journald_output_falls_back_to_stderr() {
    let (config, warnings) = run(&["--log-outputs=systemd/journal"], &[]).unwrap();
    assert_eq!(config.log.outputs, [LogOutput::Stderr]);
    assert!(
        warnings.len() == 1 && warnings[0].contains("systemd/journal"),
        "{warnings:?}"
    );
}

#[test]
fn every_flag_of_the_table_parses() {
    // An empty --cert-dir, --journal or --initial-root-password-file is refused.
    let excluded = [
        flags::CERT_DIR,
        flags::CONFIG_FILE,
        flags::INITIAL_ROOT_PASSWORD_FILE,
        flags::JOURNAL,
        flags::JOURNAL_CLUSTER,
    ]
    .map(flags::Flag::untyped);

    for flag in flags::all().filter(|flag| !excluded.contains(flag)) {
        let mut args = vec![format!("--{flag}={}", flag.default)];
        if flag == flags::LISTEN_CLIENT_URLS.untyped() {
            args.push("--advertise-client-urls=http://localhost:2379".into());
        }
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        ok(&args);
    }
}

#[test]
fn flags_override_stentor_and_etcd_variables() {
    let etcd = ("ETCD_NAME", "etcd");
    let stentor = ("STENTOR_NAME", "stentor");
    assert_eq!(run(&[], &[etcd]).unwrap().0.node.name, "etcd");
    assert_eq!(run(&[], &[stentor, etcd]).unwrap().0.node.name, "stentor");
    assert_eq!(
        run(&["--name=flag"], &[stentor, etcd]).unwrap().0.node.name,
        "flag"
    );
    assert_eq!(
        run(&[], &[("ETCD_NAME", "")]).unwrap().0.node.name,
        "default"
    );

    let (config, _) = run(&[], &[("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT", "3")]).unwrap();
    assert_eq!(config.node.compaction_batch_limit, 3);
    let (config, _) = run(
        &[],
        &[("STENTOR_CLUSTER_ID", "0xff"), ("STENTOR_MEMBER_ID", "5")],
    )
    .unwrap();
    assert_eq!(
        (config.node.cluster_id, config.node.member_id),
        (Some(255), Some(5))
    );
}

#[test]
fn own_flags_have_only_stentor_variables() {
    assert!(flags::all().all(|flag| !flag.name.starts_with("stentor")));
    assert!(
        run(&[], &[("STENTOR_AUDIT_LOG", "a")])
            .unwrap()
            .0
            .audit
            .is_some()
    );
    let (config, warnings) = run(&[], &[("ETCD_SNAPSHOT_DIR", "a")]).unwrap();
    assert!(config.snapshots.is_none());
    assert!(
        warnings[0].ends_with("; did you mean STENTOR_SNAPSHOT_DIR?"),
        "{warnings:?}"
    );
}

#[test]
fn unrelated_variables_only_warn() {
    let env = [
        ("ETCD_NO_SUCH", "1"),
        ("STENTOR_IMAGE", "stentor:1"),
        ("ETCDCTL_API", "3"),
        ("HOME", ""),
    ];
    let (_, warnings) = run(&[], &env).unwrap();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(warnings[0].contains("ETCD_NO_SUCH") && warnings[1].contains("STENTOR_IMAGE"));
    let error = run(&[], &[("ETCD_MAX_TXN_OPS", "many")]).unwrap_err();
    assert!(error.to_string().contains("ETCD_MAX_TXN_OPS"), "{error}");
    assert_eq!(
        run(&[], &[("ETCD_CERT_FILE", "a")])
            .unwrap_err()
            .exit_code(),
        1
    );
}

#[test]
fn misspelled_flags_get_a_suggestion() {
    for (flag, meant) in [
        ("--data-dri=a", "; did you mean --data-dir?"),
        ("--datadir=a", "; did you mean --data-dir?"),
        (
            "--listen-clients-urls=a",
            "; did you mean --listen-client-urls?",
        ),
        ("--no-such-thing", "(see --help)"),
    ] {
        let error = error(&[flag]).to_string();
        assert!(error.ends_with(meant), "{flag}: {error}");
    }

    let (_, warnings) = run(&[], &[("ETCD_DATADIR", "a"), ("ETCD_VERSION", "1")]).unwrap();
    assert!(
        warnings[0].ends_with("ETCD_DATADIR; did you mean ETCD_DATA_DIR?"),
        "{warnings:?}"
    );
    assert!(warnings[1].ends_with("ETCD_VERSION"), "{warnings:?}");

    let refusal = run(&[], &[("STENTOR_MEMORY_BYTE", "1")]).unwrap_err();
    assert!(
        refusal
            .to_string()
            .ends_with("; did you mean STENTOR_MEMORY_BYTES?"),
        "{refusal}"
    );

    let (_, warnings) = run_file("data-dri: a", &[], &[]).unwrap();
    assert!(
        warnings[0].ends_with("; did you mean data-dir?"),
        "{warnings:?}"
    );

    let error = run_file("cert-dri: a", &[], &[]).unwrap_err().to_string();
    assert!(error.ends_with("; did you mean cert-dir?"), "{error}");
    assert!(run_file("stentor-cert-dir: a", &[], &[]).is_err());
}

#[test]
fn a_config_file_replaces_flags_and_variables() {
    let text = "name: from-file\nlisten-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\n\
                advertise-client-urls: http://127.0.0.1:1\nwatch-progress-notify-interval: 5000000000\n\
                grpc-keepalive-interval: 3s\nunsafe-no-fsync: true\nquota-backend-bytes: 53248\n\
                heartbeat-interval: 50\nauto-compaction-retention: 5m\nlog-outputs: [stderr, /tmp/x.log]\n\
                client-transport-security:\n  cert-file: ''\n  client-cert-auth: false\n\
                peer-transport-security:\n  auto-tls: false\n";
    let (config, warnings) = run_file(
        text,
        &["--max-txn-ops=1", "--name=flag"],
        &[("ETCD_MAX_REQUEST_BYTES", "1"), ("ETCD_X", "1")],
    )
    .unwrap();

    assert_eq!(config.node.name, "from-file");
    assert_eq!(
        (config.node.max_txn_ops, config.node.max_request_bytes),
        (128, 1_572_864)
    );
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_secs(5)
    );
    assert_eq!(config.keepalive.interval, Some(Duration::from_secs(3)));
    assert!(config.node.unsafe_no_fsync);
    assert_eq!(config.node.quota, Quota::Bytes(53_248));
    assert_eq!(
        config.node.auto_compaction,
        AutoCompaction::Periodic(Duration::from_secs(300))
    );
    assert_eq!(
        config.log.outputs,
        [LogOutput::Stderr, LogOutput::File("/tmp/x.log".into())]
    );
    assert_eq!(config.node.heartbeat_interval, Duration::from_millis(50));

    assert!(
        warnings.len() == 3 && warnings[1].ends_with("or use STENTOR_NAME"),
        "{warnings:?}"
    );
    assert_eq!(
        run_file(text, &[], &[("STENTOR_NAME", "own")])
            .unwrap()
            .0
            .node
            .name,
        "own"
    );

    let by_variable = file("name: by-variable");
    let path = by_variable.path().to_str().unwrap();
    assert_eq!(
        run(&[], &[("ETCD_CONFIG_FILE", path)]).unwrap().0.node.name,
        "by-variable"
    );
    assert_eq!(run_file("", &[], &[]).unwrap().0.node.name, "default");

    // On the command line, this flag requires --advertise-client-urls.
    let (config, _) = run_file("listen-client-urls: http://0.0.0.0:2379", &[], &[]).unwrap();
    assert_eq!(
        config.node.advertise_client_urls,
        ok(&[]).node.advertise_client_urls
    );
}

#[test]
fn the_schema_of_etcd_is_accepted_and_other_keys_are_reported() {
    let text = "Name: k3s\nsocket-options: {reuse-address: true, reuse-port: true}\nproxy: off\n\
                listen-peer-urls:\nlisten-client-urls: ''\ninitial-cluster-token:\ncompaction-batch-limit: 0\n\
                quota-backend-bytes: 8.589934592e+09\nexperimental-snapshot-catch-up-entries: 9\n\
                discovery-config: {dial-timeout: 2000000000, endpoints: null, secure: {cert: a}, auth: {}}\n\
                grpc-additional-server-options: null\nno-such: {a: [1]}\n\
                client-transport-security: {skip-client-san-verification: true, name: x}\n\
                peer-transport-security: {auto-tls: true}\n";
    let (config, warnings) = run_file(text, &[], &[]).unwrap();
    let default = ok(&[]);

    assert_eq!(
        (
            &*config.node.name,
            config.node.quota,
            config.node.snapshot_catchup_entries
        ),
        ("k3s", Quota::Bytes(8 << 30), 9)
    );
    assert_eq!(config.listen_client_urls, default.listen_client_urls);
    assert_eq!(
        config.node.initial_cluster_token,
        default.node.initial_cluster_token
    );
    assert!(config.peer_tls.unwrap().compares_addresses);

    let unknown: Vec<_> = warnings
        .iter()
        .filter_map(|line| line.split_once("unknown key ")?.1.split(' ').next())
        .collect();
    assert!(
        unknown.len() == 2 && unknown.contains(&"\"name\"") && unknown.contains(&"\"no-such\""),
        "{warnings:?}"
    );
}

#[test]
fn sizes_and_times_have_units_in_every_source() {
    let settings = [
        ("quota-backend-bytes", "8GB"),
        ("max-request-bytes", "2MiB"),
        ("history-retention", "7d"),
        ("auto-compaction-retention", "1w"),
        ("election-timeout", "2s"),
        ("auth-token-ttl", "1h"),
        ("max-txn-ops", "0x1_00"),
    ];

    let flags = settings.map(|(name, value)| format!("--{name}={value}"));
    let names = settings.map(|(name, _)| args::variable(flags::find(name).unwrap(), args::STENTOR));
    let variables: Vec<_> = names
        .iter()
        .zip(settings)
        .map(|(name, (_, value))| (name.as_str(), value))
        .collect();
    let text = settings
        .map(|(name, value)| format!("{name}: {value}\n"))
        .concat();

    let week = Duration::from_secs(7 * 86_400);
    for loaded in [
        run(&flags.each_ref().map(String::as_str), &[]),
        run(&[], &variables),
        run_file(&text, &[], &[]),
    ] {
        let (config, _) = loaded.unwrap();
        assert_eq!(
            (config.node.quota, config.node.max_request_bytes),
            (Quota::Bytes(8_000_000_000), 2 << 20)
        );
        assert_eq!(config.node.history_retention.unwrap().age, week);
        assert_eq!(config.node.auto_compaction, AutoCompaction::Periodic(week));
        assert_eq!(
            (config.node.election_timeout, config.node.max_txn_ops),
            (Duration::from_secs(2), 256)
        );
        assert_eq!(
            config.node.tokens,
            TokenKind::Simple(Duration::from_secs(3600))
        );
    }
}

#[test]
fn invalid_config_files_are_refused() {
    for (text, code) in [
        ("history-retention: 3600", 2),
        ("discovery-config:\n  endpoints: [a]", 1),
        ("name: [", 2),
        ("- name", 2),
        ("max-txn-ops: many", 2),
        ("client-transport-security: 3", 2),
        ("config-file: other.yaml", 2),
        ("client-transport-security:\n  cert-file: a", 1),
        ("client-transport-security:\n  client-cert-auth: true", 1),
        ("peer-transport-security:\n  trusted-ca-file: a", 1),
        ("peer-transport-security:\n  allowed-cn: a", 1),
    ] {
        let error = run_file(text, &[], &[]).unwrap_err();
        assert_eq!(error.exit_code(), code, "{text}: {error}");
        assert!(!error.to_string().contains('\n'), "{error}");
    }
}

#[test]
fn retention_is_hours_durations_or_a_count() {
    for (args, want) in [
        (
            &["--auto-compaction-retention=2"][..],
            AutoCompaction::Periodic(Duration::from_secs(7200)),
        ),
        (
            &["--auto-compaction-retention=90s"],
            AutoCompaction::Periodic(Duration::from_secs(90)),
        ),
        (&["--auto-compaction-retention=0s"], AutoCompaction::Off),
        (&["--auto-compaction-retention="], AutoCompaction::Off),
        (
            &[
                "--auto-compaction-mode=revision",
                "--auto-compaction-retention=0",
            ],
            AutoCompaction::Off,
        ),
        (
            &[
                "--auto-compaction-mode=revision",
                "--auto-compaction-retention=9",
            ],
            AutoCompaction::Revisions(9),
        ),
    ] {
        assert_eq!(ok(args).node.auto_compaction, want, "{args:?}");
    }
}

#[test]
fn progress_interval_has_a_minimum() {
    let (config, warnings) = run(&["--watch-progress-notify-interval=1ms"], &[]).unwrap();
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_millis(100)
    );
    assert_eq!(warnings.len(), 1);
}

#[test]
fn version_and_help_take_precedence() {
    let command = |args: &[&str]| load(args.iter().map(OsString::from), []).unwrap();
    assert!(
        matches!(command(&["--version"]), ServerCommand::Print(text) if text == crate::version::text())
    );
    assert!(
        matches!(command(&["--cert-file=a", "-version"]), ServerCommand::Print(text) if text == crate::version::text())
    );
    assert!(matches!(
        command(&["--version=false"]),
        ServerCommand::Run { .. }
    ));

    assert!(matches!(
        command(&["salvage", "--data-dir=d"]),
        ServerCommand::Salvage {
            is_forced: false,
            ..
        }
    ));
    assert!(matches!(
        command(&["salvage", "--force"]),
        ServerCommand::Salvage {
            is_forced: true,
            ..
        }
    ));
    assert!(
        matches!(command(&["salvage", "-h"]), ServerCommand::Print(text) if text.contains("--force"))
    );

    for args in [&["--help"][..], &["-h"], &["--name", "x", "-help"]] {
        let ServerCommand::Print(text) = command(args) else {
            panic!("no help for {args:?}")
        };
        assert_eq!(text, help::text());
    }
}

#[test]
fn the_help_of_a_relay_describes_only_its_own_flags() {
    let ServerCommand::Print(text) = load(["relay", "--help"].map(OsString::from), []).unwrap()
    else {
        panic!("no help")
    };
    assert!(text.contains("\n  --source-user\n"), "{text}");
    assert!(!text.contains("--initial-cluster"), "{text}");
}

#[test]
fn help_lists_only_the_flags_that_have_an_effect() {
    let text = help::text();
    let listed: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("  --")?.split(' ').next())
        .collect();

    for flag in flags::all() {
        let has_effect = flag.effect == flags::Effect::Acts;
        assert_eq!(listed.contains(&flag.name), has_effect, "{}", flag.name);
    }
    assert!(!text.contains(":\n\n"), "a section is empty: {text}");
}

#[test]
fn the_url_of_the_console_is_one_that_a_browser_can_open() {
    let url = |flags: &str| {
        Config::from_flags(&flags.split(' ').collect::<Vec<_>>())
            .unwrap()
            .console_url()
    };
    let advertised = "--advertise-client-urls=http://db.example:1";

    for (flags, expected) in [
        (
            "--listen-client-urls=unix://a.sock,http://[::1]:1",
            Some("http://[::1]:1/ui/"),
        ),
        (
            "--listen-client-urls=http://0.0.0.0:1",
            Some("http://db.example:1/ui/"),
        ),
        (
            "--listen-client-http-urls=http://0.0.0.0:2",
            Some("http://localhost:2/ui/"),
        ),
        ("--listen-client-urls=unix://a.sock", None),
        ("--ui=false", None),
        ("--enable-grpc-gateway=false", None),
    ] {
        assert_eq!(
            url(&format!("{advertised} {flags}")).as_deref(),
            expected,
            "{flags}"
        );
    }
}

#[cfg(unix)]
#[test]
fn variables_that_are_not_text_are_refused_if_they_are_used() {
    use std::os::unix::ffi::OsStringExt as _;

    let value = OsString::from_vec(b"caf\xe9".to_vec());
    for name in ["ETCD_DATA_DIR", "STENTOR_DATA_DIR", "ETCD_CONFIG_FILE"] {
        let error = load([], [(name.into(), value.clone())]).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("the environment variable {name} is not UTF-8")
        );
    }

    for name in ["OTHER", "ETCD_PORT", "PGPASSWORD"] {
        assert!(load([], [(name.into(), value.clone())]).is_ok(), "{name}");
    }

    if cfg!(feature = "postgres") {
        let args = [OsString::from("--journal=postgres://u@h")];
        assert!(load(args.clone(), [("HOME".into(), value.clone())]).is_ok());

        let error = load(args, [("PGDATABASE".into(), value)]).unwrap_err();
        assert!(error.to_string().contains("PGDATABASE"), "{error}");
    }
}
