use std::path::PathBuf;
use std::time::Instant;

use stentor_proto::etcdserverpb::DefragmentRequest;

use super::{all_endpoints, call_one};
use crate::failure::{CliFailure, Exit, Result, text};
use crate::go;
use crate::print::show;
use crate::progress::with_spinner;
use crate::session::Session;

/// Reclaim the disk space of deleted history, one member at a time
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  stentorctl defrag
  stentorctl defrag --cluster")]
pub(crate) struct DefragArgs {
    #[arg(hide = true)]
    ignored: Vec<String>,
    /// Use the endpoints of all cluster members
    #[arg(long)]
    cluster: bool,
    /// For scripts that were written for etcdutl: only checks that DIR is a data directory of Stentor, which needs no
    /// offline defragmentation
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
}

impl DefragArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        if let Some(data_dir) = &self.data_dir {
            return super::etcdutl::defragment(data_dir);
        }

        super::refuse_stray_endpoints(&self.ignored)?;

        let long_running = session.long_running();
        let mut failed = false;
        for endpoint in all_endpoints(session, self.cluster).await? {
            let start = Instant::now();
            let call = call_one(&long_running, &endpoint, DefragmentRequest {});
            let result = with_spinner(format!("defragmenting {endpoint}"), call).await;
            let took = go::duration(start.elapsed());

            match result {
                Ok(_) => show(format!(
                    "Finished defragmenting etcd member[{endpoint}]. took {took}\n"
                ))?,
                Err(error) => {
                    failed = true;
                    eprintln!(
                        "Failed to defragment etcd member[{endpoint}]. took {took}. ({})",
                        text(&error)
                    );
                }
            }
        }

        if !self.cluster {
            super::mention_other_members(session).await;
        }
        if failed {
            Err(CliFailure::silent(Exit::Error))
        } else {
            Ok(())
        }
    }
}
