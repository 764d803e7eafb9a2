use std::str::FromStr as _;

use clap_complete::Shell;

use crate::failure::{CliFailure, Result};
use crate::go;
use crate::print::show;

/// Print a completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  source <(stentorctl completion bash)
  stentorctl completion zsh > \"${fpath[1]}/_stentorctl\"
  stentorctl completion fish > ~/.config/fish/completions/stentorctl.fish")]
pub(crate) struct CompletionArgs {
    /// Shell: bash, zsh, fish, powershell or elvish
    shell: Vec<String>,
}

impl CompletionArgs {
    pub(crate) fn run(self, mut program: clap::Command) -> Result<()> {
        let [name] = self.shell.as_slice() else {
            let message = format!("accepts 1 arg(s), received {}", self.shell.len());
            return Err(CliFailure::error(message));
        };
        let shell = Shell::from_str(name).map_err(|_| {
            let name = go::quote(name);
            CliFailure::error(format!(
                "invalid argument {name} for \"stentorctl completion\""
            ))
        })?;

        let mut script = Vec::new();
        clap_complete::generate(shell, &mut program, "stentorctl", &mut script);
        show(script)
    }
}
