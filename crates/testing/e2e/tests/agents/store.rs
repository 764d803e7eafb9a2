//! The clusters that the agents follow, and what an operator does to them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use stentor_client::{Client, ErrorKind, KeyRange, Tls, txn};
use stentor_harness::auth::try_log_in;
use stentor_harness::cluster::Cluster as _;
use stentor_harness::process::{Processes, Rollback, Server, TIMEOUT, ctl_command, to_text};
use stentor_harness::programs;
use stentor_harness::requests::prefixed;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::stage::Stage;

pub(super) const PREFIX: &str = "/task/17/";

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

const FLAGS: &[&str] = &["--heartbeat-interval=50", "--election-timeout=500"];

/// The most operations that a transaction may have by default.
const TXN_OPERATIONS: usize = 128;

/// Values, as [`to_text`] shows them, by the names of their tasks.
pub(super) type Tasks = BTreeMap<String, String>;

/// The variables that give stentorctl or an agent its user.
pub(super) type Variables = BTreeMap<&'static str, OsString>;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Setup {
    /// Anyone may connect, also from a web page.
    Open,
    /// As in `docs/guides/production.md`: TLS, and users who are identified by their certificates.
    Production,
    /// Users have passwords, and their tokens expire after 5 s.
    Passwords,
}

pub(super) struct Store {
    pub(super) cluster: Processes,
    setup: Setup,
    /// Has the certificates and the key for tokens, which a second cluster shares.
    secrets: Arc<TempDir>,
    /// The administrator's client. It uses only members that work.
    client: Client,
}

impl Store {
    /// Starts a cluster. Unless it is open, it has the user `agent`, who may only read the tasks.
    pub(super) async fn start(stage: &Stage, members: usize) -> Result<Store> {
        let setup = stage.setup;
        let secrets = TempDir::new()?;
        fs::write(secrets.path().join("jwt.key"), "a secret".repeat(4))?;
        if setup == Setup::Production {
            let arguments =
                "cert ca --members m0=127.0.0.1,m1=127.0.0.1,m2=127.0.0.1 --clients root,agent";
            stentorctl(arguments, &Variables::new(), secrets.path())?;
        }

        let mut store = Store::new(&stage.server, setup, members, Arc::new(secrets))?;
        store.restart_members().await?;
        if setup != Setup::Open {
            store.add_user("agent").await?;
            store.administer("role add agent").await?;
            store.administer("user grant-role agent agent").await?;
            store.set_permission("read").await?;
            store.enable_auth().await?;
        }
        Ok(store)
    }

    /// Prepares a cluster of one member that accepts the same certificates, without starting it.
    pub(super) fn neighbour(&self) -> Result<Store> {
        Store::new(&self.cluster[0].binary, self.setup, 1, self.secrets.clone())
    }

    fn new(server: &Path, setup: Setup, members: usize, secrets: Arc<TempDir>) -> Result<Store> {
        let mut cluster = Processes::new(server, members, FLAGS)?.with_network()?;
        for (member, server) in cluster.servers.iter_mut().enumerate() {
            configure(server, member, setup, secrets.path());
        }

        let client = connect(&cluster, &cluster.members(), setup, secrets.path())?;
        Ok(Store {
            cluster,
            setup,
            secrets,
            client,
        })
    }

    /// Returns the members' endpoints. As in the production guide, they have no scheme if certificates ask for TLS.
    pub(super) fn endpoints(&self) -> Vec<String> {
        let servers = self.cluster.servers.iter();
        match self.setup {
            Setup::Open => servers.map(Server::endpoint).collect(),
            Setup::Production | Setup::Passwords => servers.map(Server::address).collect(),
        }
    }

    pub(super) fn variables_of(&self, user: &str) -> Variables {
        match self.setup {
            Setup::Open => Variables::new(),
            Setup::Production => {
                let certificates = self.secrets.path().join("certs").join(user);
                [("ETCDCTL_CERT_DIR", certificates.into())].into()
            }
            Setup::Passwords => [
                ("ETCDCTL_USER", user.into()),
                ("ETCDCTL_PASSWORD", password_of(user).into()),
            ]
            .into(),
        }
    }

    async fn add_user(&self, user: &str) -> Result<()> {
        let arguments = match self.setup {
            Setup::Passwords => format!("user add {user}:{}", password_of(user)),
            Setup::Open | Setup::Production => format!("user add {user} --no-password"),
        };
        self.administer(&arguments).await
    }

    pub(super) async fn enable_auth(&self) -> Result<()> {
        self.add_user("root").await?;
        self.administer("auth enable").await
    }

    /// Replaces the agents' permission for the tasks by `read` or `write`.
    pub(super) async fn set_permission(&self, access: &str) -> Result<()> {
        let arguments = format!("role grant-permission agent {access} {PREFIX} --prefix");
        self.administer(&arguments).await
    }

    /// Runs stentorctl as root, with arguments that are separated by spaces.
    async fn administer(&self, arguments: &str) -> Result<()> {
        let mut variables = self.variables_of("root");
        variables.insert("ETCDCTL_ENDPOINTS", self.cluster[0].endpoint().into());

        retry(
            async || match stentorctl(arguments, &variables, self.secrets.path()) {
                // An attempt that an election has interrupted may have taken effect.
                Err(error) if error.to_string().contains("already exists") => Ok(()),
                result => result,
            },
        )
        .await
    }

    /// Waits until all tokens that have been issued so far have expired.
    pub(super) async fn wait_for_tokens_to_expire(&self) -> Result<()> {
        let channel = self.cluster.channel(0);
        let token = retry(async || Ok(try_log_in(channel.clone(), "agent").await?)).await?;

        let mut kv = KvClient::with_interceptor(channel, token);
        retry(async || match kv.range(prefixed(PREFIX)).await {
            Err(status) if status.message() == EtcdError::InvalidAuthToken.text() => Ok(()),
            response => bail!("the token hasn't expired: {response:?}"),
        })
        .await
    }

    /// Takes a backup, and returns its file.
    pub(super) async fn back_up(&self, name: &str) -> Result<PathBuf> {
        self.administer(&format!("snapshot save {name}")).await?;
        Ok(self.secrets.path().join(name))
    }

    /// Replaces the data of all members, and starts them.
    pub(super) async fn restore(&mut self, backup: &Path) -> Result<()> {
        self.kill_members();
        for server in &self.cluster.servers {
            let data_dir = server.data_dir();
            if data_dir.exists() {
                fs::remove_dir_all(&data_dir)?;
            }

            let output = ctl_command(programs::stentorctl())
                .args(["snapshot", "restore", "--data-dir"])
                .args([&data_dir, backup])
                .output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        self.restart_members().await
    }

    /// Copies the members' data directories, as a snapshot of their machines would.
    pub(super) async fn copy_data(&mut self) -> Result<()> {
        self.kill_members();
        for server in &mut self.cluster.servers {
            server.copy_data()?;
        }
        self.restart_members().await
    }

    /// Starts the members on the data of [`Store::copy_data`]. Unlike a restore, this keeps the cluster's id. Revisions
    /// are used again, unless Stentor notices the rollback.
    pub(super) async fn roll_back(&mut self, rollback: Rollback) -> Result<()> {
        self.kill_members();
        for server in &mut self.cluster.servers {
            server.roll_back(rollback)?;
        }
        self.restart_members().await
    }

    /// Reboots the machines of all members of Stentor, which then skip revisions.
    pub(super) async fn reboot(&mut self) -> Result<()> {
        self.kill_members();
        for server in &mut self.cluster.servers {
            server.reboot()?;
        }
        self.restart_members().await
    }

    /// Stops the members of etcd, and starts Stentor in their place, on their data.
    pub(super) async fn move_to_stentor(&mut self) -> Result<()> {
        for server in &mut self.cluster.servers {
            server.stop().await?;
        }

        for server in &mut self.cluster.servers {
            let etcd_data = server.data_dir();
            server.binary = programs::stentor().into();
            server.set_data_dir(server.path("stentor"));
            server.flags.push("--initial-cluster-state=existing".into());

            let output = ctl_command(programs::stentor())
                .args(["migrate", "import", "--etcd-data-dir"])
                .arg(etcd_data)
                .args(server.command().get_args())
                .output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        self.restart_members().await
    }

    pub(super) fn kill_members(&mut self) {
        self.cluster.servers.iter_mut().for_each(Server::kill);
    }

    /// Starts all members, after killing those that run, and waits until they serve.
    pub(super) async fn restart_members(&mut self) -> Result<()> {
        let members = self.cluster.members();
        for member in &members {
            self.cluster.spawn(*member)?;
        }
        self.use_members(&members).await
    }

    /// Keeps the test's own calls away from a member, and waits until the others serve.
    pub(super) async fn avoid(&mut self, member: usize) -> Result<()> {
        self.use_members(&self.cluster.others(member)).await
    }

    async fn use_members(&mut self, members: &[usize]) -> Result<()> {
        self.client = connect(&self.cluster, members, self.setup, self.secrets.path())?;
        self.tasks().await.map(drop)
    }

    /// Writes the task whose key is the prefix followed by `rest`.
    pub(super) async fn put(&self, rest: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        let key = key_of(rest.as_ref());
        let value = value.as_ref().to_vec();
        retry(async || Ok(self.client.put(key.clone(), value.clone()).await?)).await?;
        Ok(())
    }

    pub(super) async fn delete(&self, rest: impl AsRef<[u8]>) -> Result<()> {
        let key = key_of(rest.as_ref());
        retry(async || Ok(self.client.delete(key.clone()).await?)).await?;
        Ok(())
    }

    /// Writes many tasks with empty values.
    pub(super) async fn put_all(&self, rests: &[String]) -> Result<()> {
        for chunk in rests.chunks(TXN_OPERATIONS) {
            let keys = chunk.iter().map(|rest| key_of(rest.as_bytes()));
            let puts: Vec<_> = keys.map(|key| txn::put(key, "")).collect();
            retry(async || Ok(self.client.txn().then_all(puts.clone()).await?)).await?;
        }
        Ok(())
    }

    /// Deletes, in one revision, all tasks whose keys begin with the prefix followed by `rest`.
    pub(super) async fn delete_all(&self, rest: &str) -> Result<()> {
        let range = KeyRange::prefix(key_of(rest.as_bytes()));
        retry(async || Ok(self.client.delete_range(range.clone()).await?)).await?;
        Ok(())
    }

    /// Makes revisions that change no task.
    pub(super) async fn write_elsewhere(&self, revisions: usize) -> Result<()> {
        for _ in 0..revisions {
            retry(async || Ok(self.client.put("/other", "").await?)).await?;
        }
        Ok(())
    }

    /// Compacts all changes of tasks, on all members.
    pub(super) async fn compact(&self) -> Result<()> {
        let revision = retry(async || Ok(self.client.put("/other", "").await?)).await?;

        retry(
            async || match self.client.compact(revision).physical().await {
                Err(error) if error.kind() != ErrorKind::Compacted => Err(error.into()),
                _ => self.cluster.converge().await,
            },
        )
        .await
    }

    /// Returns the tasks that an agent should have.
    pub(super) async fn tasks(&self) -> Result<Tasks> {
        let pairs = retry(async || Ok(self.client.list(KeyRange::prefix(PREFIX)).await?)).await?;

        let mut tasks = Tasks::new();
        for pair in pairs {
            if let Some(name) = task_name(&pair.key()[PREFIX.len()..]) {
                tasks.insert(name, to_text(pair.value()));
            }
        }
        Ok(tasks)
    }
}

/// Returns the name of the task whose key is the prefix followed by `rest`, or `None` if agents skip that key.
pub(super) fn task_name(rest: &[u8]) -> Option<String> {
    Some(name_of(rest)).filter(|name| (1..=255).contains(&name.len()))
}

fn configure(server: &mut Server, member: usize, setup: Setup, secrets: &Path) {
    let secrets = secrets.display();
    let flags = match setup {
        Setup::Open => vec!["--cors=*".to_owned()],
        Setup::Passwords => vec![
            format!("--auth-token=jwt,sign-method=HS256,priv-key={secrets}/jwt.key,ttl=5s"),
            "--bcrypt-cost=4".to_owned(),
        ],
        Setup::Production => vec![
            format!("--cert-dir={secrets}/certs/m{member}"),
            format!("--snapshot-dir={}", server.path("backups").display()),
            format!("--audit-log={}", server.path("audit.log").display()),
            "--initial-cluster-state=auto".to_owned(),
            "--auto-compaction-retention=1h".to_owned(),
            "--history-retention=7d".to_owned(),
        ],
    };
    server.flags.extend(flags);

    if setup == Setup::Production
        && let Some(peer) = &mut server.peer
    {
        server.https = true;
        for urls in [&mut peer.listen_url, &mut peer.url, &mut peer.cluster] {
            *urls = urls.replace("http:", "https:");
        }
    }
}

/// Returns root's client for some members.
fn connect(cluster: &Processes, members: &[usize], setup: Setup, secrets: &Path) -> Result<Client> {
    let builder = Client::builder(members.iter().map(|member| cluster[*member].endpoint()));
    let builder = match setup {
        Setup::Open => builder,
        Setup::Passwords => builder.credentials("root", password_of("root")),
        Setup::Production => {
            let dir = secrets.join("certs/root");
            let tls = Tls::new().ca_file(dir.join("ca.crt"));
            builder.tls(tls.identity_files(dir.join("tls.crt"), dir.join("tls.key")))
        }
    };
    Ok(builder.build()?)
}

/// Returns the password with which [`try_log_in`] logs in.
fn password_of(user: &str) -> String {
    format!("{user}'s")
}

fn key_of(rest: &[u8]) -> Vec<u8> {
    [PREFIX.as_bytes(), rest].concat()
}

/// Encodes the rest of a key as `docs/guides/agents.md` says.
fn name_of(rest: &[u8]) -> String {
    let mut name = String::new();
    for &byte in rest {
        let is_inner_dot = byte == b'.' && !name.is_empty();
        if byte.is_ascii_alphanumeric() || b"_-".contains(&byte) || is_inner_dot {
            name.push(byte.into());
        } else {
            name.push_str(&format!("%{byte:02X}"));
        }
    }
    name
}

fn stentorctl(arguments: &str, variables: &Variables, dir: &Path) -> Result<()> {
    let output = ctl_command(programs::stentorctl())
        .args(arguments.split(' '))
        .envs(variables)
        .current_dir(dir)
        .output()?;
    ensure!(output.status.success(), "{arguments}: {output:?}");
    Ok(())
}

/// Repeats a call until it succeeds, since a busy machine can cause an election at any time.
async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match call().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}
