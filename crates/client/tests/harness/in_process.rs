//! The server of the common tests in this process.

use anyhow::Result;
use stentor_client::ClientBuilder;
use stentor_harness::in_process::{Setup, TestMember};
use stentor_harness::network::Link;
use tonic::transport::Channel;

use super::{Route, over};
use crate::common::fixture::{Data, Fixture, Server};

/// Determines the cluster id.
const SEED: u64 = 1;

pub(crate) struct InProcess {
    flags: &'static [&'static str],
    /// `None` only during a restart.
    member: Option<TestMember>,
    routes: [Route; 2],
    backups: Vec<Vec<u8>>,
    /// Determines the id of the last new cluster.
    last_seed: u64,
}

pub(crate) async fn fixture(flags: &'static [&'static str]) -> Fixture<InProcess> {
    let member = Setup::new(flags).with_seed(SEED).start().await;
    let routes = std::array::from_fn(|_| Route::to(member.port()));
    Fixture::new(InProcess {
        flags,
        member: Some(member),
        routes,
        backups: Vec::new(),
        last_seed: SEED,
    })
    .await
    .unwrap()
}

impl InProcess {
    fn member(&self) -> &TestMember {
        self.member.as_ref().unwrap()
    }

    fn new_seed(&mut self) -> u64 {
        self.last_seed += 1;
        self.last_seed
    }
}

impl Server for InProcess {
    fn links(&self) -> [Link; 2] {
        self.routes.each_ref().map(|route| Link::clone(route))
    }

    fn builder(&self) -> ClientBuilder {
        over(self.routes.clone())
    }

    fn direct_builder(&self) -> ClientBuilder {
        Route::to(self.member().port()).builder()
    }

    fn channel(&self) -> Channel {
        self.member().channel()
    }

    fn release(&self) -> Result<u64> {
        Ok(0)
    }

    async fn metrics(&self) -> Result<String> {
        Ok(self.member().http("/metrics").await)
    }

    fn back_up(&mut self) -> Option<usize> {
        self.backups.push(self.member().back_up());
        Some(self.backups.len() - 1)
    }

    /// Only makes the member unreachable. Its disks crash at the restart.
    fn kill(&mut self) {
        self.routes.iter().for_each(Route::disconnect);
    }

    async fn restart(&mut self, data: Data) -> Result<()> {
        let old = self.member.take().unwrap();
        let new = match data {
            Data::Kept => old.crash().await,
            Data::RolledBack => Setup::new(self.flags).with_seed(SEED).start().await,
            Data::Restored(number) => {
                let setup = Setup::restored(&self.backups[number], self.flags);
                setup.with_seed(self.new_seed()).start().await
            }
            Data::Lost => {
                Setup::new(self.flags)
                    .with_seed(self.new_seed())
                    .start()
                    .await
            }
        };
        self.routes.iter().for_each(|route| route.join(new.port()));
        self.member = Some(new);
        Ok(())
    }
}
