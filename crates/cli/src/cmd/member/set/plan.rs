//! Compares the wanted members with those that the cluster has, and chooses the next change.

use std::collections::BTreeSet;

use stentor_proto::etcdserverpb::Member;

use super::super::{find, parse_peer_urls};
use crate::failure::{CliFailure, Result};

/// An entry of the list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WantedMember {
    pub(super) name: String,
    /// Empty if the entry only names a present member.
    pub(super) peer_urls: BTreeSet<String>,
}

/// Parses entries of the form `NAME` or `NAME=URL`. As in `--initial-cluster`, a repeated name has several URLs.
pub(super) fn parse(entries: &[String]) -> Result<Vec<WantedMember>> {
    let mut wanted: Vec<WantedMember> = Vec::new();
    for entry in entries {
        let (name, urls) = match entry.split_once('=') {
            Some((name, url)) => (name, parse_peer_urls(url)?),
            None => (entry.as_str(), Vec::new()),
        };
        if name.is_empty() {
            return Err(CliFailure::args(format!(
                "{entry:?} is not in the form NAME or NAME=URL"
            )));
        }

        let mut earlier_urls = wanted.iter().flat_map(|member| &member.peer_urls);
        if let Some(url) = earlier_urls.find(|url| urls.contains(url)) {
            return Err(CliFailure::args(format!("the list contains {url} twice")));
        }

        match wanted.iter_mut().find(|member| member.name == name) {
            Some(member) => member.peer_urls.extend(urls),
            None => wanted.push(WantedMember {
                name: name.to_owned(),
                peer_urls: BTreeSet::from_iter(urls),
            }),
        }
    }
    Ok(wanted)
}

/// Whether members that the list doesn't name are removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Removals {
    Allowed,
    Forbidden,
}

/// A single change of the members.
#[derive(Debug, PartialEq)]
pub(super) enum MemberStep<'a> {
    Add(&'a WantedMember),
    Promote(&'a WantedMember, &'a Member),
    RemoveLearner(&'a Member),
    /// Which of the unlisted voters goes first depends on their health.
    RemoveVoter,
}

/// How the members of a cluster differ from the list.
#[derive(Debug, Default)]
pub(super) struct Difference<'a> {
    pub(super) listed: Vec<(&'a WantedMember, &'a Member)>,
    pub(super) missing: Vec<&'a WantedMember>,
    pub(super) unlisted: Vec<&'a Member>,
}

impl<'a> Difference<'a> {
    /// Fails if an entry probably has a typo, which would otherwise remove the member that it means.
    pub(super) fn of(wanted: &'a [WantedMember], members: &'a [Member]) -> Result<Difference<'a>> {
        let mut difference = Difference::default();
        for entry in wanted {
            match identify(entry, members)? {
                Some(member) => difference.listed.push((entry, member)),
                None => difference.missing.push(entry),
            }
        }

        let listed_ids = BTreeSet::from_iter(difference.listed.iter().map(|(_, member)| member.id));
        difference.unlisted = members
            .iter()
            .filter(|member| !listed_ids.contains(&member.id))
            .collect();
        Ok(difference)
    }

    /// Returns the next change, or `None` if there is nothing left to do.
    ///
    /// Unlisted learners go first, since they take the place that a new learner needs. Unlisted voters go last, so that
    /// their successors have the data by then.
    pub(super) fn next_step(&self, removals: Removals) -> Option<MemberStep<'a>> {
        let removable = match removals {
            Removals::Allowed => &self.unlisted[..],
            Removals::Forbidden => &[],
        };

        if let Some(learner) = removable.iter().find(|member| member.is_learner) {
            return Some(MemberStep::RemoveLearner(learner));
        }
        if let Some((entry, learner)) = self.listed.iter().find(|(_, member)| member.is_learner) {
            return Some(MemberStep::Promote(entry, learner));
        }
        if let Some(entry) = self.missing.first() {
            return Some(MemberStep::Add(entry));
        }
        (!removable.is_empty()).then_some(MemberStep::RemoveVoter)
    }
}

/// Returns the member that an entry stands for, or `None` if it has to be added.
fn identify<'a>(entry: &WantedMember, members: &'a [Member]) -> Result<Option<&'a Member>> {
    let name = &entry.name;
    if entry.peer_urls.is_empty() {
        let id = find(members, name)?.ok_or_else(|| {
            CliFailure::args(format!(
                "there is no member {name}: to add it, write {name}=PEER_URL"
            ))
        })?;
        return Ok(members.iter().find(|member| member.id == id));
    }

    // A member has no name until it has started, so the URLs decide.
    let has_url = |member: &&Member| {
        let mut urls = member.peer_ur_ls.iter();
        urls.any(|url| entry.peer_urls.contains(url))
    };
    if let Some(member) = members.iter().find(has_url) {
        return Ok(Some(member));
    }

    match members.iter().find(|member| member.name == *name) {
        Some(namesake) => Err(CliFailure::args(format!(
            "the member {name} has the peer URL {}: correct the list, or move the member with `member update`",
            namesake.peer_ur_ls.join(",")
        ))),
        None => Ok(None),
    }
}

/// Returns the name of a member, or its peer URLs if it has never started.
pub(super) fn describe(member: &Member) -> String {
    if member.name.is_empty() {
        member.peer_ur_ls.join(",")
    } else {
        member.name.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64, name: &str) -> Member {
        Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://{name}:1")],
            ..Member::default()
        }
    }

    /// Returns a learner that has never started.
    fn learner(id: u64, host: &str) -> Member {
        Member {
            name: String::new(),
            is_learner: true,
            ..voter(id, host)
        }
    }

    /// Describes the next step towards `list`, or the refusal.
    fn step(list: &str, members: &[Member], removals: Removals) -> String {
        let entries = Vec::from_iter(list.split(',').map(str::to_owned));
        let planned = parse(&entries).and_then(|wanted| {
            Ok(
                match Difference::of(&wanted, members)?.next_step(removals) {
                    Some(MemberStep::Add(entry)) => format!("add {}", entry.name),
                    Some(MemberStep::Promote(entry, _)) => format!("promote {}", entry.name),
                    Some(MemberStep::RemoveLearner(member)) => {
                        format!("remove {}", describe(member))
                    }
                    Some(MemberStep::RemoveVoter) => "remove a voter".to_owned(),
                    None => "done".to_owned(),
                },
            )
        });
        planned.unwrap_or_else(|failure| failure.message.unwrap())
    }

    #[test]
    fn voters_are_removed_only_after_their_successors_vote() {
        let list = "m1,m3=http://m3:1,m4=http://m4:1";
        let [m1, m2, m3, m4] = [1, 2, 3, 4].map(|id| voter(id, &format!("m{id}")));

        for (members, expected) in [
            (vec![&m1, &m2, &learner(9, "x")], "remove http://x:1"),
            (vec![&m1, &m2], "add m3"),
            (vec![&m1, &m2, &learner(3, "m3")], "promote m3"),
            (vec![&m1, &m2, &m3], "add m4"),
            (vec![&m1, &m2, &m3, &m4], "remove a voter"),
            (vec![&m1, &m3, &m4], "done"),
        ] {
            let members = Vec::from_iter(members.into_iter().cloned());
            assert_eq!(step(list, &members, Removals::Allowed), expected);
        }
    }

    #[test]
    fn nothing_is_removed_or_promoted_unasked() {
        let members = [voter(1, "m1"), voter(2, "m2"), learner(3, "standby")];
        assert_eq!(step("m1", &members, Removals::Forbidden), "done");
    }

    #[test]
    fn a_typo_does_not_remove_the_member_that_it_means() {
        let members = [voter(1, "m1"), voter(2, "m2")];
        for (list, refusal) in [
            ("m1,n2", "there is no member n2"),
            ("m1,m2=https://m2:1", "has the peer URL http://m2:1"),
            ("m1,", "is not in the form"),
            ("m1=http://m1:1,m2=http://m1:1", "twice"),
        ] {
            let planned = step(list, &members, Removals::Allowed);
            assert!(planned.contains(refusal), "{list}: {planned}");
        }
    }
}
