//! Patroni, which keeps PostgreSQL highly available, uses the JSON gateway with a user and a password.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::json;
use stentor_e2e::client::Client;
use stentor_e2e::stream;
use stentor_harness::process::{ENDS_WITH_PARENT, Server, free_port};
use stentor_harness::programs::{self, third_party_or_skip};
use stentor_proto::EtcdError;
use stentor_proto::authpb::Permission;
use stentor_proto::authpb::permission::Type;
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, RangeRequest,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

const USER: &str = "patroni";
const PASSWORD: &str = "secret";
/// Maximum time for a step on a busy machine. A failover takes the TTL of the leader's lease, which is 20 s.
const MAX_STEP_TIME: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Starts a program with its own process ids, so that its children end with it. PostgreSQL refuses to run as root, so
/// the program also gets another user id.
const UNSHARE: [&str; 7] = [
    "--user",
    "--map-user=1000",
    "--map-group=1000",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
];

/// PostgreSQL, managed by Patroni.
struct Node {
    directory: TempDir,
    packages: PathBuf,
    postgresql: PathBuf,
    api_port: u16,
    port: u16,
    patroni: Option<Patroni>,
}

struct Patroni {
    process: Child,
    /// Writes the log, and ends with the last process that writes to it.
    logger: JoinHandle<()>,
}

impl Node {
    /// Starts a new member of the PostgreSQL cluster.
    fn start(name: &str, etcd: &str, packages: &Path, postgresql: &Path) -> Result<Node> {
        let directory = tempfile::tempdir()?;
        let api_port = free_port();
        let port = free_port();
        let api = format!("127.0.0.1:{api_port}");
        let address = format!("127.0.0.1:{port}");

        let configuration = json!({
            "scope": "demo",
            "name": name,
            "restapi": { "listen": api, "connect_address": api },
            "etcd3": { "host": etcd, "username": USER, "password": PASSWORD },
            "bootstrap": {
                // These are the shortest permitted times, except for `loop_wait`.
                "dcs": { "ttl": 20, "loop_wait": 1, "retry_timeout": 3, "postgresql": { "use_pg_rewind": true } },
                "initdb": [{ "encoding": "UTF8" }, { "locale": "C" }, "data-checksums"],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": directory.path().join("data"),
                "bin_dir": postgresql,
                "pgpass": directory.path().join("pgpass"),
                "pg_hba": [
                    "local all all trust",
                    "host all all 127.0.0.1/32 trust",
                    "host replication all 127.0.0.1/32 trust",
                ],
                "authentication": { "superuser": { "username": "admin" }, "replication": { "username": "replica" } },
                "parameters": { "unix_socket_directories": directory.path(), "fsync": "off" },
            },
        });
        // JSON is valid YAML.
        std::fs::write(
            directory.path().join("patroni.yml"),
            configuration.to_string(),
        )?;

        let mut node = Node {
            directory,
            packages: packages.to_path_buf(),
            postgresql: postgresql.to_path_buf(),
            api_port,
            port,
            patroni: None,
        };
        node.restart()?;
        Ok(node)
    }

    fn restart(&mut self) -> Result<()> {
        let mut log = File::options()
            .create(true)
            .append(true)
            .open(self.directory.path().join("log"))?;

        let [program, flag] = ENDS_WITH_PARENT;
        let mut command = Command::new(program);
        command.args([flag, "unshare"]);
        command
            .args(UNSHARE)
            // As process 1, Patroni would fork in a way that fails since Python 3.14.
            .args(["sh", "-c", "python3 -m patroni \"$0\"; exit"])
            .arg(self.directory.path().join("patroni.yml"));
        command
            .env("PYTHONPATH", &self.packages)
            .stdin(Stdio::null())
            .stdout(Stdio::null());

        let mut process = command.stderr(Stdio::piped()).spawn()?;
        let mut output = process.stderr.take().context("no standard error")?;
        let logger = std::thread::spawn(move || drop(std::io::copy(&mut output, &mut log)));
        self.patroni = Some(Patroni { process, logger });
        Ok(())
    }

    /// Kills Patroni and PostgreSQL with SIGKILL.
    fn kill(&mut self) -> Result<()> {
        let Patroni {
            mut process,
            logger,
        } = self.patroni.take().context("Patroni is not running")?;
        process.kill()?;
        process.wait()?;
        logger.join().map_err(|_| anyhow!("can't write the log"))
    }

    /// Returns whether Patroni reports this role: `primary` or `replica`.
    async fn is(&self, role: &str) -> bool {
        let status = async {
            let mut connection = TcpStream::connect(("127.0.0.1", self.api_port)).await?;
            connection
                .write_all(format!("GET /{role} HTTP/1.0\r\n\r\n").as_bytes())
                .await?;
            let mut response = String::new();
            connection.read_to_string(&mut response).await?;
            anyhow::Ok(response.split(' ').nth(1) == Some("200"))
        };
        matches!(timeout(stream::TIMEOUT, status).await, Ok(Ok(true)))
    }

    /// Executes an SQL statement and returns its result as text.
    fn sql(&self, statement: &str) -> Result<String> {
        let mut psql = Command::new(self.postgresql.join("psql"));
        psql.args([
            "--host=127.0.0.1",
            "--username=admin",
            "--dbname=postgres",
            "--no-align",
            "--tuples-only",
        ]);
        psql.arg(format!("--port={}", self.port))
            .arg("--command")
            .arg(statement)
            .env("PGCONNECT_TIMEOUT", "10");

        let output = psql.output()?;
        ensure!(
            output.status.success(),
            "{statement}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
    }

    /// Returns the number of rows that the test has written, or an empty text if the query fails.
    fn row_count(&self) -> String {
        self.sql("SELECT count(*) FROM written").unwrap_or_default()
    }

    /// Returns the end of Patroni's and PostgreSQL's log.
    fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Fails only if it isn't running.
        let _ = self.kill();
    }
}

/// Waits until a condition holds.
async fn until(
    what: &str,
    nodes: &[Node; 2],
    mut condition: impl AsyncFnMut() -> bool,
) -> Result<()> {
    let deadline = Instant::now() + MAX_STEP_TIME;
    while !condition().await {
        if Instant::now() >= deadline {
            let logs = nodes
                .iter()
                .map(Node::log_tail)
                .collect::<Vec<_>>()
                .join("\n\n");
            bail!("{what}: not within {MAX_STEP_TIME:?}; the ends of the logs:\n{logs}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Creates a user for Patroni that may only access its own keys, and enables authentication.
async fn enable_authentication(client: &mut Client) -> Result<()> {
    let auth = &mut client.auth;
    for (name, password) in [("root", "other"), (USER, PASSWORD)] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(user).await?;
    }

    auth.role_add(AuthRoleAddRequest { name: USER.into() })
        .await?;
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: "/service/demo/".into(),
        range_end: "/service/demo0".into(),
    };
    let grant = AuthRoleGrantPermissionRequest {
        name: USER.into(),
        perm: Some(perm),
    };
    auth.role_grant_permission(grant).await?;

    for name in [USER, "root"] {
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        };
        auth.user_grant_role(grant).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await?;

    let anonymous = RangeRequest {
        key: "a".into(),
        ..RangeRequest::default()
    };
    let refused = client.kv.range(anonymous).await;
    ensure!(refused.is_err_and(|status| status.message() == EtcdError::UserEmpty.text()));
    Ok(())
}

#[tokio::test]
async fn patroni_replaces_a_failed_postgresql_with_authentication() -> Result<()> {
    let Some(packages) = third_party_or_skip("STENTOR_TEST_PATRONI") else {
        return Ok(());
    };
    let Some(postgresql) = programs::postgresql_or_skip() else {
        return Ok(());
    };

    let namespaces = Command::new("unshare")
        .args(UNSHARE)
        .arg("true")
        .output()
        .context("cannot run unshare")?;
    if !namespaces.status.success() {
        stentor_harness::skip(String::from_utf8_lossy(&namespaces.stderr).trim());
        return Ok(());
    }

    let mut server = Server::start(programs::stentor(), &[])?;
    enable_authentication(&mut Client::connect(&server.endpoint()).await?).await?;
    let address = server.address();
    let mut nodes = [
        Node::start("first", &address, &packages, &postgresql)?,
        Node::start("second", &address, &packages, &postgresql)?,
    ];

    until("one node leads", &nodes, async || {
        nodes[0].is("primary").await || nodes[1].is("primary").await
    })
    .await?;
    let leader = usize::from(nodes[1].is("primary").await);
    let replica = 1 - leader;
    until("the other one is a replica", &nodes, async || {
        nodes[replica].is("replica").await
    })
    .await?;

    nodes[leader].sql("CREATE TABLE written (number int); INSERT INTO written VALUES (1)")?;
    until("the replica has the row", &nodes, async || {
        nodes[replica].row_count() == "1"
    })
    .await?;

    // The server forgets its tokens, so Patroni has to log in again. It also skips revisions.
    server.reboot()?;
    server.restart()?;
    ensure!(server.logged("skipping revisions") == 1);

    nodes[leader].kill()?;
    let insert = "INSERT INTO written VALUES (2)";
    until("the replica takes over", &nodes, async || {
        nodes[replica].sql(insert).is_ok()
    })
    .await?;

    nodes[leader].restart()?;
    until("the former leader has the new row", &nodes, async || {
        nodes[leader].row_count() == "2"
    })
    .await?;
    until("the former leader is a replica", &nodes, async || {
        nodes[leader].is("replica").await
    })
    .await
}
