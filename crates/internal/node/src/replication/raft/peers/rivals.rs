//! Recognises other clusters that serve in place of this one. See docs/design/integrity.md.
//!
//! A member that knows of such a *rival* serves no clients. It stores that knowledge, and passes it on to the other
//! members, since the rival may be down when they next start. A record is never withdrawn: it ceases to apply when the
//! membership changes, so all members agree on that without a further message.

use stentor_proto::peerpb::CompareLogsRequest;
use stentor_proto::storagepb::{EarlierCluster, Identity, Rivals};
use stentor_state::Members;

use crate::bootstrap::{founders, has_started, is_meant};
use crate::settings::NodeSettings;

/// Returns the records that apply to the member `own_id` of a cluster with these members.
pub(super) fn in_force(rivals: Rivals, own_id: u64, members: &Members) -> Rivals {
    Rivals {
        forked: rivals.forked.filter(|forked| {
            let member = members.get(forked.member_id);
            forked.member_id != own_id
                && member.is_some_and(|member| member.durable_index <= forked.index)
        }),
        earlier: rivals
            .earlier
            .filter(|earlier| earlier.founders == founders(members)),
    }
}

/// Returns the record for a caller from another cluster or lineage, if its call shows that this member has lost its data
/// there, and has created a cluster by mistake.
pub(super) fn earlier_cluster(
    call: &CompareLogsRequest,
    identity: &Identity,
    settings: &NodeSettings,
    members: &Members,
) -> Option<EarlierCluster> {
    let sender = call.sender?;
    let find = |id| call.members.iter().find(|member| member.id == id);
    let called = find(sender.to)?;
    let caller = find(sender.member_id)?;

    // A member that has never started there has lost nothing: its URL may be a typo in `member add`.
    let has_had_data = has_started(called) && is_meant(settings, called);
    // A voter of this cluster that runs with other data shows nothing about which data is older. Lineages deal with it.
    let is_own_voter = members
        .iter()
        .filter(|member| !member.is_learner)
        .flat_map(|voter| &voter.peer_urls)
        .any(|url| caller.peer_urls.contains(url));

    (call.is_in_service && has_had_data && !is_own_voter).then_some(EarlierCluster {
        cluster_id: sender.cluster_id,
        founders: identity.founders,
    })
}

/// Says why a member with these rivals serves no clients, and how to go on. `name_of` returns the name of a member.
pub(super) fn explain(
    rivals: Rivals,
    name_of: impl Fn(u64) -> String,
) -> Option<(String, &'static str)> {
    if let Some(earlier) = rivals.earlier {
        let reason = format!(
            "this cluster was created empty, although cluster {:x} was running and has a member at the same peer URL",
            earlier.cluster_id
        );
        return Some((reason, HELP_WITH_EARLIER));
    }

    let reason = format!(
        "{} has left this cluster, and continues alone with newer data",
        name_of(rivals.forked?.member_id)
    );
    Some((reason, HELP_WITH_FORKED))
}

const HELP_WITH_EARLIER: &str = "no data was changed. To return to the earlier cluster, stop this member, move its data \
    directory away, and start it while that cluster runs: it then repairs itself. Keep that directory, since it has the \
    writes that this cluster has taken. To keep this cluster instead, start one member once with --force-new-cluster. See \
    `Two clusters` in docs/guides/recovery.md";

const HELP_WITH_FORKED: &str = "no data was changed. To join that member, stop this one, move its data directory away, \
    and add it there. To give up that member's writes instead, move its data directory away and start it, or start this \
    member once with --force-new-cluster. See `Two clusters` in docs/guides/recovery.md";
