//! The operator: changes the membership, promotes learners, moves the leadership, and compares the members' hashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use stentor_checks::random::Random;
use stentor_node::Node;
use stentor_proto::etcdserverpb::cluster_client::ClusterClient;
use stentor_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use stentor_proto::etcdserverpb::{
    HashKvRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, StatusRequest,
};
use tonic::Status;

use crate::calls::{MemberChannels, unary};
use crate::member;
use crate::world::{HostRole, SimulatedWorld, WorldState, now};

/// Host name of the operator.
pub(crate) const NAME: &str = "operator";

/// Minimum number of voters. Members are removed only above it.
const MIN_VOTERS: usize = 3;

/// Runs the operator. `changes_members` enables changes of the membership.
pub(crate) async fn run(
    world: SimulatedWorld,
    hosts: usize,
    changes_members: bool,
    mut random: Random,
) -> turmoil::Result {
    let calls = MemberChannels::new(hosts)?;
    loop {
        let pause = if is_first_growth(&world.lock()) {
            random.millis(20, 200)
        } else {
            random.millis(200, 2_500)
        };
        tokio::time::sleep(pause).await;
        if world.lock().checks_liveness {
            continue;
        }
        let closing = world.lock().closing;
        if let Err(error) = step(&world, &calls, changes_members, closing, &mut random).await {
            world.trace_event(format_args!("{NAME}: {}", error.message()));
        }
    }
}

/// Returns whether a cluster that began with one member is still growing. The operator hurries then, so that the run has
/// time for incidents.
fn is_first_growth(state: &WorldState) -> bool {
    let is_small = |node: Arc<Node>| node.view().members().voters().count() < MIN_VOTERS;
    state.settings.members == 1 && state.database.is_none() && state.members().any(is_small)
}

async fn step(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    changes: bool,
    closing: bool,
    random: &mut Random,
) -> Result<(), Status> {
    let lineages = world.lock().lineages.logs().len();
    let had_incident = world.lock().has_incident;
    let members = match members(world, calls, random, true).await {
        // Without the added members there may be no quorum. A serializable list needs none.
        Err(_) if closing => members(world, calls, random, false).await?,
        members => members?,
    };

    // The list may be that of a cluster which an incident has ended or split off.
    let is_current = {
        let state = world.lock();
        !had_incident && !state.has_incident && state.lineages.logs().len() == lineages
    };
    let is_small = members.values().filter(|member| !member.is_learner).count() < MIN_VOTERS;
    let changes = is_current && (changes || world.lock().regrows && is_small);
    if is_current && world.lock().database.is_none() {
        start_added(world, &members);
    }
    if closing {
        return Ok(());
    }

    let is_urgent = changes && is_small;
    if !is_urgent && random.one_in(3) {
        return compare_hashes(world, calls, random).await;
    }
    if !is_urgent && random.one_in(3) {
        return move_leader(world, calls, &members, random).await;
    }

    if !changes {
        return Ok(());
    }
    world.lock().is_reconfiguring = true;
    if random.one_in(5) {
        return move_member(world, calls, &members, random).await;
    }
    change_membership(world, calls, &members, random).await
}

/// Promotes or removes a learner, if there is one. Otherwise it may add a member or remove a voter.
async fn change_membership(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    members: &BTreeMap<usize, Member>,
    random: &mut Random,
) -> Result<(), Status> {
    let mut client = ClusterClient::new(calls.to(some_host(world, random))?);
    let voters: Vec<_> = members
        .values()
        .filter(|member| !member.is_learner)
        .collect();

    if let Some(learner) = members.values().find(|member| member.is_learner) {
        if random.one_in(8) {
            unary(client.member_remove(MemberRemoveRequest { id: learner.id })).await?;
        } else {
            unary(client.member_promote(MemberPromoteRequest { id: learner.id })).await?;
            world.lock().reached.promotions += 1;
        }
        world.trace_event(format_args!(
            "{NAME}: learner {:x} was promoted or removed",
            learner.id
        ));
        return Ok(());
    }

    let spare = (0..calls.members()).find(|number| is_spare(world, *number, members));
    match spare {
        Some(spare) if voters.len() <= MIN_VOTERS || random.one_in(2) => {
            // A second voter that never starts would cost the quorum for good.
            let is_learner = !random.one_in(3) || voters.len() < MIN_VOTERS;
            let request = MemberAddRequest {
                peer_ur_ls: vec![member::peer_url(spare)],
                is_learner,
            };
            unary(client.member_add(request)).await?;
            world.lock().reached.additions += 1;
            world.trace_event(format_args!("{NAME}: m{spare} is added"));
        }
        _ if voters.len() > MIN_VOTERS => {
            let Some(removed) = voters.get(random.below(voters.len() as u64) as usize) else {
                return Ok(());
            };
            unary(client.member_remove(MemberRemoveRequest { id: removed.id })).await?;
            world.lock().reached.removals += 1;
            world.trace_event(format_args!("{NAME}: {:x} is removed", removed.id));
        }
        _ => {}
    }
    Ok(())
}

/// Returns the members by host number.
async fn members(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    random: &mut Random,
    linearizable: bool,
) -> Result<BTreeMap<usize, Member>, Status> {
    let channel = calls.to(some_host(world, random))?;
    let list =
        unary(ClusterClient::new(channel).member_list(MemberListRequest { linearizable })).await?;
    let has_journal = world.lock().database.is_some();
    let is_at = |member: &Member, number: usize| match has_journal {
        true => member.name == member::name(number),
        false => member::peer_urls(number)
            .iter()
            .any(|url| member.peer_ur_ls.contains(url)),
    };
    let host = |member: &Member| (0..calls.members()).find(|number| is_at(member, *number));
    Ok(list
        .members
        .into_iter()
        .filter_map(|member| Some((host(&member)?, member)))
        .collect())
}

fn some_host(world: &SimulatedWorld, random: &mut Random) -> usize {
    world.lock().some_host(random)
}

fn is_spare(world: &SimulatedWorld, number: usize, members: &BTreeMap<usize, Member>) -> bool {
    let is_empty = world
        .lock()
        .hosts
        .get(number)
        .is_some_and(|host| host.role == HostRole::Empty);
    is_empty && !members.contains_key(&number)
}

/// Requests the start of added members on empty hosts.
fn start_added(world: &SimulatedWorld, members: &BTreeMap<usize, Member>) {
    let in_cluster =
        |(number, member): (&usize, &Member)| member::in_cluster(*number, &member.peer_ur_ls);
    let cluster = members.iter().map(in_cluster).collect::<Vec<_>>().join(",");
    let mut state = world.lock();
    let is_initial = cluster == member::initial_cluster(state.settings.members);
    state.is_reconfiguring = false;
    state.changed_cluster = (!is_initial).then(|| cluster.clone());
    for number in members.keys() {
        let Some(host) = state.hosts.get_mut(*number) else {
            continue;
        };
        // A member that can't join may have an outdated list of members.
        let waits = matches!(host.role, HostRole::Joins(_)) && host.node.upgrade().is_none();
        if host.role == HostRole::Empty || (waits && host.role != HostRole::Joins(cluster.clone()))
        {
            host.role = HostRole::Joins(cluster.clone());
            host.needs_restart = true;
            state.trace_event(now(), format_args!("{NAME}: m{number} joins {cluster}"));
        }
    }
}

/// Compares the hashes of a revision on two members. They must be equal, even if the members have compacted different
/// revisions.
async fn compare_hashes(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    random: &mut Random,
) -> Result<(), Status> {
    let revision = world.lock().history.known;
    if revision == 0 {
        // Revision 0 means the newest one, which may differ.
        return Ok(());
    }
    let mut hashes = Vec::new();
    for _ in 0..2 {
        let host = some_host(world, random);
        let mut client = MaintenanceClient::new(calls.to(host)?);
        let response = unary(client.hash_kv(HashKvRequest { revision })).await?;
        hashes.push((host, response.hash));
    }
    if let [(one, hash), (other, another)] = hashes[..]
        && one != other
    {
        let mut state = world.lock();
        state.reached.hashes_compared += 1;
        if hash != another {
            state.wrong.push(format!(
                "m{one} and m{other} differ at revision {revision}: {hash:x} and {another:x}"
            ));
        }
    }
    Ok(())
}

/// Changes the peer URLs of a member.
async fn move_member(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    members: &BTreeMap<usize, Member>,
    random: &mut Random,
) -> Result<(), Status> {
    let runs = |number: &usize| {
        world
            .lock()
            .hosts
            .get(*number)
            .is_some_and(|host| host.node.upgrade().is_some())
    };
    let running: Vec<_> = members.iter().filter(|(number, _)| runs(number)).collect();
    let Some((number, member)) = running.get(random.below(running.len() as u64) as usize) else {
        return Ok(());
    };
    let [first, second] = member::peer_urls(**number);
    let peer_ur_ls = match random.below(3) {
        0 => vec![first],
        1 => vec![second],
        _ => vec![first, second],
    };
    world.trace_event(format_args!("{NAME}: m{number} moves to {peer_ur_ls:?}"));
    let mut client = ClusterClient::new(calls.to(some_host(world, random))?);
    unary(client.member_update(MemberUpdateRequest {
        id: member.id,
        peer_ur_ls,
    }))
    .await?;
    world.lock().reached.moves += 1;
    Ok(())
}

async fn move_leader(
    world: &SimulatedWorld,
    calls: &MemberChannels,
    members: &BTreeMap<usize, Member>,
    random: &mut Random,
) -> Result<(), Status> {
    let hosts: Vec<_> = members.keys().copied().collect();
    let any = |random: &mut Random| {
        hosts
            .get(random.below(hosts.len() as u64) as usize)
            .copied()
            .unwrap_or_default()
    };
    let status =
        unary(MaintenanceClient::new(calls.to(any(random))?).status(StatusRequest {})).await?;
    let leader = members
        .iter()
        .find(|(_, member)| member.id == status.leader)
        .map(|(number, _)| *number);
    let leader = leader.ok_or_else(|| Status::unavailable("no leader"))?;
    let target_id = members.get(&any(random)).map_or(0, |member| member.id);
    unary(MaintenanceClient::new(calls.to(leader)?).move_leader(MoveLeaderRequest { target_id }))
        .await?;
    let mut state = world.lock();
    if target_id != status.leader {
        state.reached.transfers += 1;
    }
    state.trace_event(now(), format_args!("{NAME}: {target_id:x} leads"));
    Ok(())
}
