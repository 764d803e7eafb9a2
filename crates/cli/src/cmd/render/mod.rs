//! Keeps a file in step with keys, through a template.

mod filters;
mod source;
mod target;
mod template;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use stentor_client::Client;
use tokio::time::sleep;

use self::source::{FollowedKeys, Pairs};
use self::target::{FILE_PLACEHOLDER, Target};
use self::template::Template;
use crate::cmd::bytes;
use crate::failure::{CliFailure, Exit, Result};
use crate::interrupts::Interrupts;
use crate::print::show;
use crate::progress::with_spinner;
use crate::session::Session;
use crate::{escape, go};

/// Keep a file in step with keys, through a template
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct RenderArgs {
    /// Prefixes of the keys that the template reads
    #[arg(id = "PREFIX")]
    prefixes: Vec<OsString>,
    #[arg(long, hide = true, num_args = 0..=1)]
    prefix: Vec<OsString>,
    /// Template, in the language of Jinja
    #[arg(short, long, value_name = "FILE")]
    template: PathBuf,
    /// File to keep in step. Without it, the result is printed once
    #[arg(short, long, value_name = "FILE", aliases = ["out", "to", "dest"])]
    output: Option<PathBuf>,
    /// Shell command that must accept the new file before it replaces the old one. {file} stands for the new file
    #[arg(long, value_name = "COMMAND", requires = "output", value_parser = parse_check)]
    check: Option<String>,
    /// Shell command to run after the file was replaced
    #[arg(long, value_name = "COMMAND", requires = "output", alias = "exec")]
    reload: Option<String>,
    /// Render, check and reload once, and exit
    #[arg(long)]
    once: bool,
    /// Wait until the keys have been quiet for this long, but at most ten times as long
    #[arg(long, value_name = "DURATION", default_value = "500ms", value_parser = go::parse_duration)]
    settle: Duration,
    /// Time after which a check or a reload is killed, and counts as failed
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = go::parse_duration)]
    timeout: Duration,
    /// Permissions of the file, in octal [default: those of the old file, or 600]
    #[arg(long, value_parser = parse_mode)]
    mode: Option<u32>,
    /// Replace the file even if the prefixes have no keys at the start. Without this, a new or wrong cluster can't empty it
    #[arg(long)]
    allow_empty: bool,
    /// Go on if the endpoints now lead to an unrelated cluster, as `watch --follow` does with this flag
    #[arg(long)]
    accept_replaced_cluster: bool,
}

const HELP: &str = r#"The file always shows one revision, and keeps its mode and owner. Nothing is run if the result is the same. After a failed template or check, and during an outage, the last good file stays. Failures are tried again.

A template reads keys with two functions:
  key("/app/limit")        the value, always as text; an error if the key is missing, unless `| default(10)` follows
  keys("/app/servers/")    a mapping from the rest of each key to its value, in key order

Besides Jinja's filters, these quote and convert values:
  shell   nginx   tojson   urlencode   escape   b64encode   bool   int   fromjson

Example, with this template:
  {% for name, address in keys("/app/servers/") | items -%}
  server {{ address | nginx }};
  {% endfor %}

  stentorctl render /app/ --template nginx.conf.j2
  stentorctl render /app/ --template nginx.conf.j2 --output /etc/nginx/nginx.conf \
      --check 'nginx -t -c {file}' --reload 'nginx -s reload'"#;

/// Pauses before a failed attempt is repeated. They double from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

fn parse_check(command: &str) -> Result<String, String> {
    if command.contains(FILE_PLACEHOLDER) {
        Ok(command.to_owned())
    } else {
        Err(format!(
            "it would check the old file: name the new one, as in 'nginx -t -c {FILE_PLACEHOLDER}'"
        ))
    }
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok();
    mode.filter(|mode| *mode <= 0o777)
        .ok_or("expected a mode such as 644")
}

impl RenderArgs {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        let prefixes: Vec<Bytes> = self
            .prefixes
            .iter()
            .chain(&self.prefix)
            .map(|prefix| bytes(prefix))
            .collect();
        if prefixes.is_empty() {
            return Err(CliFailure::args(
                "name the prefixes that the template reads, such as /app/",
            ));
        }
        let template = Template::load(&self.template, &prefixes)?;

        let Some(file) = self.output.clone() else {
            return show(template.render(read_once(&prefixes, session).await?)?);
        };
        if same_file(&file, &self.template) {
            return Err(CliFailure::args("the output would replace the template"));
        }
        let mut target = Target {
            file,
            mode: self.mode,
            needs_keys: !self.allow_empty,
            check: self.check.clone(),
            reload: self.reload.clone(),
            timeout: self.timeout,
        };

        // Dropping the work removes its temporary file, and kills its command.
        let mut interrupts = Interrupts::listen()?;
        let work = async {
            if self.once {
                target
                    .update(&template, read_once(&prefixes, session).await)
                    .await
            } else {
                let keys = FollowedKeys::start(self.client(session)?, prefixes);
                keep_in_step(keys, &template, &mut target, self.settle).await
            }
        };
        tokio::select! {
            ended = work => ended,
            () = interrupts.next() => match self.once {
                true => Err(CliFailure::new(Exit::Interrupted, "interrupted")),
                false => Ok(()),
            },
        }
    }

    fn client(&self, session: &Session) -> Result<Client> {
        let mut builder = session.builder_reporting_outages()?;
        if self.accept_replaced_cluster {
            builder = builder.accept_replaced_cluster();
        }
        builder.build().map_err(CliFailure::args)
    }
}

fn same_file(one: &std::path::Path, other: &std::path::Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

async fn read_once(prefixes: &[Bytes], session: &Session) -> Result<Pairs> {
    source::read(&session.long_running().client()?, prefixes).await
}

/// Updates the target after each burst of changes, and after a failure. Returns only if the keys can't be followed.
async fn keep_in_step(
    mut keys: FollowedKeys,
    template: &Template,
    target: &mut Target,
    settle: Duration,
) -> Result<()> {
    with_spinner("reading the keys", keys.listed()).await?;

    let mut pause = FIRST_PAUSE;
    loop {
        let Err(failure) = target.update(template, keys.current().await).await else {
            pause = FIRST_PAUSE;
            keys.changed().await?;
            keys.settled(settle).await?;
            continue;
        };

        let message = escape::controls(failure.message.unwrap_or_default().as_bytes());
        eprintln!(
            "Warning: {message}\nTrying again in {}, or when a key changes.",
            go::duration(pause)
        );
        tokio::select! {
            changed = keys.changed() => {
                changed?;
                keys.settled(settle).await?;
            }
            () = sleep(pause) => pause = LONGEST_PAUSE.min(2 * pause),
        }
    }
}
