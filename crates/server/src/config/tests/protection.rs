//! A setting that protects is applied, or the server doesn't start. What starts etcd still starts.

use super::*;

fn assert_refused(loaded: Result<(Config, Vec<String>), ConfigError>, says: &str) {
    match loaded {
        Ok(_) => panic!("accepted, instead of a refusal with {says:?}"),
        Err(error) => assert!(error.to_string().contains(says), "{error}"),
    }
}

/// Returns a directory with a member's certificate, and the flag that names it.
#[cfg(feature = "tls")]
fn cert_dir() -> (tempfile::TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    stentor_harness::ca::Authority::new()
        .sign(cert_dir::MEMBER_NAME, &["a.example"])
        .write(directory.path(), "tls");
    let flag = format!("--cert-dir={}", directory.path().display());
    (directory, flag)
}

#[cfg(feature = "tls")]
#[test]
fn own_flags_apply_beside_a_configuration_file() {
    let (_directory, cert_dir) = cert_dir();
    let password = file("secret");
    let password = format!("--initial-root-password-file={}", password.path().display());
    let flags = [&cert_dir, &password, "--audit-log=by-flag", "--name=b"];

    let (config, warnings) = run_file("name: a\naudit-log: by-file", &flags, &[]).unwrap();
    assert!(config.root_password.is_some());
    assert!(config.listen_client_urls.iter().all(Url::is_secure));
    assert_eq!(config.audit.unwrap().path, PathBuf::from("by-flag"));
    assert_eq!((config.node.name.as_str(), warnings.len()), ("a", 1));
}

#[test]
fn protection_is_ignored_beside_a_configuration_file_only_where_etcd_does_so() {
    for flag in [
        "--client-crl-file=a",
        "--peer-cert-allowed-cn=a",
        "--auth-token-ttl=1",
    ] {
        let (_, warnings) = run_file("name: a", &[flag], &[]).unwrap();
        assert!(warnings[0].contains("is ignored"), "{warnings:?}");

        let with_own_flag = run_file("name: a", &[flag, "--audit-log=a"], &[]);
        assert_refused(with_own_flag, "can't be combined with a configuration file");
    }
}

#[test]
fn a_relay_uses_all_flags_beside_a_configuration_file() {
    let flags = ["relay", "--auto-tls"];
    let (config, _) = run_file("source: a:1", &flags, &[]).unwrap();
    assert!(config.client_tls.is_some());
}

#[test]
fn a_command_never_changes_another_directory_than_the_named_one() {
    for command in ["init", "salvage"] {
        let loaded = run_file("data-dir: a", &[command, "--data-dir=b"], &[]);
        assert_refused(loaded, "STENTOR_DATA_DIR");
    }
}

#[test]
fn misspelt_variables_prevent_the_start() {
    for name in [
        "STENTOR_CERTDIR",
        "STENTOR_CERTS_DIR",
        "STENTOR_CRET_DIR",
        "STENTOR_CERT_DIRECTORY",
        "STENTOR_TLS_DIR",
        "STENTOR_ROOT_PASSWORD",
        "STENTOR_ROOT_PASWORD_FILE",
        "STENTOR_INITAL_ROOT_PASSWORD_FILE",
        "STENTOR_TRUSTED_CA",
        "STENTOR_AUDITLOG",
        "STENTOR_CONFIG",
        "STENTOR_DATADIR",
        "STENTRO_CERT_DIR",
        "stentor_cert_dir",
        "ETCD_INITIAL_ROOT_PASSWORD_FILE",
    ] {
        assert_refused(run(&[], &[(name, "a")]), name);
        assert_refused(run_file("name: a", &[], &[(name, "a")]), name);
    }
}

#[test]
fn variables_of_kubernetes_services_are_ignored() {
    for service in ["STENTOR", "STENTOR_AUTH", "STENTOR_TLS", "STENTOR_CERT_DIR"] {
        for suffix in [
            "SERVICE_HOST",
            "SERVICE_PORT",
            "SERVICE_PORT_CLIENT_TLS",
            "PORT",
            "PORT_2379_TCP",
            "PORT_2379_TCP_PROTO",
            "PORT_2379_TCP_PORT",
            "PORT_2379_TCP_ADDR",
        ] {
            let name = format!("{service}_{suffix}");
            let (_, warnings) = run(&[], &[(&name, "1")]).unwrap();
            assert_eq!(warnings, Vec::<String>::new());
        }
    }
}

#[test]
fn variables_of_scripts_do_not_prevent_the_start() {
    for name in [
        "ETCD_CERT_DIR",
        "ETCD_ROOT_PASSWORD",
        "ETCD_CLIENT_CERT_AUHT",
        "STENTOR_VERSION",
        "STENTOR_OPTS",
        "STENTOR_ENDPOINTS",
        "STENTOR_WATCH_KEY",
        "STENTOR_TEST_JOURNAL",
        "STENTOR1_CERT_DIR",
    ] {
        assert!(run(&[], &[(name, "a")]).is_ok(), "{name}");
    }
}

#[test]
fn an_empty_value_does_not_turn_protection_off() {
    for name in ["cert-dir", "initial-root-password-file", "journal"] {
        let variable = args::variable(flags::find(name).unwrap(), args::STENTOR);
        assert_refused(run(&[&format!("--{name}=")], &[]), name);
        assert_refused(run(&[], &[(&variable, "")]), name);
        assert_refused(run_file(&format!("{name}:"), &[], &[]), name);
    }
}

#[test]
fn misplaced_keys_prevent_the_start() {
    for (text, key) in [
        ("client-transport-security: {cert-dir: a}", "cert-dir"),
        ("server: {tls: {cert-dir: a}}", "cert-dir"),
        ("root-password-file: a", "root-password-file"),
        ("cert_directory: a", "cert_directory"),
    ] {
        assert_refused(run_file(text, &[], &[]), key);
    }
}

#[test]
fn an_unknown_key_may_hold_an_anchor() {
    let text = "common: &common {audit-log: a}\n<<: *common";
    assert!(run_file(text, &[], &[]).unwrap().0.audit.is_some());
}

#[cfg(feature = "tls")]
#[test]
fn a_directory_of_certificates_allows_no_plain_listener_without_consent() {
    let (_directory, cert_dir) = cert_dir();
    let [clients, members] = [
        "--allow-clients-without-cert",
        "--allow-members-without-cert",
    ];

    for (listener, consent, other_consent) in [
        ("--listen-client-urls=http://0.0.0.0:1", clients, members),
        (
            "--listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2",
            clients,
            members,
        ),
        ("--listen-client-urls=unix://a.sock", clients, members),
        (
            "--listen-client-http-urls=http://0.0.0.0:1",
            clients,
            members,
        ),
        ("--listen-peer-urls=http://0.0.0.0:1", members, clients),
    ] {
        assert_refused(run(&[&cert_dir, listener, other_consent], &[]), consent);
        ok(&[&cert_dir, listener, consent]);
    }
    ok(&[&cert_dir, "--listen-metrics-urls=http://0.0.0.0:1"]);
}

#[test]
fn the_flags_of_etcd_allow_a_plain_listener() {
    let config = ok(&[
        "--cert-file=c",
        "--key-file=k",
        "--trusted-ca-file=a",
        "--client-cert-auth",
        "--listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2",
        "--advertise-client-urls=https://a.example:1",
    ]);
    assert!(!config.listen_client_urls[1].is_secure());
}

#[cfg(feature = "jwt")]
#[test]
fn a_misspelt_audience_prevents_the_start() {
    let key = file("a secret");
    for option in ["audience", "Aud", "adu"] {
        let flag = format!(
            "--auth-token=jwt,sign-method=HS256,priv-key={},{option}=a",
            key.path().display()
        );
        assert_refused(run(&[&flag], &[]), "did you mean aud?");
    }
}

#[test]
fn a_misspelt_feature_gate_prevents_the_start() {
    let misspelt = run(&["--feature-gates=InitialCorruptionCheck=true"], &[]);
    assert_refused(misspelt, "did you mean InitialCorruptCheck?");
    ok(&["--feature-gates=AllBeta=true,StopGRPCServiceOnDefrag=true,FastLeaseKeepAlive=true"]);
}
