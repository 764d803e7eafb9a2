//! The server of the client's tests as a process of Stentor or etcd, with two proxies in front of it.

use std::path::{Path, PathBuf};

use anyhow::Result;
use stentor_client::{Client, ClientBuilder};
use stentor_harness::network::{Link, Proxy};
use stentor_harness::process::{self, Rollback};
use stentor_harness::programs::{self, Version};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::common::fixture::{self, Data, Server};

pub(crate) type Fixture = fixture::Fixture<Process>;

impl Fixture {
    pub(crate) async fn start(binary: &Path) -> Result<Fixture> {
        Fixture::new(Process::start(binary)?).await
    }
}

pub(crate) struct Process {
    binary: PathBuf,
    pub(crate) process: process::Server,
    /// If there is a relay, all clients use that.
    relay: Option<process::Server>,
    pub(crate) proxies: [Proxy; 2],
    endpoint: Endpoint,
}

impl Process {
    pub(crate) fn start(binary: &Path) -> Result<Process> {
        let process = process::Server::start(binary, &[])?;
        Process::new(binary, process, None)
    }

    /// Puts a relay between the proxies and the server.
    pub(crate) fn behind_relay(self) -> Result<Process> {
        let source = self.process.endpoint();
        let relay = process::Server::start_relay(programs::stentor(), &source, &[])?;
        Process::new(&self.binary, self.process, Some(relay))
    }

    fn new(
        binary: &Path,
        process: process::Server,
        relay: Option<process::Server>,
    ) -> Result<Process> {
        let url = relay.as_ref().unwrap_or(&process).endpoint();
        let proxies = [Proxy::start(&url)?, Proxy::start(&url)?];
        Ok(Process {
            binary: binary.to_owned(),
            process,
            relay,
            proxies,
            endpoint: url.try_into()?,
        })
    }

    /// Makes the copy that [`Data::RolledBack`] needs.
    pub(crate) async fn save_data(&mut self) -> Result<()> {
        self.process.stop().await?;
        self.process.copy_data()?;
        self.process.restart()
    }
}

impl Server for Process {
    fn links(&self) -> [Link; 2] {
        self.proxies.each_ref().map(|proxy| Link::clone(proxy))
    }

    fn builder(&self) -> ClientBuilder {
        Client::builder(self.proxies.iter().map(Proxy::endpoint))
    }

    fn direct_builder(&self) -> ClientBuilder {
        Client::builder([self.relay.as_ref().unwrap_or(&self.process).endpoint()])
    }

    fn channel(&self) -> Channel {
        self.endpoint.connect_lazy()
    }

    fn release(&self) -> Result<u64> {
        let (_, minor, _) = Version::of(&self.binary)?.number;
        Ok(minor.into())
    }

    async fn metrics(&self) -> Result<String> {
        let mut stream = TcpStream::connect(self.process.address()).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    }

    fn kill(&mut self) {
        self.process.kill();
        if let Some(relay) = &mut self.relay {
            relay.kill();
        }
    }

    async fn restart(&mut self, data: Data) -> Result<()> {
        let directory = self.process.data_dir();
        match data {
            Data::Kept => {}
            Data::RolledBack => self.process.roll_back(Rollback::WithoutTrace)?,
            Data::Restored(number) => anyhow::bail!("there is no backup {number}"),
            Data::Lost => std::fs::remove_dir_all(&directory)?,
        }
        self.process.restart()?;

        if let Some(relay) = &mut self.relay {
            // A relay would end the first calls while it replaces an outdated copy.
            std::fs::remove_dir_all(relay.data_dir())?;
            relay.restart()?;
        }
        Ok(())
    }
}
