mod set;

use std::net::IpAddr;

use stentor_client::raw::Client;
use stentor_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, ResponseHeader,
};

use super::linearizable;
use crate::failure::{CliFailure, Result};
use crate::go;
use crate::print::{MemberChange, OutputFormat, hint, show};
use crate::session::Session;

/// Manage the members of the cluster
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MemberCommand {
    /// Add a member to the cluster; start it afterwards
    #[command(after_help = "\
Prints environment variables for the new member. Start it with these and an empty data directory.

Example:
  stentorctl member add d --learner --peer-urls=http://10.0.0.4:2380")]
    Add {
        /// Name of the new member
        #[arg(value_name = "NAME")]
        name: Vec<String>,
        /// Comma-separated peer URLs of the new member
        #[arg(long, value_name = "URLS", default_value = "")]
        peer_urls: String,
        /// Add the member without a vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member from the cluster
    #[command(after_help = "Example:\n  stentorctl member remove 8e9e05c52164694d")]
    Remove {
        /// Name or ID of the member, as printed by `member list`
        #[arg(value_name = "MEMBER")]
        id: Vec<String>,
    },
    /// Change the peer URLs of a member
    #[command(after_help = "\
Example:
  stentorctl member update 8e9e05c52164694d --peer-urls=http://10.0.0.5:2380")]
    Update {
        /// Name or ID of the member, as printed by `member list`
        #[arg(value_name = "MEMBER")]
        id: Vec<String>,
        /// Comma-separated new peer URLs of the member
        #[arg(long, value_name = "URLS", default_value = "")]
        peer_urls: String,
    },
    /// Promote a learner to a voting member after it has caught up
    #[command(after_help = "Example:\n  stentorctl member promote 8e9e05c52164694d")]
    Promote {
        /// Name or ID of the member, as printed by `member list`
        #[arg(value_name = "MEMBER")]
        id: Vec<String>,
    },
    Set(set::SetArgs),
    /// List the members
    #[command(after_help = "Example:\n  stentorctl member list -w table")]
    #[command(alias = "ls")]
    List {
        #[arg(hide = true)]
        ignored: Vec<String>,
        /// Consistency: linearizable (l) or serializable (s)
        #[arg(long, default_value = "l")]
        consistency: String,
    },
}

impl MemberCommand {
    pub(crate) async fn run(self, session: &Session) -> Result<()> {
        match self {
            MemberCommand::Add {
                name,
                peer_urls,
                learner,
            } => add(only_name(&name)?, &peer_urls, learner, session).await,
            MemberCommand::Set(args) => args.run(session).await,
            MemberCommand::List { consistency, .. } => list(&consistency, session).await,
            MemberCommand::Remove { id } => remove(only_member(&id)?, session).await,
            MemberCommand::Update { id, peer_urls } => {
                update(only_member(&id)?, &peer_urls, session).await
            }
            MemberCommand::Promote { id } => promote(only_member(&id)?, session).await,
        }
    }
}

async fn list(consistency: &str, session: &Session) -> Result<()> {
    let linearizable = linearizable(consistency)?;
    let response = session.call(MemberListRequest { linearizable }).await?;

    show(session.printer.members(&response))?;
    hint("A member counts as started even if it is down now. `status` asks each one.");
    Ok(())
}

async fn remove(member: &str, session: &Session) -> Result<()> {
    let (client, id) = connect_and_resolve(session, member).await?;
    let removed = client.call(MemberRemoveRequest { id }).await?;
    show_change("removed from", id, removed.header, removed.members, session)
}

async fn update(member: &str, peer_urls: &str, session: &Session) -> Result<()> {
    let peer_ur_ls = parse_peer_urls(peer_urls)?;
    let (client, id) = connect_and_resolve(session, member).await?;
    let updated = client.call(MemberUpdateRequest { id, peer_ur_ls }).await?;
    show_change("updated in", id, updated.header, updated.members, session)
}

async fn promote(member: &str, session: &Session) -> Result<()> {
    let (client, id) = connect_and_resolve(session, member).await?;
    let promoted = client.call(MemberPromoteRequest { id }).await?;
    show_change(
        "promoted in",
        id,
        promoted.header,
        promoted.members,
        session,
    )
}

/// Prints the response to a change of an existing member.
fn show_change(
    done: &'static str,
    id: u64,
    header: Option<ResponseHeader>,
    members: Vec<Member>,
    session: &Session,
) -> Result<()> {
    let change = MemberChange {
        done,
        id,
        added: None,
        members: MemberListResponse { header, members },
    };
    show(session.printer.member_change(&change))
}

/// Returns the only argument of `member add`.
fn only_name(arguments: &[String]) -> Result<&str> {
    match arguments {
        [] => Err(CliFailure::args("member name not provided")),
        [name] => Ok(name),
        several => {
            let hints: String = several
                .iter()
                .filter(|argument| argument.to_lowercase().starts_with("http"))
                .map(|url| format!(", did you mean --peer-urls={url}"))
                .collect();
            Err(CliFailure::args(format!("too many arguments{hints}")))
        }
    }
}

async fn add(name: &str, peer_urls: &str, is_learner: bool, session: &Session) -> Result<()> {
    let request = MemberAddRequest {
        peer_ur_ls: parse_peer_urls(peer_urls)?,
        is_learner,
    };
    let MemberAddResponse {
        header,
        member,
        members,
    } = session.call(request).await?;

    let added = member.unwrap_or_default();
    let change = MemberChange {
        done: if added.is_learner {
            "added as learner to"
        } else {
            "added to"
        },
        id: added.id,
        added: Some(added),
        members: MemberListResponse { header, members },
    };

    show(session.printer.member_change(&change))?;
    for warning in warnings(name, &change) {
        eprintln!("{warning}");
    }
    if session.printer.format == OutputFormat::Simple {
        show(startup_environment(name, peer_urls, &change))?;
    }
    Ok(())
}

/// Returns warnings to consider before starting the new member.
fn warnings(name: &str, change: &MemberChange) -> Vec<String> {
    let members = &change.members.members;
    let mut warnings = Vec::new();
    let Some(new_member) = members.iter().find(|member| member.id == change.id) else {
        return warnings;
    };

    let voters = members.iter().filter(|member| !member.is_learner).count();
    if voters == 2 && !new_member.is_learner {
        warnings.push(format!(
            "Warning: the cluster can't write until {name} runs, because both members are needed for a majority: start \
             it now. To avoid this interruption, add members with `member add --learner` and then use `member \
             promote`."
        ));
    }

    if !has_only_loopback(new_member) {
        for member in members.iter().filter(|member| has_only_loopback(member)) {
            let id = member.id;
            let urls = member.peer_ur_ls.join(",");
            warnings.push(format!(
                "Warning: {name} can't reach member {id:x} at {urls}, which is a loopback address. Start that member \
                 with --listen-peer-urls set to an address that other machines can reach, then run `member update \
                 {id:x} --peer-urls=URL`."
            ));
        }
    }
    warnings
}

fn has_only_loopback(member: &Member) -> bool {
    member.peer_ur_ls.iter().all(|url| is_loopback(url))
}

fn is_loopback(url: &str) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let host = authority
        .rsplit_once(':')
        .map_or(authority, |(host, _)| host)
        .trim_matches(['[', ']']);
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Returns the environment variables for starting the new member.
fn startup_environment(name: &str, peer_urls: &str, change: &MemberChange) -> String {
    let mut cluster = Vec::new();
    for member in &change.members.members {
        // A member publishes its name soon after its first start. Until then, use any unique name.
        let name = match &member.name[..] {
            _ if member.id == change.id => name.to_owned(),
            "" => format!("{:x}", member.id),
            known => known.to_owned(),
        };
        cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }

    let variables = [
        ("NAME", name),
        ("INITIAL_CLUSTER", &cluster.join(",")),
        ("INITIAL_ADVERTISE_PEER_URLS", peer_urls),
        ("INITIAL_CLUSTER_STATE", "existing"),
    ];
    let lines =
        variables.map(|(variable, value)| format!("ETCD_{variable}={}\n", go::quote(value)));
    format!("\n{}", lines.concat())
}

/// Connects, and returns the id of the member with this name or id.
async fn connect_and_resolve(session: &Session, member: &str) -> Result<(Client, u64)> {
    let client = session.connect().await?;
    let id = resolve(&client, member, |cause| {
        CliFailure::args(format!("bad member ID arg ({cause}), expecting ID in Hex"))
    })
    .await?;
    Ok((client, id))
}

/// Returns the id of the member whose name or id is `text`. If `text` is neither a known name nor hexadecimal,
/// `invalid_id` turns the parse error into the failure.
pub(super) async fn resolve(
    client: &Client,
    text: &str,
    invalid_id: fn(String) -> CliFailure,
) -> Result<u64> {
    // A stale list is safe here. At worst it yields the id of a removed member, which the cluster rejects.
    let request = MemberListRequest {
        linearizable: false,
    };
    let members = client.call(request).await?.members;
    if let Some(id) = find(&members, text)? {
        return Ok(id);
    }

    go::parse_uint(text, 16).map_err(|cause| {
        hint("No member has that name: see `member list`.");
        invalid_id(cause)
    })
}

/// Finds a member by its name or id. A name such as `a` is a valid id too, and names needn't be unique.
fn find(members: &[Member], text: &str) -> Result<Option<u64>> {
    let id = go::parse_uint(text, 16).ok();
    // A member that has never started has an empty name, which an unset shell variable must not select.
    let ids: Vec<_> = members
        .iter()
        .filter(|member| Some(member.id) == id || (member.name == text && !text.is_empty()))
        .map(|member| member.id)
        .collect();

    if ids.len() > 1 {
        return Err(CliFailure::args(format!(
            "{} fits several members: use one of the IDs {ids:016x?}",
            go::quote(text)
        )));
    }
    Ok(ids.first().copied())
}

fn only_member(id: &[String]) -> Result<&str> {
    match id {
        [id] => Ok(id),
        _ => Err(CliFailure::args("member ID is not provided")),
    }
}

fn parse_peer_urls(peer_urls: &str) -> Result<Vec<String>> {
    let urls: Vec<String> = stentor_conventions::text::list(peer_urls)
        .map(str::to_owned)
        .collect();
    if urls.is_empty() {
        return Err(CliFailure::args("member peer urls not provided"));
    }

    for url in &urls {
        check_peer_url(url).map_err(|fault| CliFailure::error(format!("{fault}: {url}")))?;
    }
    Ok(urls)
}

/// Validates a peer URL on the client, like etcd's clients.
fn check_peer_url(url: &str) -> Result<(), &'static str> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (address, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let after_host = address.rfind(']').map_or(address, |end| &address[end..]);

    match scheme.to_ascii_lowercase().as_str() {
        "unix" | "unixs" => Ok(()),
        "http" | "https" if !after_host.contains(':') => {
            Err("URL address does not have the form \"host:port\"")
        }
        "http" | "https" if !path.is_empty() => Err("URL must not contain a path"),
        "http" | "https" => Ok(()),
        _ => Err("URL scheme must be http, https, unix, or unixs"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, url: &str) -> Member {
        Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![url.into()],
            ..Member::default()
        }
    }

    /// Returns the response to adding the last of these members.
    fn added(members: &[Member]) -> MemberChange {
        let added = members.last().cloned();
        let id = added.as_ref().map_or(0, |member| member.id);
        let members = MemberListResponse {
            header: None,
            members: members.to_vec(),
        };
        MemberChange {
            done: "added to",
            id,
            added,
            members,
        }
    }

    #[test]
    fn a_name_or_id_selects_only_a_single_member() {
        let members = [(1, "a"), (0xb, "twin"), (3, "twin"), (4, "b"), (5, "")]
            .map(|(id, name)| member(id, name, ""));
        for (text, id) in [
            ("a", Some(1)),
            ("3", Some(3)),
            ("000000000000000b", Some(0xb)),
            ("", None),
            ("z", None),
        ] {
            assert_eq!(find(&members, text), Ok(id), "{text}");
        }
        for text in ["twin", "b"] {
            assert!(
                find(&members, text)
                    .unwrap_err()
                    .message
                    .unwrap()
                    .contains("000000000000000b")
            );
        }
    }

    #[test]
    fn the_printed_environment_names_every_member() {
        let a = member(1, "a", "http://a:1");
        let b = member(0xb2, "", "http://b:1");
        let c = member(3, "", "http://c:1");
        let text = startup_environment("c", "http://c:1", &added(&[a, b, c]));
        assert!(
            text.contains(r#"ETCD_INITIAL_CLUSTER="a=http://a:1,b2=http://b:1,c=http://c:1""#),
            "{text}"
        );
    }

    #[test]
    fn a_second_voter_stops_writes_until_it_runs() {
        let a = member(1, "a", "http://a:1");
        let b = member(2, "", "http://b:1");
        let c = member(3, "", "http://c:1");
        let warnings_shown = warnings("b", &added(&[a.clone(), b.clone()]));
        assert!(
            warnings_shown.len() == 1
                && warnings_shown[0].contains("can't write until b runs")
                && warnings_shown[0].contains("--learner")
        );
        let learner = Member {
            is_learner: true,
            ..b.clone()
        };
        assert_eq!(warnings("b", &added(&[a.clone(), learner])), [""; 0]);
        assert_eq!(warnings("c", &added(&[a, b, c])), [""; 0]);
    }

    #[test]
    fn members_with_loopback_peer_urls_are_reported() {
        let learner = |url| Member {
            is_learner: true,
            ..member(2, "", url)
        };
        for (known, new, has_warning) in [
            ("http://localhost:2380", "http://10.0.0.2:2380", true),
            ("http://[::1]:2380", "http://b:2380", true),
            ("http://localhost:2380", "http://127.0.0.1:2390", false),
            ("http://10.0.0.1:2380", "http://10.0.0.2:2380", false),
        ] {
            let warnings_shown =
                warnings("b", &added(&[member(1, "default", known), learner(new)]));
            assert_eq!(
                warnings_shown.len(),
                usize::from(has_warning),
                "{warnings_shown:?}"
            );
            assert!(
                warnings_shown
                    .iter()
                    .all(|warnings_shown| warnings_shown.contains("member update 1 --peer-urls")),
                "{warnings_shown:?}"
            );
        }
    }
}
