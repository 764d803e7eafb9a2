use std::ffi::OsString;
use std::io::Read;

use bytes::Bytes;
use stentor_proto::etcdserverpb::PutRequest;

use super::{bytes, lease_id, refuse_surplus};
use crate::failure::{CliFailure, Result};
use crate::print::{OutputFormat, show};
use crate::session::Session;

/// Store a value under a key
#[derive(Debug, clap::Args)]
#[command(after_help = "\
If VALUE is missing, it is read from standard input. Put -- before a VALUE that starts with a dash.

Examples:
  stentorctl put hello world
  stentorctl put key -- --value
  cat config.json | stentorctl put config
  stentorctl put session alive --lease=694d5765fc71500b
  stentorctl put hello again --prev-kv")]
pub(crate) struct PutArgs {
    /// Key and value; without a value, standard input is used
    #[arg(value_name = "KEY [VALUE]")]
    pub(crate) key_and_value: Vec<OsString>,
    /// Lease to attach the key to, in hexadecimal
    #[arg(long, default_value = "0", value_name = "ID")]
    lease: String,
    /// Print the previous pair
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    ignore_lease: bool,
}

impl PutArgs {
    /// Creates the request for these arguments. Reads a missing value from `input`.
    pub(crate) fn request(&self, input: impl Read) -> Result<PutRequest> {
        refuse_surplus(
            &self.key_and_value,
            2,
            "put quotes around a key or a value that has spaces",
        )?;

        let key = self.key_and_value.first().ok_or_else(usage)?;
        let value = match self.key_and_value.get(1) {
            Some(_) if self.ignore_value => {
                return Err(CliFailure::args(
                    "put command needs only 1 argument when 'ignore-value' is set",
                ));
            }
            Some(value) => bytes(value),
            None if self.ignore_value => Bytes::new(),
            None => read_all(input).ok_or_else(usage)?,
        };

        Ok(PutRequest {
            key: bytes(key),
            value,
            lease: lease_id(&self.lease, "")?,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }

    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        session.printer.refuse_format(OutputFormat::Table)?;
        let request = self.request(std::io::stdin().lock())?;
        let response = session.call(request).await?;
        show(session.printer.put(&response))
    }
}

fn usage() -> CliFailure {
    CliFailure::args("put command needs 1 argument and input from stdin or 2 arguments")
}

/// Reads the whole input. Returns `None` if it is empty.
fn read_all(mut input: impl Read) -> Option<Bytes> {
    let mut value = Vec::new();
    input.read_to_end(&mut value).ok()?;
    (!value.is_empty()).then(|| value.into())
}
