//! A new run of `watch --follow --state` waits for what an old run has left at work, but not for daemons.

use std::fs::{self, File};
use std::process::Command;

use rustix::process::{Pid, kill_process};
use stentor_harness::process::{Running, Signal};

use crate::follow::FollowFixture;
use crate::guide::shell;
use crate::harness::stentor;

/// Prints the process ids of the guard, the command and the current shell, and blocks until the gate `work` opens.
/// Then it logs the start of the task.
const WORK: &str = r#"echo "working $guard $command $$"; read line <&4; echo old start >>log"#;

/// Runs until the test ends.
const DAEMON: &str = "sh -c 'read line <&5' >/dev/null 2>&1";

/// A named pipe at which scripts wait until it is dropped.
struct Gate {
    _writer: File,
}

impl Gate {
    fn new(fixture: &FollowFixture, name: &str) -> Gate {
        let path = fixture.dir.path().join(name);
        assert!(
            Command::new("mkfifo")
                .arg(&path)
                .status()
                .unwrap()
                .success()
        );
        // Opening a pipe only for writing would block until it has a reader.
        let writer = File::options().read(true).write(true).open(path).unwrap();
        Gate { _writer: writer }
    }
}

/// A watch whose command is in the middle of starting a task.
struct OldRun {
    fixture: FollowFixture,
    watch: Option<Running>,
    guard: i32,
    command: i32,
    /// The process that runs [`WORK`]: the command itself, or its child.
    worker: i32,
    work: Option<Gate>,
    _daemons: Gate,
}

impl OldRun {
    /// Starts a watch whose command runs `script` for a put, and waits until that has begun its [`WORK`].
    fn start(script: &str) -> OldRun {
        let fixture = FollowFixture::new(stentor(&[]));
        let work = Gate::new(&fixture, "work");
        let daemons = Gate::new(&fixture, "daemons");
        fixture.change(&["put task 1"]);

        let script = format!(
            "[ $STENTOR_WATCH_EVENT = put ] || exit 0
            exec 4<work 5<daemons
            export guard=$PPID command=$$
            {script}"
        );
        let mut watch = fixture.start("--follow --state=state", &script);
        let [guard, command, worker] = watch.find_line("work", |line| {
            let pids = line.strip_prefix("working ")?.split(' ');
            Vec::from_iter(pids.map(|pid| pid.parse().unwrap()))
                .try_into()
                .ok()
        });

        OldRun {
            fixture,
            watch: Some(watch),
            guard,
            command,
            worker,
            work: Some(work),
            _daemons: daemons,
        }
    }

    /// Sends a signal to the watch alone, and waits until it has ended.
    fn stop_watch(&mut self, signal: Signal) {
        self.watch.take().unwrap().signal(signal);
    }

    /// Withdraws the task, and starts a new watch whose output includes its standard error.
    fn start_next(&self) -> Running {
        self.fixture.change(&["del task"]);
        let script = r#"echo new $STENTOR_WATCH_EVENT >>log; echo ">" $STENTOR_WATCH_EVENT"#;
        let watch =
            format!("exec stentorctl watch --prefix --follow --state=state -- sh -c '{script}'");
        let mut command = shell(&watch, &self.fixture.server);
        Running::start(command.current_dir(&self.fixture.dir))
    }

    /// Checks that a new watch waits for the worker, and handles its first update only after the work is done.
    fn assert_next_waits(mut self) {
        let mut next = self.start_next();
        // The old watch may not have ended yet.
        let line = next.find_line("line", |line| {
            (!line.starts_with("Waiting for another watch")).then(|| line.to_owned())
        });
        assert!(line.starts_with("Waiting for the command"), "{line}");
        assert_names(&line, self.worker, "sh");

        self.work = None;
        next.until("> synced\n");
        let log = fs::read_to_string(self.fixture.dir.path().join("log")).unwrap();
        assert_eq!(log, "old start\nnew reset\nnew synced\n");
    }
}

/// Checks that a message names a process. Only Linux shows which processes have a file open.
#[track_caller]
fn assert_names(message: &str, pid: i32, program: &str) {
    let process = format!("process {pid} ({program})");
    assert!(
        !cfg!(target_os = "linux") || message.contains(&process),
        "{message}"
    );
}

fn kill(pid: i32) {
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
}

#[test]
fn a_new_run_waits_for_the_command_of_a_watch_that_was_stopped() {
    for signal in [Signal::TERM, Signal::KILL] {
        let mut old = OldRun::start(WORK);
        old.stop_watch(signal);
        old.assert_next_waits();
    }
}

#[test]
fn a_new_run_waits_for_a_command_that_has_closed_its_input() {
    let mut old = OldRun::start(&format!("exec </dev/null; {WORK}"));
    // The guard outlasts `pkill stentorctl`.
    kill_process(Pid::from_raw(old.guard).unwrap(), Signal::TERM).unwrap();
    old.stop_watch(Signal::KILL);

    let line = old.start_next().line();
    assert!(line.starts_with("Waiting for the command"), "{line}");
    assert_names(&line, old.guard, "stentorctl");
}

#[test]
fn a_new_run_waits_for_a_command_whose_guard_was_killed() {
    let mut old = OldRun::start(WORK);
    kill(old.guard);
    old.stop_watch(Signal::KILL);
    old.assert_next_waits();
}

#[test]
fn a_new_run_waits_for_the_child_of_a_killed_command_but_not_for_its_daemon() {
    let mut old = OldRun::start(&format!("{DAEMON} & sh -c '{WORK}'; true"));
    kill(old.command);
    old.stop_watch(Signal::KILL);
    old.assert_next_waits();
}

#[test]
fn a_new_run_waits_for_the_child_of_a_killed_handler_that_a_shell_wraps() {
    let handler = r#"export command=$$; sh -c "$WORK"; true"#;
    let old = OldRun::start(&format!("WORK='{WORK}' sh -c '{handler}'; exit $?"));
    // The shell then fails, and so the old watch ends by itself.
    kill(old.command);
    old.assert_next_waits();
}

#[test]
fn a_daemon_that_keeps_the_input_of_a_finished_command_does_not_block_a_new_run() {
    let mut old = OldRun::start(&format!("exec 6<&0; {DAEMON} <&6 & {WORK}"));
    old.stop_watch(Signal::KILL);
    old.assert_next_waits();
}

#[cfg(target_os = "linux")]
#[test]
fn a_daemon_with_its_own_session_does_not_block_a_new_run_after_the_command_was_killed() {
    let mut old = OldRun::start(&format!("setsid --fork {DAEMON}; sh -c '{WORK}'; true"));
    kill(old.command);
    old.stop_watch(Signal::KILL);
    old.assert_next_waits();
}

#[test]
fn a_second_watch_names_the_one_for_which_it_waits() {
    let old = OldRun::start(WORK);
    let line = old.start_next().line();
    assert!(line.starts_with("Waiting for another watch"), "{line}");
    assert!(
        !cfg!(target_os = "linux") || line.ends_with(" (stentorctl)"),
        "{line}"
    );
}
