use stentor_client::history::Moment;
use stentor_proto::etcdserverpb::CompactionRequest;

use crate::failure::{Failure, Result};
use crate::print::{show, stamp};
use crate::progress::waiting;
use crate::session::Session;
use crate::{go, moment};

/// Delete the history before a revision
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  stentorctl compaction 1200
  stentorctl compaction --physical 1200
  stentorctl compaction 1h     keep the last hour (Stentor only)
  stentorctl compaction now    keep no history (Stentor only)")]
pub(crate) struct Args {
    /// Revision or time to compact; reads and watches of earlier revisions fail afterwards
    #[arg(value_name = "REVISION")]
    revision: Vec<String>,
    /// Wait until the server has reclaimed the space
    #[arg(long)]
    physical: bool,
}

impl Args {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let [revision] = self.revision.as_slice() else {
            return Err(Failure::args("compaction command needs 1 argument"));
        };
        let revision = match (go::parse_int(revision, 10), moment::parse(revision)) {
            (Ok(revision), _) => revision,
            (Err(_), Ok(time)) => revision_at(time, session).await?,
            (Err(cause), Err(_)) => return Err(Failure::error(cause)),
        };
        let client = session.long_running_if(self.physical).connect().await?;
        waiting(
            "compacting",
            client.call(CompactionRequest {
                revision,
                physical: self.physical,
            }),
        )
        .await?;
        show(format!("compacted revision {revision}\n"))
    }
}

/// Returns the revision of a time. A compaction can't be undone, so an uncertain one is refused.
async fn revision_at(time: Moment, session: &Session) -> Result<i64> {
    let found = session.client()?.history().resolve(time).await?;
    if !found.is_reliable {
        let why = format!(
            "nothing was compacted: {}. It may be {}; pass a revision",
            moment::UNRELIABLE,
            stamp(found)
        );
        return Err(Failure::args(why));
    }
    Ok(found.revision.get())
}
