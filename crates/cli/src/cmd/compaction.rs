use stentor_client::history::Moment;
use stentor_proto::etcdserverpb::CompactionRequest;

use crate::failure::{CliFailure, Result};
use crate::print::{show, stamp};
use crate::progress::with_spinner;
use crate::session::Session;
use crate::{go, moment};

/// Delete the history before a revision
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Afterwards, `history`, `undo` and `restore-keys` can't go back beyond that revision, unless the members run with \
--history-retention.

Examples:
  stentorctl compaction 1200
  stentorctl compaction --physical 1200
  stentorctl compaction 1h     keep the last hour (Stentor only)
  stentorctl compaction now    keep no history (Stentor only)")]
pub(crate) struct CompactionArgs {
    /// Revision or time before which history is deleted; reads and watches that need the deleted history fail afterwards
    #[arg(value_name = "REVISION")]
    revision: Vec<String>,
    /// Wait until the server has reclaimed the space
    #[arg(long)]
    physical: bool,
}

impl CompactionArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let [revision] = self.revision.as_slice() else {
            return Err(CliFailure::args("compaction command needs 1 argument"));
        };
        let revision = match (go::parse_int(revision, 10), moment::parse(revision)) {
            (Ok(revision), _) => revision,
            (Err(_), Ok(time)) => revision_at(time, session).await?,
            (Err(cause), Err(_)) => return Err(CliFailure::error(cause)),
        };

        let client = session.long_running_if(self.physical).connect().await?;
        let request = CompactionRequest {
            revision,
            physical: self.physical,
        };
        with_spinner("compacting", client.call(request)).await?;
        show(format!("compacted revision {revision}\n"))
    }
}

/// Returns the revision of a time. Fails if the revision is uncertain, since a compaction can't be undone.
async fn revision_at(time: Moment, session: &Session) -> Result<i64> {
    let resolved = session.client()?.history().resolve(time).await?;
    if !resolved.is_reliable {
        let message = format!(
            "nothing was compacted: {}. It may be {}; pass a revision",
            moment::UNRELIABLE,
            stamp(resolved)
        );
        return Err(CliFailure::args(message));
    }
    Ok(resolved.revision.get())
}
