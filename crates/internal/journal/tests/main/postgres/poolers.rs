//! Members behind PgBouncer and Pgpool-II.

use std::net::TcpStream;
use std::process::Command;

use stentor_harness::process::{Running, Signal, free_port};
use stentor_harness::programs::third_party_or_skip;

use super::contract::{compare, race};
use super::*;

/// A running pooler.
struct Pooler {
    running: Option<Running>,
    address: String,
    stop: Signal,
}

impl Pooler {
    async fn start(command: &mut Command, port: u16, stop: Signal) -> Result<Pooler> {
        let running = Running::start(command);
        let address = format!("127.0.0.1:{port}");
        let deadline = Instant::now() + TIMEOUT;
        while TcpStream::connect(&address).is_err() {
            ensure!(
                Instant::now() < deadline,
                "the pooler doesn't listen: {:?}",
                running.end()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Pooler {
            running: Some(running),
            address,
            stop,
        })
    }

    async fn check(&self, servers: &mut Servers) -> Result<()> {
        let url = Servers::url_of(std::slice::from_ref(&self.address));
        race(&url).await?;
        compare(&url).await?;
        sessions::vanish(servers, &self.address).await?;
        sessions::retry_without_standby(servers, &url).await
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            running.signal(self.stop);
            println!("{}", running.end().err);
        }
    }
}

#[tokio::test]
async fn a_transaction_pooler_changes_nothing() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let Some(pgbouncer) = third_party_or_skip("STENTOR_TEST_PGBOUNCER") else {
        return Ok(());
    };
    let mut servers = Servers::start_with_standby(&programs, &[])?;

    let directory = tempfile::tempdir()?;
    let port = free_port();
    let server = servers.addresses()[0].replace(':', " port=");
    let settings = format!(
        "[databases]\nstentor = host={server} user=stentor\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 3\nserver_round_robin = 1\n\
         ignore_startup_parameters = options\n"
    );
    let file = directory.path().join("pgbouncer.ini");
    std::fs::write(&file, settings)?;

    let mut command = Command::new(pgbouncer);
    // PgBouncer refuses to run as root.
    if whoami::username()? == "root" {
        command.arg("--user=nobody");
    }
    command.current_dir(&directory);
    // PgBouncer ignores SIGQUIT if a script has started the tests in the background.
    let pooler = Pooler::start(command.arg(file), port, Signal::KILL).await?;

    let url = Servers::url_of(std::slice::from_ref(&pooler.address)) + "?search_path=own";
    assert_fails(
        Member::new(&url, 1).read().await,
        DatabaseErrorKind::Refused,
        "dropped `search_path`",
    );
    pooler.check(&mut servers).await
}

#[tokio::test]
async fn a_pooler_that_sends_reads_to_the_standby_changes_nothing() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let Some(pgpool) = third_party_or_skip("STENTOR_TEST_PGPOOL") else {
        return Ok(());
    };
    let mut servers = Servers::start_with_standby(&programs, &[])?;

    let directory = tempfile::tempdir()?;
    let port = free_port();
    let at = directory.path().display();
    let mut settings = format!(
        "backend_clustering_mode = 'streaming_replication'\nload_balance_mode = on\nfailover_on_backend_shutdown = on\n\
         listen_addresses = '127.0.0.1'\nport = {port}\npcp_listen_addresses = ''\nsr_check_user = 'postgres'\n\
         socket_dir = '{at}'\npcp_socket_dir = '{at}'\nlogdir = '{at}'\npid_file_name = '{at}/pid'\npool_passwd = ''\n"
    );
    // The primary has the weight 0.
    for (n, address) in servers.addresses().iter().enumerate() {
        let port = address.trim_start_matches("127.0.0.1:");
        settings += &format!(
            "backend_hostname{n} = '127.0.0.1'\nbackend_port{n} = {port}\nbackend_weight{n} = {n}\n"
        );
    }
    let file = directory.path().join("pgpool.conf");
    std::fs::write(&file, settings)?;

    let mut command = Command::new(pgpool);
    command.args(["-n", "-f"]).arg(file);
    // SIGKILL would leave the children of Pgpool-II running.
    let pooler = Pooler::start(&mut command, port, Signal::QUIT).await?;
    pooler.check(&mut servers).await
}

#[tokio::test]
async fn rows_are_not_missing_because_another_server_has_responded() -> Result<()> {
    let Some(programs) = postgresql_or_skip() else {
        return Ok(());
    };
    let servers = Servers::start(&programs, &[])?;
    Member::join(&servers.url(), 1).await?.append("a").await?;
    // Each statement seems to run on another server.
    servers.sql("CREATE FUNCTION pg_postmaster_start_time() RETURNS timestamptz LANGUAGE sql AS 'SELECT now()'")?;
    let mut member = Member::new(&(servers.url() + "?search_path=public,pg_catalog"), 2);
    assert_fails(
        member.read().await,
        DatabaseErrorKind::Other,
        "another server has served",
    );
    Ok(())
}
