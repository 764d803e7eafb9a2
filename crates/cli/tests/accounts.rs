//! Users, roles and logins.

use std::fs::File;
use std::io::Write as _;
use std::process::{Child, Stdio};
use std::time::Instant;

use rustix::termios::{LocalModes, tcgetattr};
use stentor_harness::process::{Server, TIMEOUT, free_url, to_text};

use crate::harness::{Tool, each_server, join, read_until, terminal, two_stentors, words};
use crate::members::{until_done, variable};
use crate::steps::{compare, since, step, with_input};

macro_rules! formats {
    ($($line:literal),* $(,)?) => {
        [$(step($line), step(concat!($line, " -w json")), step(concat!($line, " -w fields")),
           step(concat!($line, " -w protobuf"))),*]
    };
}

#[test]
fn role_output_matches_etcdctl() {
    let mut steps = vec![step("role add r")];
    steps.extend(formats![
        "role grant-permission r read /a",
        "role grant-permission r write /b /c",
        "role grant-permission r ReadWrite /d/ --prefix",
        "role grant-permission r read /e --from-key",
        "role list",
        "role get r",
    ]);

    steps.extend([
        step("role add r"),
        step("role add a -w json"),
        step("role add b -w fields"),
        step("role add c -w protobuf"),
        step("role revoke-permission r /a"),
        step("role revoke-permission r /a"),
        step("role revoke-permission r /b /c"),
        step("role revoke-permission r /d/ --prefix -w json"),
        step("role revoke-permission r /e --from-key"),
        step("role grant-permission r read '' --prefix"),
        step("role get r"),
        step("role grant-permission r write '' --from-key"),
        step("role get r"),
        step("role grant-permission r write ''"),
        step("role get r"),
        since(37, "role revoke-permission r '' --from-key"),
        since(37, "role revoke-permission r ''"),
        step("role grant-permission r read \u{ff} --prefix"),
        step("role get r"),
        step("role grant-permission r read /b /a"),
        step("role delete r"),
        step("role delete r"),
        step("role get r"),
    ]);

    compare(&steps);
}

#[test]
fn user_output_matches_etcdctl() {
    let mut steps = vec![
        since(35, "user add a --new-user-password=secret"),
        step("user add b:secret -w json"),
        step("user add c:secret -w fields"),
        step("user add d:secret:2 -w protobuf"),
        with_input("user add e --interactive=false", "secret\n"),
        since(35, "user add f --no-password"),
        since(35, "user add g:h --no-password"),
        step("role add r"),
        step("role add s"),
        step("role grant-permission r readwrite /d/ --prefix"),
        with_input("user passwd b --interactive=false", "other\n"),
        with_input("user passwd b --interactive=false -w json", "other\n"),
        with_input("user passwd nobody --interactive=false", "other\n"),
    ];

    steps.extend(formats!["user grant-role b r"]);
    steps.extend([
        step("user grant-role b s"),
        step("user list"),
        step("user list -w json"),
        step("user list -w protobuf"),
        step("user get b"),
        step("user get b -w json"),
        step("user get b -w protobuf"),
        step("user get b --detail"),
        step("user get b --detail -w json"),
        step("user get b --detail -w fields"),
        step("user get a"),
        step("user get a --detail"),
        step("user revoke-role b r"),
        step("user revoke-role b r"),
        step("user grant-role b nothing"),
        step("user grant-role nobody r"),
        step("user get nobody"),
        step("user get nobody --detail"),
        step("user add b:secret"),
        step("user delete b"),
        step("user delete b"),
        step("user delete c -w json"),
        step("user delete e -w fields"),
    ]);

    compare(&steps);
}

#[test]
fn usage_errors_match_etcdctl() {
    compare(&[
        step("auth enable x"),
        step("auth disable x"),
        since(35, "auth status x"),
        step("user add"),
        step("user add a b"),
        step("user add :secret"),
        step("user get"),
        step("user list x"),
        step("user delete"),
        step("user passwd"),
        step("user grant-role a"),
        step("user revoke-role a"),
        step("role add"),
        step("role add ''"),
        step("role get a b"),
        step("role list x"),
        step("role delete"),
        step("role grant-permission r read"),
        step("role grant-permission r nothing k"),
        step("role grant-permission r read a --prefix --from-key"),
        step("role grant-permission r read a b --prefix"),
        step("role grant-permission r read a b --from-key"),
        step("role revoke-permission r"),
        step("role revoke-permission r a b --prefix"),
    ]);
}

#[test]
fn logins_match_etcdctl() {
    compare(&[
        since(36, "auth status"),
        since(37, "auth status -w json"),
        since(35, "auth status -w protobuf"),
        step("auth enable"),
        step("auth disable"),
        step("user add root:secret"),
        step("user add me:mine"),
        step("role add mine"),
        step("role grant-permission mine readwrite k"),
        step("user grant-role me mine"),
        step("auth enable"),
        step("put k v"),
        step("--user root:secret put k v"),
        step("--user root --password secret get k"),
        step("--user root:wrong get k"),
        step("--user nobody:secret get k"),
        step("--user me:mine get k"),
        step("--user me:mine del k"),
        step("--user me:mine put other v"),
        step("--user me:mine user get me"),
        step("--user me:mine role get mine"),
        step("--user me:mine user list"),
        step("--user me:mine auth disable"),
        step("--user root:secret auth enable"),
        since(36, "--user root:secret auth status"),
        since(36, "--user root:secret role get root"),
        step("--user root:secret role get root -w json"),
        step("--user root:secret role get root -w fields"),
        since(36, "--user root:secret user get root --detail"),
        step("--user root:secret user delete root"),
        step("--user root:secret role delete root"),
        step("--user root:secret user revoke-role root root"),
        step("--user root:secret auth disable"),
        step("get k"),
    ]);
}

/// Answers a prompt, once the terminal has stopped showing what is typed. Returns what it showed until then.
fn answer(terminal: &mut File, prompt: &str, password: &str) -> String {
    let shown = read_until(terminal, prompt);
    let deadline = Instant::now() + TIMEOUT;
    while tcgetattr(&*terminal)
        .unwrap()
        .local_modes
        .contains(LocalModes::ECHO)
    {
        assert!(
            Instant::now() < deadline,
            "the terminal still shows what is typed"
        );
        std::thread::yield_now();
    }
    writeln!(terminal, "{password}").unwrap();
    shown
}

/// Starts a command that prompts on a terminal, and writes its output to a pipe.
fn start_prompting(server: &Server, line: &str, terminal: impl Fn() -> Stdio) -> Child {
    let mut command = Tool::ours().command(&server.address(), &words(line));
    command.stdin(terminal()).stderr(terminal());
    command.stdout(Stdio::piped()).spawn().unwrap()
}

#[test]
fn passwords_are_not_shown_while_they_are_typed() {
    for server in each_server() {
        let (mut terminal, other_end) = terminal();

        let adding = start_prompting(&server, "user add root", &other_end);
        let mut shown = answer(&mut terminal, "Password of root: ", "hidden");
        shown += &answer(
            &mut terminal,
            "Type password of root again for confirmation: ",
            "hidden",
        );
        assert_eq!(
            to_text(&adding.wait_with_output().unwrap().stdout),
            "User root created\n"
        );

        Tool::ours().ok(&server.address(), &["auth", "enable"]);
        let listing = start_prompting(&server, "--user root user list", &other_end);
        shown += &answer(&mut terminal, "Password: ", "hidden");
        assert_eq!(
            to_text(&listing.wait_with_output().unwrap().stdout),
            "root\n"
        );
        assert!(!shown.contains("hidden"), "{shown}");
    }
}

/// Learners refuse logins.
#[test]
fn learners_are_queried_with_the_login_of_another_member() {
    let two = two_stentors();
    let endpoints = format!("{},{}", two[0].address(), two[1].address());
    let url = free_url();
    let urls = format!("--peer-urls={url}");
    let output = until_done(&endpoints, &["member", "add", "c", "--learner", &urls]).out;
    let c = join("c", &url, variable(&output, "ETCD_INITIAL_CLUSTER"), &[]);
    until_done(&c.address(), &["endpoint", "status"]);

    Tool::ours().ok(&endpoints, &["user", "add", "root:secret"]);
    Tool::ours().ok(&endpoints, &["auth", "enable"]);
    let args = words("--user=root:secret endpoint status --cluster -w json");
    let status = until_done(&endpoints, &args).out;
    assert_eq!(status.matches("\"Endpoint\"").count(), 3, "{status}");

    // A wrong password doesn't mean that the members' data is old.
    let refused = Tool::ours().run(
        &endpoints,
        &["--user=root:wrong", "snapshot", "save", "-"],
        "",
    );
    assert!(refused.err.contains("authentication failed"), "{refused:?}");
    assert!(!refused.err.contains("Skipping"), "{refused:?}");
}
