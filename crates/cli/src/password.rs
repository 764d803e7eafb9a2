//! Reads passwords from the terminal without showing them, from standard input, or from a file.

use std::io::{IsTerminal as _, stderr, stdin};

use console::Term;
use stentor_conventions::password;

use crate::failure::{CliFailure, Result};
use crate::input;

/// Asks for a password on the terminal. If standard input is not a terminal, reads its next line instead, so that
/// scripts can supply the password.
pub(crate) fn ask(prompt: &str) -> Result<String> {
    if !stdin().is_terminal() {
        return next_line();
    }

    let terminal = if stderr().is_terminal() {
        Term::stderr()
    } else {
        Term::stdout()
    };
    if !terminal.is_term() {
        return Err(CliFailure::args(
            "can't ask for a password, because standard output and error are redirected",
        ));
    }

    terminal.write_str(prompt)?;
    Ok(terminal.read_secure_line()?)
}

/// Asks for the new password of a user. If `interactive`, it must be entered twice; otherwise, it is the next line of
/// standard input.
pub(crate) fn ask_new(user: &str, interactive: bool) -> Result<String> {
    let password = if interactive {
        ask(&format!("Password of {user}: "))?
    } else {
        next_line()?
    };
    if password.is_empty() {
        return Err(CliFailure::args("empty password"));
    }
    if !stdin().is_terminal() {
        password::check_new(&password).map_err(CliFailure::args)?;
    }

    if interactive {
        let repeated = ask(&format!("Type password of {user} again for confirmation: "))?;
        if repeated != password {
            return Err(CliFailure::args("given passwords are different"));
        }
    }
    Ok(password)
}

/// Reads a password from a file.
pub(crate) fn read_file(path: &str) -> Result<String> {
    password::read(path).map_err(|error| {
        CliFailure::from(error).with_context(&format!("can't read the password from {path}"))
    })
}

/// Reads a password from one line of standard input. The rest of the input remains available to the command.
fn next_line() -> Result<String> {
    let unreadable = |error: &dyn std::error::Error| {
        CliFailure::input(error).with_context("can't read the password from standard input")
    };

    let line = input::lines().line().map_err(|error| unreadable(&error))?;
    let password = password::parse(&line).map_err(|error| unreadable(&error))?;
    Ok(password.to_owned())
}
