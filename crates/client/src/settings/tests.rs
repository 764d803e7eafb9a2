//! Tests of the variables. Those of `stentorctl` cover the flags that override them.

use std::ffi::OsString;

use super::*;
use crate::cert_dir;

fn with_sources<T>(env: &[(&str, &str)], read: impl FnOnce(&SettingSources<'_>) -> T) -> T {
    let lookup = |name: &str| {
        let (_, value) = env.iter().find(|(variable, _)| *variable == name)?;
        Some(OsString::from(value))
    };
    read(&SettingSources {
        flags: &[],
        env: &lookup,
    })
}

/// Returns the `Debug` output of the builder, or the message of the error.
fn describe_builder(env: &[(&str, &str)]) -> String {
    match with_sources(env, builder_from) {
        Ok(builder) => format!("{builder:?}"),
        Err(error) => error.to_string(),
    }
}

fn tls(env: &[(&str, &str)]) -> TlsSettings {
    with_sources(env, TlsSettings::read).unwrap()
}

#[test]
fn each_variable_reaches_the_builder() {
    for (name, value, expected) in [
        ("ETCDCTL_ENDPOINTS", "", r#"["127.0.0.1:2379"]"#),
        ("ETCDCTL_ENDPOINTS", "a:1,b:2,", r#"["a:1", "b:2"]"#),
        ("ETCDCTL_ENDPOINTS", "a:1, b:2\r\n", r#"["a:1", "b:2"]"#),
        ("ETCDCTL_ENDPOINTS", r#""a:1","b:2""#, r#"["a:1", "b:2"]"#),
        ("ETCDCTL_DIAL_TIMEOUT", "7s\n", "connect_timeout: 7s"),
        ("ETCDCTL_USER", "app:secret", r#"password of "app""#),
        ("ETCDCTL_AUTH_JWT_TOKEN", "secret", "credentials: token"),
        ("ETCDCTL_COMMAND_TIMEOUT", "1m", "call_timeout: Some(60s)"),
        ("ETCDCTL_DIAL_TIMEOUT", "7s", "connect_timeout: 7s"),
        ("ETCDCTL_KEEPALIVE_TIME", "30s", "keep_alive: (30s, 6s)"),
        ("ETCDCTL_KEEPALIVE_TIMEOUT", "9s", "keep_alive: (10s, 9s)"),
    ] {
        let builder = describe_builder(&[(name, value)]);
        assert!(builder.contains(expected), "{name}: {builder}");
    }
}

#[test]
fn a_password_keeps_all_its_characters() {
    let password = "\u{feff}secret \n";
    let env = [("ETCDCTL_USER", "app"), ("ETCDCTL_PASSWORD", password)];
    let login = with_sources(&env, |sources| {
        Login::read(sources, || Err(SettingsError::NoPassword))
    });
    assert!(matches!(login, Ok(Some(Login::Password { password: read, .. })) if read == password));
}

#[test]
fn errors_name_the_variable() {
    let dir_of_ca = tempfile::tempdir().unwrap();
    std::fs::write(dir_of_ca.path().join(cert_dir::CA_KEY), "").unwrap();

    for (name, value) in [
        ("ETCDCTL_USER", "app"),
        ("ETCDCTL_CERT", "me.pem"),
        ("ETCDCTL_KEY", "me.key"),
        ("ETCDCTL_CERT_DIR", dir_of_ca.path().to_str().unwrap()),
        ("ETCDCTL_INSECURE_TRANSPORT", "no"),
        ("ETCDCTL_COMMAND_TIMEOUT", "5"),
        ("ETCDCTL_DISCOVERY_SRV", "example.org"),
    ] {
        let message = describe_builder(&[(name, value)]);
        assert!(message.contains(name), "{name}: {message}");
    }
}

#[test]
fn settings_are_refused_if_their_feature_is_missing() {
    let https = ("ETCDCTL_ENDPOINTS", "https://a:1");
    for (variable, has_feature) in [
        (("ETCDCTL_CERT_DIR", "certs/app"), cfg!(feature = "tls")),
        (
            ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true"),
            cfg!(feature = "dangerous"),
        ),
        (
            ("ETCDCTL_CACERT", ""),
            cfg!(feature = "tls-native-roots") || cfg!(feature = "tls-webpki-roots"),
        ),
    ] {
        let result = describe_builder(&[https, variable]);
        let is_refused = result.contains("must be built with the feature");
        assert_eq!(is_refused, !has_feature, "{variable:?}: {result}");
    }
}

#[test]
fn tls_is_enabled_by_variables_or_endpoint_schemes() {
    let encrypts =
        |env: &[(&str, &str)], endpoint: &str| tls(env).applies_to(&[endpoint.to_owned()]);
    assert!(!encrypts(&[], "a:1") && !encrypts(&[], "http://a:1"));
    assert!(encrypts(&[], "https://a:1"));
    assert!(
        !encrypts(&[("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")], "a:1"),
        "as in etcdctl"
    );

    for env in [
        &[("ETCDCTL_CERT_DIR", "certs/app")][..],
        &[("ETCDCTL_CACERT", "ca.pem")],
        &[("ETCDCTL_CERT", "me.pem"), ("ETCDCTL_KEY", "me.key")],
        &[("ETCDCTL_INSECURE_TRANSPORT", "false")],
    ] {
        assert!(encrypts(env, "a:1"), "{env:?}");
        assert!(!encrypts(env, "http://a:1"), "{env:?}");
    }
}

#[cfg(feature = "tls")]
#[test]
fn the_variable_and_the_method_read_the_same_files_of_a_directory() {
    let from_variable = tls(&[("ETCDCTL_CERT_DIR", "certs/app")]).to_tls();
    let from_method = crate::Tls::new().cert_dir("certs/app");
    assert_eq!(format!("{from_variable:?}"), format!("{from_method:?}"));
}

#[cfg(all(feature = "tls-native-roots", feature = "dangerous"))]
#[test]
fn variables_select_the_trusted_authorities() {
    let describe = |env: &[(&str, &str)]| format!("{:?}", tls(env).to_tls());
    let system = describe(&[]);
    assert!(system.contains("native_roots: true"), "{system}");

    let ca = ("ETCDCTL_CACERT", "ca.pem");
    let named = describe(&[ca]);
    assert!(
        named.contains("ca.pem") && named.contains("native_roots: false"),
        "{named}"
    );

    let anyone = describe(&[ca, ("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true")]);
    assert!(
        anyone.contains("accept_any: true") && !anyone.contains("ca.pem"),
        "{anyone}"
    );
}
