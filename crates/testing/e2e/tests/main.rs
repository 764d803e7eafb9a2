//! Tests with Stentor and etcd as processes. `stentor_harness::programs` explains how they are found.

/// Makes two tests of each async function that takes the path of a server: `NAME::stentor`, and `NAME::etcd` with each
/// available release. `NAME since 36` leaves out the releases before 3.6.
macro_rules! with_each_server {
    ($($name:ident $(since $oldest:literal)?),* $(,)?) => {$(
        mod $name {
            use anyhow::{Context as _, Result};
            use stentor_harness::programs::{self, Release};

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn stentor() -> Result<()> {
                super::$name(programs::stentor()).await
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn etcd() -> Result<()> {
                for release in Release::since_or_skip(Release::OLDEST$(.max($oldest))?) {
                    super::$name(&release.etcd).await.with_context(|| release.etcd.display().to_string())?;
                }
                Ok(())
            }
        }
    )*};
}

/// Makes the tests of [`with_each_server`] for each case in [`common`].
macro_rules! common_tests {
    ($($name:ident $(since $oldest:literal)?),* $(,)?) => {
        mod processes {
            $(async fn $name(binary: &std::path::Path) -> anyhow::Result<()> {
                super::$name(crate::sdk::process::Fixture::start(binary).await?).await
            })*

            with_each_server!($($name $(since $oldest)?),*);
        }
    };
}

#[cfg(target_os = "linux")]
mod agents;
#[path = "../../../client/tests/common/mod.rs"]
mod common;
#[cfg(target_os = "linux")]
mod endpoints;
mod interop;
mod migrate;
mod sdk;
