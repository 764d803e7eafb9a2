//! Passwords and TLS.

use stentor_harness::ca::{Authority, Identity};

use super::*;

/// `stentor` may connect in any way. The other users are named after what they need.
const ACCESS: &str = "
    hostssl all encrypted all trust
    hostnossl all plain all trust
    hostssl all certified all cert
    host all scram all scram-sha-256
    host all postgres,stentor all trust";

/// Restarts the server with a certificate.
fn present(servers: &mut Servers, identity: &Identity) -> Result<()> {
    let server = servers.primary();
    server.write_file("server.crt", &identity.certificate)?;
    server.write_file("server.key", &identity.key)?;
    server.set("ssl", "on")?;
    server.stop();
    server.restart()
}

fn start(programs: &std::path::Path) -> Result<Servers> {
    let mut servers = Servers::start(programs, &["password_encryption = 'scram-sha-256'"])?;
    for user in ["encrypted", "plain", "certified", "scram"] {
        servers.sql(&format!(
            "CREATE ROLE {user} LOGIN PASSWORD 'sécret' IN ROLE stentor"
        ))?;
    }
    servers.primary().write_file("pg_hba.conf", ACCESS)?;
    // The tables belong to the user who creates them.
    servers.sql("ALTER ROLE scram SET role = stentor")?;
    Ok(servers)
}

/// Connects to the server under the name `db.example.com`.
async fn log_in(servers: &Servers, parameters: &str) -> Result<(), DatabaseError> {
    let address = servers.addresses()[0].replace(':', " port=");
    let text =
        format!("host=db.example.com hostaddr={address} dbname=stentor user=stentor {parameters}");
    connect(&text, "test").create(Bytes::new()).await
}

#[tokio::test]
async fn each_sslmode_works_as_in_libpq() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = start(&programs)?;
    log_in(&servers, "sslmode=prefer").await?;
    assert_fails(
        log_in(&servers, "sslmode=require").await,
        DatabaseErrorKind::Refused,
        "requires TLS",
    );

    let directory = tempfile::tempdir()?;
    let authority = Authority::new();
    let trusted = format!(
        "sslrootcert={}",
        authority.write(directory.path(), "ca").display()
    );
    let foreign = format!(
        "sslrootcert={}",
        Authority::new()
            .write(directory.path(), "foreign")
            .display()
    );

    let identity = authority.sign("other.example.com", &["db.example.com"]);
    let revoked = directory.path().join("revoked.crl");
    std::fs::write(&revoked, authority.revoke(&[&identity]).0)?;
    present(&mut servers, &identity)?;

    let cases = [
        ("sslmode=disable user=plain".to_owned(), None),
        (
            "sslmode=disable user=encrypted".to_owned(),
            Some("no pg_hba.conf entry"),
        ),
        ("sslmode=allow user=plain".to_owned(), None),
        ("sslmode=allow user=encrypted".to_owned(), None),
        ("user=encrypted".to_owned(), None),
        ("user=plain".to_owned(), None),
        ("sslmode=require user=encrypted".to_owned(), None),
        (
            "sslmode=require user=plain".to_owned(),
            Some("no pg_hba.conf entry"),
        ),
        (
            format!("sslmode=require {foreign}"),
            Some("must have the authority"),
        ),
        (
            format!("sslmode=verify-ca {trusted} host=other.example.com"),
            None,
        ),
        (
            format!("sslmode=verify-ca {foreign} host=other.example.com"),
            Some("UnknownIssuer"),
        ),
        (
            format!(
                "sslmode=verify-ca {trusted} sslcrl={} host=a",
                revoked.display()
            ),
            Some("Revoked"),
        ),
        (format!("sslmode=verify-full {trusted}"), None),
        (
            format!("sslmode=verify-full {trusted} host=other.example.com"),
            Some("not valid for name"),
        ),
        ("sslrootcert=system".to_owned(), Some("")),
    ];

    for (parameters, refusal) in cases {
        println!("{parameters}");
        match refusal {
            Some(text) => assert_fails(
                log_in(&servers, &parameters).await,
                DatabaseErrorKind::Refused,
                text,
            ),
            None => log_in(&servers, &parameters).await?,
        }
    }

    // The certificate of PostgreSQL's manual: its own authority, with only a common name. This time with TLS 1.2.
    let mut parameters = rcgen::CertificateParams::new([])?;
    parameters
        .distinguished_name
        .push(rcgen::DnType::CommonName, "*.example.com");
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let identity = Identity::self_signed(&parameters, &rcgen::KeyPair::generate()?);
    let own = format!(
        "sslmode=verify-full sslrootcert={}",
        identity
            .write(directory.path(), "own")
            .certificate
            .display()
    );

    servers
        .primary()
        .set("ssl_max_protocol_version", "TLSv1.2")?;
    present(&mut servers, &identity)?;
    log_in(&servers, &own).await?;

    for refused in [
        "host=a.db.example.com",
        "ssl_min_protocol_version=TLSv1.3",
        &trusted,
    ] {
        assert_fails(
            log_in(&servers, &format!("{own} {refused}")).await,
            DatabaseErrorKind::Refused,
            "",
        );
    }
    Ok(())
}

#[tokio::test]
async fn members_log_in_with_a_password_or_a_certificate() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let mut servers = start(&programs)?;
    let directory = tempfile::tempdir()?;
    let authority = Authority::new();
    servers.primary().write_file("ca.crt", &authority.pem)?;
    servers.primary().set("ssl_ca_file", "ca.crt")?;
    present(&mut servers, &authority.sign("", &["db.example.com"]))?;

    log_in(&servers, "user=scram password=sécret sslmode=disable").await?;
    log_in(
        &servers,
        "user=scram password=sécret channel_binding=require",
    )
    .await?;
    assert_fails(
        log_in(&servers, "channel_binding=require").await,
        DatabaseErrorKind::Refused,
        "channel binding",
    );
    assert_fails(
        log_in(&servers, "user=scram").await,
        DatabaseErrorKind::Refused,
        "password missing",
    );

    // A password that is replaced in its file needs no restart.
    let file = directory.path().join("passwords");
    std::fs::write(&file, "*:*:*:scram:outdated")?;
    let database = connect(
        &format!("{}?user=scram&passfile={}", servers.url(), file.display()),
        "test",
    );
    let refused = database.create(Bytes::new()).await;
    assert!(!format!("{refused:?}").contains("outdated"));
    assert_fails(
        refused,
        DatabaseErrorKind::Refused,
        "password authentication failed",
    );
    std::fs::write(&file, "*:*:*:scram:sécret")?;
    database.create(Bytes::new()).await?;

    let own = authority
        .sign("certified", &[])
        .write(directory.path(), "own");
    let other = authority
        .sign("other", &[])
        .write(directory.path(), "other");
    let with = |key: &std::path::Path| {
        format!(
            "user=certified sslcert={} sslkey={}",
            own.certificate.display(),
            key.display()
        )
    };
    log_in(&servers, &with(&own.key)).await?;
    assert_fails(
        log_in(&servers, &with(&other.key)).await,
        DatabaseErrorKind::Refused,
        "isn't the key",
    );
    assert_fails(
        log_in(&servers, "user=certified").await,
        DatabaseErrorKind::Refused,
        "client certificate",
    );
    Ok(())
}
