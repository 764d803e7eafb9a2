use std::ffi::OsString;
use std::time::Duration;

use stentor_proto::etcdserverpb::DeleteRangeRequest;

use super::{PREFIX_FLAG_HINT, bytes, key_range, may_need_prefix_flag};
use crate::failure::{CliFailure, Result};
use crate::go;
use crate::print::{OutputFormat, hint, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Delete a key or a range of keys
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  stentorctl del hello
  stentorctl del --prefix /services/
  stentorctl del a c --range
  stentorctl del hello --prev-kv")]
pub(crate) struct DelArgs {
    /// Key, or start and end of the range [KEY, RANGE_END)
    #[arg(value_name = "KEY [RANGE_END]")]
    key_and_end: Vec<OsString>,
    /// Delete all keys with the prefix KEY
    #[arg(long)]
    prefix: bool,
    /// Delete all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Print the deleted pairs
    #[arg(long)]
    prev_kv: bool,
    /// Confirm that the second argument is a range end. Without this flag, the command first warns, and waits 2 s
    #[arg(long)]
    range: bool,
}

/// Delay before deleting a range, so that a user who meant the second argument as another key can cancel.
const CANCEL_TIME: Duration = Duration::from_secs(2);

impl DelArgs {
    /// Creates the request for these arguments.
    pub(crate) fn request(&self) -> Result<DeleteRangeRequest> {
        let (key, end) = match self.key_and_end.as_slice() {
            [key] => (key, None),
            [key, end] => (key, Some(bytes(end))),
            _ => {
                let usage =
                    "del command needs one argument as key and an optional argument as range_end";
                return Err(CliFailure::args(usage));
            }
        };

        let (key, range_end) = key_range(bytes(key), end, self.prefix, self.from_key)?.to_wire();
        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        })
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let request = self.request()?;

        if self.key_and_end.len() > 1 && !self.range {
            eprintln!(
                "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next {} \
                 seconds to cancel. You can provide `--range` flag to avoid the delay.",
                go::quote(&request.key),
                go::quote(&request.range_end),
                CANCEL_TIME.as_secs(),
            );
            tokio::time::sleep(CANCEL_TIME).await;
        }

        let may_need_prefix_flag = may_need_prefix_flag(&request.key, &request.range_end);
        let client = session
            .long_running_if(!request.range_end.is_empty())
            .connect()
            .await?;
        let response = with_spinner("deleting", client.call(request)).await?;

        show(session.printer.del(&response))?;
        if may_need_prefix_flag && response.deleted == 0 {
            hint(PREFIX_FLAG_HINT);
        }
        Ok(())
    }
}
