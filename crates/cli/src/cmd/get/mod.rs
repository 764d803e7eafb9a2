mod at;

use std::ffi::OsString;

use stentor_client::history::Moment;
use stentor_client::raw::Error;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::{bytes, key_range, linearizable, refuse_conflicts, refuse_surplus};
use crate::failure::{CliFailure, Result};
use crate::flags::int;
use crate::moment;
use crate::print::{OutputFormat, Show, hint, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Read a key or a range of keys
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  stentorctl get hello
  stentorctl get --prefix /services/ --limit 10
  stentorctl get --prefix '' --keys-only
  stentorctl get a c --sort-by MODIFY --order DESCEND
  stentorctl get hello --rev 2 -w json
  stentorctl get --prefix /app/ --at 10m
  stentorctl get --prefix '' --count-only -w fields")]
pub(crate) struct GetArgs {
    /// Key, or start and end of the range [KEY, RANGE_END)
    #[arg(value_name = "KEY [RANGE_END]")]
    pub(crate) key_and_end: Vec<OsString>,
    /// Read all keys with the prefix KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Read all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Maximum number of results; 0 for no limit
    #[arg(long, value_parser = int, default_value = "0")]
    pub(crate) limit: i64,
    /// Read at this revision; 0 for the latest
    #[arg(long, value_parser = int, default_value = "0")]
    pub(crate) rev: i64,
    /// Read the state at a moment: 10m (ago), 10:00, 2026-12-24T10:00 or a revision (Stentor only)
    #[arg(long, value_name = "MOMENT", value_parser = moment::parse)]
    at: Option<Moment>,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, default_value = "")]
    order: String,
    /// Sort field: CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, default_value = "")]
    sort_by: String,
    /// Consistency: linearizable (l) or serializable (s)
    #[arg(long, default_value = "l")]
    consistency: String,
    /// Print only the keys
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys; requires `-w fields`
    #[arg(long)]
    count_only: bool,
    /// Print only the values; requires `-w simple`
    #[arg(long)]
    print_value_only: bool,
    /// Read only keys modified at or above this revision
    #[arg(long, value_parser = int, default_value = "0")]
    min_mod_rev: i64,
    /// Read only keys modified at or below this revision
    #[arg(long, value_parser = int, default_value = "0")]
    max_mod_rev: i64,
    /// Read only keys created at or above this revision
    #[arg(long, value_parser = int, default_value = "0")]
    min_create_rev: i64,
    /// Read only keys created at or below this revision
    #[arg(long, value_parser = int, default_value = "0")]
    max_create_rev: i64,
    /// Fetch the result in chunks, for ranges that exceed the size limit of a response
    #[arg(long)]
    stream: bool,
}

impl GetArgs {
    /// Creates the request for these arguments.
    pub(crate) fn request(&self) -> Result<RangeRequest> {
        // `run` removes `--at` before calling this, so it is only still set within a transaction.
        if self.at.is_some() {
            return Err(CliFailure::args("`--at` is not supported in transactions"));
        }

        refuse_surplus(&self.key_and_end, 2, "get reads one key, or one range")?;
        let Some(key) = self.key_and_end.first() else {
            return Err(CliFailure::args(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        };
        let end = self.key_and_end.get(1).map(|end| bytes(end));
        let (key, range_end) = key_range(bytes(key), end, self.prefix, self.from_key)?.to_wire();

        if self.keys_only && self.count_only {
            return Err(CliFailure::args(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let linearizable = linearizable(&self.consistency)?;
        let target = self.sort_target()?;

        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: self.sort_order(target)?.into(),
            sort_target: target.into(),
            serializable: !linearizable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
            with_epoch: false,
        })
    }

    fn sort_order(&self, target: SortTarget) -> Result<SortOrder> {
        match self.order.to_uppercase().as_str() {
            "" => Ok(SortOrder::None),
            // Results are sorted by key anyway. Asking for that explicitly would keep the server from stopping at the
            // limit.
            "ASCEND" if target == SortTarget::Key => Ok(SortOrder::None),
            "ASCEND" => Ok(SortOrder::Ascend),
            "DESCEND" => Ok(SortOrder::Descend),
            _ => Err(CliFailure::unsupported(format!(
                "bad sort order {}",
                self.order
            ))),
        }
    }

    fn sort_target(&self) -> Result<SortTarget> {
        match self.sort_by.to_uppercase().as_str() {
            "" | "KEY" => Ok(SortTarget::Key),
            "CREATE" => Ok(SortTarget::Create),
            "MODIFY" => Ok(SortTarget::Mod),
            "VALUE" => Ok(SortTarget::Value),
            "VERSION" => Ok(SortTarget::Version),
            _ => Err(CliFailure::unsupported(format!(
                "bad sort target {}",
                self.sort_by
            ))),
        }
    }

    pub(crate) async fn run(mut self, session: &Session) -> Result<()> {
        let at = self.at.take();
        let request = self.request()?;
        if at.is_some() {
            refuse_conflicts("--at", &unsupported_by_history(&request))?;
        }
        self.check_format(session)?;

        let is_one_key = request.range_end.is_empty();
        let limit = request.limit;
        let session = &session.long_running_if(!is_one_key);
        let shown = if self.print_value_only {
            Show::Values
        } else {
            Show::Pairs
        };
        let response = match at {
            Some(moment) => with_spinner("reading", at::read(request, moment, session)).await?,
            None if self.stream => read_in_chunks(request, shown, session).await?,
            None => with_spinner("reading", session.connect().await?.call(request)).await?,
        };

        show(session.printer.get(&response, shown))?;
        // The other formats already say whether there are more keys.
        let is_simple = session.printer.format == OutputFormat::Simple;
        if is_simple && response.more {
            hint(&format!("There are more keys than these {limit}."));
        } else if is_simple && is_one_key && response.count == 0 {
            hint(
                "There is no such key. To read the keys that begin with it, add --prefix, or use `ls`.",
            );
        }
        Ok(())
    }

    /// Refuses an output format that doesn't fit the flags.
    fn check_format(&self, session: &Session) -> Result<()> {
        let format = session.printer.format;
        if self.count_only && format != OutputFormat::Fields {
            return Err(CliFailure::args(
                "--count-only is only for `--write-out=fields`",
            ));
        }
        if self.print_value_only && format != OutputFormat::Simple {
            return Err(CliFailure::args(
                "print-value-only is only for `--write-out=simple`",
            ));
        }
        session.printer.refuse_format(OutputFormat::Table)
    }
}

/// Returns the flags that reads of history don't support, each with whether the request uses it.
fn unsupported_by_history(request: &RangeRequest) -> [(&'static str, bool); 8] {
    [
        ("--rev", request.revision != 0),
        ("--sort-by", request.sort_target() != SortTarget::Key),
        ("--order", request.sort_order() != SortOrder::None),
        ("--consistency=s", request.serializable),
        ("--min-mod-rev", request.min_mod_revision != 0),
        ("--max-mod-rev", request.max_mod_revision != 0),
        ("--min-create-rev", request.min_create_revision != 0),
        ("--max-create-rev", request.max_create_revision != 0),
    ]
}

/// Fetches a range in chunks, and combines them into one response. If possible, prints the pairs as they arrive instead
/// of including them in the response.
async fn read_in_chunks(
    request: RangeRequest,
    shown: Show,
    session: &Session,
) -> Result<RangeResponse> {
    // Only the simple format can be printed incrementally. Do so only to a regular file: a pipe may block, and the
    // server aborts a stalled read.
    let prints_early = session.printer.format == OutputFormat::Simple
        && std::fs::metadata("/dev/stdout").is_ok_and(|out| out.is_file());

    let client = session.connect().await?;
    let mut chunks = client.range_stream(request).await?;
    let mut combined = RangeResponse::default();
    while let Some(chunk) = chunks.next().await? {
        let chunk = chunk
            .range_response
            .ok_or(Error::Protocol("a chunk without a response"))?;
        if prints_early {
            show(session.printer.get(&chunk, shown))?;
        } else {
            combined.kvs.extend(chunk.kvs);
        }

        combined.header = chunk.header.or(combined.header);
        combined.more |= chunk.more;
        combined.count = combined.count.max(chunk.count);
    }
    Ok(combined)
}
