mod at;

use std::ffi::OsString;

use stentor_client::history::Moment;
use stentor_client::raw::{Client, Error};
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::{bytes, key_range, linearizable, refuse_with};
use crate::failure::{Failure, Result};
use crate::flags::int;
use crate::moment;
use crate::print::{Format, Show, hint, show};
use crate::progress::waiting;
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
pub(crate) struct Args {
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

impl Args {
    /// Creates the request for these arguments.
    pub(crate) fn request(&self) -> Result<RangeRequest> {
        if self.at.is_some() {
            return Err(Failure::args("`--at` is not supported in transactions"));
        }
        let Some(key) = self.key_and_end.first() else {
            return Err(Failure::args(
                "get command needs one argument as key and an optional argument as range_end",
            ));
        };
        let end = self.key_and_end.get(1).map(|e| bytes(e));
        let (key, range_end) = key_range(bytes(key), end, self.prefix, self.from_key)?.to_wire();
        if self.keys_only && self.count_only {
            return Err(Failure::args(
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
        })
    }

    fn sort_order(&self, target: SortTarget) -> Result<SortOrder> {
        match self.order.to_uppercase().as_str() {
            "" => Ok(SortOrder::None),
            // The result is always in this order. With an explicit order, the server couldn't stop at the limit.
            "ASCEND" if target == SortTarget::Key => Ok(SortOrder::None),
            "ASCEND" => Ok(SortOrder::Ascend),
            "DESCEND" => Ok(SortOrder::Descend),
            _ => Err(Failure::unsupported(format!(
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
            _ => Err(Failure::unsupported(format!(
                "bad sort target {}",
                self.sort_by
            ))),
        }
    }

    pub(crate) async fn run(mut self, session: &Session) -> Result<()> {
        let at = self.at.take();
        let request = self.request()?;
        if at.is_some() {
            refuse_with("--at", &unsupported_by_history(&request))?;
        }
        let format = session.printer.format;
        if self.count_only && format != Format::Fields {
            return Err(Failure::args(
                "--count-only is only for `--write-out=fields`",
            ));
        }
        if self.print_value_only && format != Format::Simple {
            return Err(Failure::args(
                "print-value-only is only for `--write-out=simple`",
            ));
        }
        session.printer.refuse(Format::Table)?;
        let is_one_key = request.range_end.is_empty();
        let limit = request.limit;
        let session = &session.long_running_if(!is_one_key);
        let shown = if self.print_value_only {
            Show::Values
        } else {
            Show::Pairs
        };
        let response = match at {
            Some(moment) => waiting("reading", at::read(request, moment, session)).await?,
            None if self.stream => {
                // Only the simple format can be printed before the end. A pipe may block, and the server drops a stalled read.
                let is_early = format == Format::Simple
                    && std::fs::metadata("/dev/stdout").is_ok_and(|out| out.is_file());
                let print = |chunk: &RangeResponse| show(session.printer.get(chunk, shown));
                stream(
                    &session.connect().await?,
                    request,
                    is_early.then_some(&print),
                )
                .await?
            }
            None => waiting("reading", session.connect().await?.call(request)).await?,
        };
        show(session.printer.get(&response, shown))?;
        // The other formats already say whether there are more keys.
        if format == Format::Simple && response.more {
            hint(&format!("There are more keys than these {limit}."));
        } else if format == Format::Simple && is_one_key && response.count == 0 {
            hint(
                "There is no such key. To read the keys that begin with it, add --prefix, or use `ls`.",
            );
        }
        Ok(())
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

/// Fetches a range in chunks, and combines them to a single response. With `print`, that gets the pairs instead.
async fn stream(
    client: &Client,
    request: RangeRequest,
    print: Option<&impl Fn(&RangeResponse) -> Result<()>>,
) -> Result<RangeResponse> {
    let mut chunks = client.range_stream(request).await?;
    let mut whole = RangeResponse::default();
    while let Some(chunk) = chunks.next().await? {
        let chunk = chunk
            .range_response
            .ok_or(Error::Protocol("a chunk without a response"))?;
        match print {
            Some(print) => print(&chunk)?,
            None => whole.kvs.extend(chunk.kvs),
        }
        whole.header = chunk.header.or(whole.header);
        whole.more |= chunk.more;
        whole.count = whole.count.max(chunk.count);
    }
    Ok(whole)
}
