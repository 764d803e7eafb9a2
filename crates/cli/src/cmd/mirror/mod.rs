mod copied;
mod sync;

use std::cell::Cell;
use std::convert::Infallible;
use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use stentor_client::raw::settings::{Login, TlsSettings};
use stentor_client::{ErrorKind, Revision};

use self::sync::{Mirror, Prefixes};
use super::bytes;
use crate::failure::{CliFailure, Exit, Result};
use crate::flags::{int, uint};
use crate::interrupts::Interrupts;
use crate::print::show;
use crate::session::{Session, require_password};
use crate::{go, password};

/// Copy keys to another cluster, and keep the copy up to date
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The mirror runs until it is interrupted, and then prints how to continue. Every 30 seconds it prints the number of \
puts and deletes so far. If the source was restored from a backup or replaced by another cluster, the mirror stops \
and leaves the copy unchanged.

The copied keys have no leases: they are deleted when the source deletes them. Other keys at the destination are \
kept, including keys that the source deleted while no mirror was running.

Examples:
  stentorctl make-mirror 10.1.0.1:2379
  stentorctl make-mirror --prefix /config/ --dest-prefix /from-a/config/ 10.1.0.1:2379,10.1.0.2:2379")]
pub(crate) struct MirrorArgs {
    /// Comma-separated addresses of the other cluster
    #[arg(value_name = "DESTINATION")]
    destination: Vec<String>,
    /// Copy only keys with this prefix
    #[arg(long, default_value = "")]
    prefix: OsString,
    /// Prefix at the destination that replaces the source prefix
    #[arg(long, value_name = "PREFIX", default_value = "")]
    dest_prefix: OsString,
    /// Remove the source prefix at the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// Copy only changes from this revision on; the destination must have all earlier ones
    #[arg(long, value_parser = int, default_value = "0", hide_default_value = true)]
    rev: i64,
    /// Maximum number of operations per transaction at the destination
    #[arg(long, value_parser = uint, default_value = "128")]
    max_txn_ops: u64,
    /// Verify certificates of TLS-enabled destination servers using this CA bundle
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_cacert: String,
    /// Client certificate for the destination; requires --dest-key
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_cert: String,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_key: String,
    /// Use unencrypted connections for destinations without a scheme, unless other flags request TLS
    #[arg(long, action = clap::ArgAction::Set, value_parser = go::parse_bool, default_value = "true",
        value_name = "BOOL")]
    dest_insecure_transport: bool,
    /// User at the destination, as NAME or NAME:PASSWORD
    #[arg(long, value_name = "NAME[:PASSWORD]", default_value = "")]
    dest_user: String,
    /// Password of the destination user
    #[arg(long, value_name = "PASSWORD", default_value = "")]
    dest_password: String,
}

/// Interval between printed counts of copied keys.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

impl MirrorArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let destination = self.destination(session)?;
        let prefixes = self.prefixes()?;
        let from = Revision::new(self.rev).filter(|rev| *rev > Revision::FIRST);
        let max_txn_ops = usize::try_from(self.max_txn_ops)
            .unwrap_or(usize::MAX)
            .max(1);

        let written = Cell::new(0);
        let source = session.connected_client().await?;
        let destination = destination.connected_client().await?;
        let mut mirror = Mirror::new(source, destination, prefixes, max_txn_ops, &written);

        let mut interrupts = Interrupts::listen()?;
        let result = tokio::select! {
            Err(error) = mirror.run(from) => match error.kind() {
                // Don't suggest `--rev` below, since the old store's revisions mean nothing in the new one.
                ErrorKind::HistoryReset | ErrorKind::OtherCluster => return Err(error.into()),
                _ => Err(error.into()),
            },
            result = report_progress(&written) => result,
            () = interrupts.next() => Err(CliFailure::silent(Exit::Interrupted)),
        };

        match mirror.resume_revision() {
            Some(next) => {
                eprintln!(
                    "the destination has all changes before revision {next}: continue with --rev={next}"
                );
            }
            None => eprintln!(
                "the destination is not up to date yet. If the source deletes keys before the next run, they remain at \
                 the destination"
            ),
        }
        result.map(|never| match never {})
    }

    /// Returns the connection settings for the other cluster.
    fn destination(&self, session: &Session) -> Result<Session> {
        let [endpoints] = self.destination.as_slice() else {
            return Err(CliFailure::args(
                "make-mirror takes one destination argument",
            ));
        };

        let tls = TlsSettings {
            cacert: self.dest_cacert.clone(),
            cert: self.dest_cert.clone(),
            key: self.dest_key.clone(),
            insecure_transport: self.dest_insecure_transport,
            insecure_skip_verify: false,
        };
        let tls = tls
            .checked()
            .map_err(|_| CliFailure::args("--dest-cert and --dest-key must be used together"))?;

        let login = Login::of_user(&self.dest_user, &self.dest_password, || {
            require_password(password::ask("Destination password: ")?)
        })?;
        Ok(session.for_cluster(
            stentor_conventions::text::list(endpoints)
                .map(str::to_owned)
                .collect(),
            login,
            tls,
        ))
    }

    fn prefixes(&self) -> Result<Prefixes> {
        let source = bytes(&self.prefix);
        let destination = bytes(&self.dest_prefix);
        let destination = match (self.no_dest_prefix, destination.is_empty()) {
            (true, false) => {
                return Err(CliFailure::args(
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
                ));
            }
            (true, true) => Bytes::new(),
            (false, true) => source.clone(),
            (false, false) => destination,
        };
        Ok(Prefixes {
            source,
            destination,
        })
    }
}

async fn report_progress(written: &Cell<u64>) -> Result<Infallible> {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        show(format!("{}\n", written.get()))?;
    }
}
