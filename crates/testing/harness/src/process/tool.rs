//! Runs command-line tools. All functions panic if a tool can't be started, or a wait exceeds [`TIMEOUT`].

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use rustix::process::{Pid, Signal, kill_process};

use super::{TIMEOUT, remove_variables};

/// Returns a command for etcdctl or stentorctl that inherits no settings from this process.
pub fn ctl_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    remove_variables(&mut command, &["ETCDCTL_"]);

    // The default of 5 s is too short on a busy machine.
    command
        .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
        .env("ETCDCTL_DIAL_TIMEOUT", "60s");
    command
}

/// Converts bytes to text without losing information.
pub fn to_text(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned)
}

/// Result of a tool.
#[derive(Debug, PartialEq, Eq)]
pub struct Run {
    /// Exit code; -1 after a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// A running tool.
pub struct Running {
    child: Child,
    pieces: Receiver<Vec<u8>>,
    /// Output that has arrived, except for the lines that were taken.
    seen: Vec<u8>,
    errors: Option<JoinHandle<Vec<u8>>>,
}

impl Running {
    /// Starts a command with pipes for its input and output.
    pub fn start(command: &mut Command) -> Running {
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        let mut out = child.stdout.take().expect("a pipe");
        let mut err = child.stderr.take().expect("a pipe");

        // Each pipe has its own thread, so that the tool never blocks on a full one.
        let (send, pieces) = channel();
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(n @ 1..) = out.read(&mut piece)
                && send.send(piece[..n].to_vec()).is_ok()
            {}
        });

        let errors = std::thread::spawn(move || {
            let mut all = Vec::new();
            err.read_to_end(&mut all).ok();
            all
        });

        Running {
            child,
            pieces,
            seen: Vec::new(),
            errors: Some(errors),
        }
    }

    /// Writes a line to its input.
    pub fn say(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}")
            .expect("the tool reads its input");
    }

    /// Returns the id of the process.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the tool is running");
    }

    /// Reads until the output ends with `last`, and returns all of it.
    pub fn until(&mut self, last: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        while !self.seen.ends_with(last.as_bytes()) {
            self.expect_more(deadline, last);
        }
        to_text(&self.seen)
    }

    /// Takes the next line of the output, without its end.
    pub fn line(&mut self) -> String {
        self.find_line("line", |line| Some(line.to_owned()))
    }

    /// Takes lines until `accept` returns something.
    pub fn find_line<T>(&mut self, what: &str, accept: impl Fn(&str) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let Some(end) = self.seen.iter().position(|byte| *byte == b'\n') else {
                self.expect_more(deadline, what);
                continue;
            };
            let line = to_text(&self.seen[..end]);
            self.seen.drain(..=end);
            if let Some(found) = accept(&line) {
                return found;
            }
            assert!(
                Instant::now() < deadline,
                "no {what}; the last line was {line}"
            );
        }
    }

    /// Writes `input`, closes it, and waits for the end of the tool.
    pub fn finish(mut self, input: &str) -> Run {
        // The tool may end without reading its input.
        self.child
            .stdin
            .take()
            .expect("a pipe")
            .write_all(input.as_bytes())
            .ok();
        self.end()
    }

    /// Waits for the end of the tool.
    pub fn end(mut self) -> Run {
        let deadline = Instant::now() + TIMEOUT;
        while self.read(deadline, "end") {}
        self.result()
    }

    fn expect_more(&mut self, deadline: Instant, what: &str) {
        assert!(
            self.read(deadline, what),
            "the tool has ended without {what:?}: {:?}",
            self.result()
        );
    }

    /// Returns false at the end of the output.
    fn read(&mut self, deadline: Instant, what: &str) -> bool {
        match self
            .pieces
            .recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            Ok(piece) => self.seen.extend(piece),
            Err(RecvTimeoutError::Disconnected) => return false,
            Err(RecvTimeoutError::Timeout) => panic!(
                "no {what:?} within {TIMEOUT:?}, after {:?}",
                to_text(&self.seen)
            ),
        }
        true
    }

    fn result(&mut self) -> Run {
        let code = self
            .child
            .wait()
            .expect("the tool was started")
            .code()
            .unwrap_or(-1);
        let errors = self
            .errors
            .take()
            .and_then(|reader| reader.join().ok())
            .expect("the errors are taken once");
        Run {
            code,
            out: to_text(&self.seen),
            err: to_text(&errors),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both fail only if the tool has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
