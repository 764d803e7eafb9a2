//! A real control plane of Kubernetes, whose nodes and pods are simulated by KWOK.
//!
//! Kubernetes has its default settings, except where a comment says why not. Latencies come from its audit log, because
//! the buckets of its metrics begin at 5 ms.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};
use stentor_harness::process::free_port;
use tokio::time::{Instant, sleep, sleep_until};

use crate::account::Cpu;
use crate::figures::{Figures, Unit};
use crate::load::connection::{Connection, Endpoint, Protocol};
use crate::load::latency::Latency;
use crate::size::Size;
use crate::target::Target;

/// The variable that names the directory of `cargo xtask peers kwok`.
pub(super) const PROGRAMS: &str = "STENTOR_TEST_KWOK";

const NODES: &str = "/api/v1/nodes";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const PODS: &str = "/api/v1/namespaces/default/pods";
/// Time between the deletions of two pods. With 10,000 pods, the average lifetime is 83 minutes.
const DELETION_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for one object. The first deployment may have to wait for all others.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(1_200);

/// A program of the control plane, which is killed when this is dropped.
struct Component {
    name: &'static str,
    child: Child,
}

impl Drop for Component {
    fn drop(&mut self) {
        // Both fail only if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct ControlPlane {
    programs: PathBuf,
    /// The working directory of the components, with their certificates, settings and output.
    directory: PathBuf,
    api_server: Endpoint,
    /// The API server comes first.
    components: Vec<Component>,
}

impl ControlPlane {
    async fn start(target: &Target) -> Result<ControlPlane> {
        let programs =
            std::env::var_os(PROGRAMS).with_context(|| format!("{PROGRAMS} is not set"))?;
        let certificates = target.certificates.as_ref().context("this row needs TLS")?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
        let api_server = Endpoint {
            address,
            ..target.endpoint().clone()
        };

        let mut plane = ControlPlane {
            programs: fs::canonicalize(programs)?,
            directory: certificates.directory().to_owned(),
            api_server,
            components: Vec::new(),
        };
        plane.write_settings()?;
        plane.start_api_server(target.endpoint().address).await?;
        plane.start_controllers().await?;
        Ok(plane)
    }

    async fn start_api_server(&mut self, store: SocketAddr) -> Result<()> {
        // With a compaction every minute instead of every five, the measured minute gets its share of that work.
        let flags = format!(
            "--etcd-servers=https://{store} --etcd-compaction-interval=1m \
             --etcd-cafile=authority.crt --etcd-certfile=client.crt --etcd-keyfile=client.key \
             --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port} \
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/12 \
             --tls-cert-file=server.crt --tls-private-key-file=server.key --client-ca-file=authority.crt \
             --service-account-key-file=server.crt --service-account-signing-key-file=server.key \
             --service-account-issuer=bench --audit-policy-file=audit-policy --audit-log-path=-",
            port = self.api_server.address.port(),
        );
        self.spawn("kube-apiserver", &flags)?;

        self.until_exists("/api/v1/namespaces/default").await
    }

    /// Starts the scheduler, the controller manager and KWOK.
    async fn start_controllers(&mut self) -> Result<()> {
        // The default limits of 20 and 50 requests per second would set the pace, instead of the machine.
        let flags =
            "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --kube-api-qps=500";
        self.spawn("kube-scheduler", flags)?;

        // While all pods start at once, KWOK may be late with the leases of nodes.
        // The default directory for plugins would be created in /usr.
        let flags =
            format!("{flags} --node-monitor-grace-period=1h --flex-volume-plugin-dir=plugins");
        self.spawn("kube-controller-manager", &flags)?;

        // Like a kubelet, KWOK renews a node's lease after a quarter of these 40 seconds.
        let flags = "--kubeconfig=kubeconfig --config=stages.yaml --manage-all-nodes --cidr=10.0.0.0/16 \
                     --node-lease-duration-seconds=40 --v=warn";
        self.spawn("kwok", flags)?;

        self.until_exists("/api/v1/namespaces/default/serviceaccounts/default")
            .await
    }

    fn write_settings(&self) -> Result<()> {
        let server = format!("https://{}", self.api_server.address);
        let kubeconfig = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "bench",
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "clusters": [{"name": "bench", "cluster": {"server": server, "certificate-authority": "authority.crt"}}],
            "users": [{"name": "bench", "user": {"client-certificate": "client.crt", "client-key": "client.key"}}],
        });
        fs::write(self.directory.join("kubeconfig"), kubeconfig.to_string())?;

        let audit_policy = json!({
            "apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
            "rules": [{"level": "Metadata", "verbs": ["create", "update", "patch", "delete"]}],
        });
        fs::write(
            self.directory.join("audit-policy"),
            audit_policy.to_string(),
        )?;

        // By default, all nodes report their status together every ten minutes. That burst could hit the measurement of
        // one server and miss the other. Random delays of up to ten minutes spread the reports, at a kubelet's rate.
        let stages = fs::read_to_string(self.programs.join("stages.yaml"))?;
        let shortest_delay = "durationMilliseconds: 600000";
        ensure!(
            stages.contains(shortest_delay),
            "KWOK's stages.yaml no longer has `{shortest_delay}`"
        );
        let stages = stages.replace(shortest_delay, "durationMilliseconds: 1000");
        fs::write(self.directory.join("stages.yaml"), stages)?;
        Ok(())
    }

    fn spawn(&mut self, name: &'static str, flags: &str) -> Result<()> {
        let mut command = Command::new(self.programs.join(name));
        // KWOK would also read settings from the user's home.
        command
            .args(flags.split(' '))
            .current_dir(&self.directory)
            .env_clear()
            .env("HOME", &self.directory);
        command.stdin(Stdio::null());
        command.stdout(File::create(self.directory.join(format!("{name}.out")))?);
        command.stderr(File::create(self.directory.join(format!("{name}.log")))?);

        let child = command
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        self.components.push(Component { name, child });
        Ok(())
    }

    async fn until_exists(&mut self, path: &str) -> Result<()> {
        self.until(path, |_| true).await
    }

    /// Polls an object until it exists and is as wanted.
    async fn until(&mut self, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
        let deadline = Instant::now() + OBJECT_TIMEOUT;
        loop {
            let object = self.request(Method::GET, path, &Value::Null).await;
            if object.as_ref().is_ok_and(&is_wanted) {
                return Ok(());
            }

            self.check_components()?;
            ensure!(
                Instant::now() < deadline,
                "{path} is not ready after {OBJECT_TIMEOUT:?}: {object:?}"
            );
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Fails if a component has ended.
    fn check_components(&mut self) -> Result<()> {
        for Component { name, child } in &mut self.components {
            if let Some(status) = child.try_wait()? {
                let log = fs::read_to_string(self.directory.join(format!("{name}.log")))?;
                let last_line = log.lines().last().unwrap_or_default();
                bail!("{name} has ended with {status}: {last_line}");
            }
        }
        Ok(())
    }

    async fn request(&self, method: Method, path: &str, object: &Value) -> Result<Value> {
        let connection = Connection::open(&self.api_server, Protocol::Json).await?;
        connection
            .method(path)?
            .json(method, object)
            .await
            .with_context(|| path.to_owned())
    }

    async fn add_nodes(&mut self, count: u32) -> Result<()> {
        for number in 0..count {
            let name = format!("node-{number}");
            let resources = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
            let node = json!({
                "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
                "status": {"capacity": resources, "allocatable": resources},
            });
            self.request(Method::POST, NODES, &node).await?;
        }

        for number in 0..count {
            // A node is tainted until it is ready.
            self.until(&format!("{NODES}/node-{number}"), |node| {
                node["spec"]["taints"].is_null()
            })
            .await?;
        }
        Ok(())
    }

    async fn add_deployments(&mut self, count: u32, replicas: u32) -> Result<()> {
        for number in 0..count {
            self.request(Method::POST, DEPLOYMENTS, &deployment(number, replicas))
                .await?;
        }
        self.until_available(count).await
    }

    /// Deletes pods at a fixed rate. Their deployments replace them.
    async fn delete(&self, pods: &[Value]) -> Result<()> {
        let mut due = Instant::now();
        for pod in pods {
            self.request(
                Method::DELETE,
                &format!("{PODS}/{}", name_of(pod)?),
                &json!({}),
            )
            .await?;
            due += DELETION_INTERVAL;
            sleep_until(due).await;
        }
        Ok(())
    }

    /// Waits until KWOK has cleared its backlog, which can take minutes after all pods have started.
    ///
    /// Deletes `pod` as a marker: KWOK handles its queue in order, so the backlog is gone once the pod is.
    async fn catch_up(&mut self, pod: &Value) -> Result<()> {
        self.delete(std::slice::from_ref(pod)).await?;
        let list = format!("{PODS}?fieldSelector=metadata.name={}", name_of(pod)?);
        self.until(&list, |list| list["items"] == json!([])).await
    }

    async fn until_available(&mut self, deployments: u32) -> Result<()> {
        for number in 0..deployments {
            self.until(&format!("{DEPLOYMENTS}/app-{number}"), is_available)
                .await?;
        }
        Ok(())
    }

    fn api_server_cpu(&self) -> Result<Cpu> {
        Cpu::of(self.components[0].child.id())
    }
}

fn is_available(deployment: &Value) -> bool {
    deployment["status"]["availableReplicas"] == deployment["spec"]["replicas"]
}

fn name_of(pod: &Value) -> Result<&str> {
    pod["metadata"]["name"]
        .as_str()
        .context("a pod has no name")
}

fn deployment(number: u32, replicas: u32) -> Value {
    let name = format!("app-{number}");
    let resources = json!({"requests": {"cpu": "100m", "memory": "128Mi"}});
    let container = json!({"name": "app", "image": "app:1", "resources": resources});
    json!({
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [container], "terminationGracePeriodSeconds": 5},
            },
        },
    })
}

/// The writes that the API server has received in a period.
#[derive(Default)]
struct AuditedWrites {
    latency: Latency,
    /// Number of responses with a 5xx status.
    failed: u64,
    /// Number of lease renewals.
    renewals: u32,
}

impl AuditedWrites {
    fn add_figures(&self, figures: &mut Figures, period: Duration) {
        let rate = self.latency.count() as f64 / period.as_secs_f64();
        figures.push("writes per second", Unit::PerSecond, rate);

        // On a machine that keeps up, this is about a tenth of the number of nodes.
        let renewal_rate = f64::from(self.renewals) / period.as_secs_f64();
        figures.push("lease renewals per second", Unit::PerSecond, renewal_rate);

        figures.percentiles("write", &self.latency);
        figures.exactly("failed writes", self.failed, 0);
    }
}

fn timestamp(field: &Value) -> Result<Timestamp> {
    Ok(field.as_str().unwrap_or_default().parse()?)
}

fn audited(log: &Path, period: &Range<Timestamp>) -> Result<AuditedWrites> {
    let mut writes = AuditedWrites::default();
    for line in BufReader::new(File::open(log)?).lines() {
        let event: Value = serde_json::from_str(&line?)?;
        let received = timestamp(&event["requestReceivedTimestamp"])?;
        if !period.contains(&received) {
            continue;
        }

        let latency = timestamp(&event["stageTimestamp"])?.duration_since(received);
        writes.latency.record(0, latency.as_nanos().try_into()?);
        writes.failed += u64::from(event["responseStatus"]["code"].as_u64() >= Some(500));
        writes.renewals += u32::from(event["objectRef"]["resource"] == "leases");
    }
    Ok(writes)
}

/// Starts all pods as fast as possible, and then replaces some of them at a fixed rate.
pub(super) async fn run(target: &Target, size: Size) -> Result<Figures> {
    let nodes = size.pick(3, 100, 1_000);
    let deployments = size.pick(2, 5, 100);
    let replicas = size.or_tiny(100, 5);
    // The load is steady once the first pods have been replaced.
    let warm_up = size.or_tiny(40, 2);
    let measured = size.pick(2, 40, 120);

    let mut plane = ControlPlane::start(target).await?;
    plane.add_nodes(nodes).await?;
    let ((), starting) = target
        .measure(plane.add_deployments(deployments, replicas))
        .await?;

    let path = format!("{PODS}?limit={}", warm_up + measured);
    let list = plane.request(Method::GET, &path, &Value::Null).await?;
    let pods = list["items"]
        .as_array()
        .and_then(|pods| pods.split_at_checked(warm_up));
    let (first_pods, measured_pods) = pods.context("pods are missing")?;
    plane.catch_up(&first_pods[0]).await?;
    plane.delete(&first_pods[1..]).await?;

    let start = Timestamp::now();
    let api_server_before = plane.api_server_cpu()?;
    let ((), used) = target.measure(plane.delete(measured_pods)).await?;
    let api_server_cpu = plane.api_server_cpu()?.since(&api_server_before);
    let period = start..Timestamp::now();

    plane.until_available(deployments).await?;
    let audit_log = plane.directory.join("kube-apiserver.out");
    drop(plane);
    let writes = audited(&audit_log, &period)?;

    let mut figures = Figures::default();
    figures.push(
        "server CPU per started pod",
        Unit::Micros,
        starting.per((deployments * replicas).into()),
    );
    figures.push(
        "time to start all pods",
        Unit::Seconds,
        starting.elapsed.as_secs_f64(),
    );
    figures.usage(&used);
    figures.ratio(
        "API server CPUs",
        api_server_cpu.as_secs_f64(),
        used.elapsed.as_secs_f64(),
    );
    writes.add_figures(&mut figures, used.elapsed);
    Ok(figures)
}
