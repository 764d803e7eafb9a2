pub(super) mod grammar;

use std::io::IsTerminal as _;
use std::sync::mpsc;
use std::time::Duration;

use stentor_proto::etcdserverpb::TxnRequest;
use stentor_proto::etcdserverpb::request_op::Request;

use super::refuse_arguments;
use crate::failure::{CliFailure, Result};
use crate::input;
use crate::print::{OutputFormat, show};
use crate::progress::with_spinner;
use crate::session::Session;

/// Execute one of two lists of operations atomically, depending on comparisons
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The transaction is read from standard input. It consists of three parts, each followed by an empty line: \
comparisons, operations to execute if all comparisons are true, and operations to execute otherwise. \
Comparisons use mod, create, ver, val or lease, and =, !=, < or >.

Example:
  stentorctl txn -i
  mod(\"hello\") > \"0\"

  put hello \"it was there\"
  get hello

  put hello \"it was not\"
")]
pub(crate) struct TxnArgs {
    #[arg(hide = true)]
    none: Vec<String>,
    /// Print a prompt before each part of the input
    #[arg(short, long)]
    interactive: bool,
}

impl TxnArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        refuse_arguments(&self.none, "txn command does not accept argument")?;
        session.printer.refuse_format(OutputFormat::Table)?;

        let request = grammar::read(&mut input::lines(), |part| self.prompt(part))?;
        if !std::io::stdin().is_terminal() {
            refuse_further_input()?;
        }

        let client = session
            .long_running_if(has_range(&request))
            .connect()
            .await?;
        let response = with_spinner("running the transaction", client.call(request)).await?;
        show(session.printer.txn(&response))
    }

    fn prompt(&self, part: &str) -> Result<()> {
        if self.interactive {
            show(format!("{part}\n"))?;
        }
        Ok(())
    }
}

/// How long to wait for the end of the input, since a program may keep its pipe open until it has the result. A guess.
const END_OF_INPUT_TIMEOUT: Duration = Duration::from_millis(250);

/// Fails if text follows the transaction. One empty line too many has then moved operations out of their part.
fn refuse_further_input() -> Result<()> {
    let (sender, further_text) = mpsc::channel();
    std::thread::spawn(move || {
        let mut input = input::lines();
        let mut lines = std::iter::from_fn(|| input.line().ok().filter(|line| !line.is_empty()));
        sender.send(lines.find(|line| !line.trim().is_empty()))
    });

    match further_text.recv_timeout(END_OF_INPUT_TIMEOUT) {
        Ok(Some(line)) => Err(CliFailure::input(format!(
            "text follows the third empty line, which ends the transaction: {}",
            line.trim()
        ))),
        Ok(None) | Err(_) => Ok(()),
    }
}

/// Returns whether a transaction reads or deletes a range of keys.
fn has_range(txn: &TxnRequest) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .any(|op| match &op.request {
            Some(Request::RequestRange(range)) => !range.range_end.is_empty(),
            Some(Request::RequestDeleteRange(delete)) => !delete.range_end.is_empty(),
            _ => false,
        })
}
