//! Tests the client against members in this process. They form a single executable, since each one links a whole
//! server.
#![allow(clippy::unwrap_used, clippy::expect_used)]

/// Makes a test of each case in [`common`], with a member in this process.
macro_rules! common_tests {
    ($($name:ident $(since $oldest:literal)?),* $(,)?) => {
        mod in_process {$(
            #[tokio::test(start_paused = true)]
            async fn $name() -> anyhow::Result<()> {
                super::$name(crate::harness::fixture(&[]).await).await
            }
        )*}
    };
}

mod cancel;
mod common;
mod coordination;
mod follow;
mod harness;
mod history;
mod interface;
mod kv;
mod lease;
mod maintenance;
mod reflector;
mod stm;
mod transport;
mod typed;
mod watch;
