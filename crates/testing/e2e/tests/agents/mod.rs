//! The contract of `docs/guides/agents.md`, as a list of scenes. After each scene, every agent has exactly the store's
//! tasks, and has never started a task of another cluster.
//!
//! All agents play all scenes, except for those that the guide's table of exceptions names.

mod agent;
mod clusters;
mod faults;
mod fleet;
mod proxy;
mod resets;
mod stage;
mod store;
mod users;

/// Makes the test `SCENE::STAGE` for each scene and each of its stages, which are functions of [`stage::Stage`].
macro_rules! scenes {
    ($($module:ident::$scene:ident on $($stage:ident),+;)*) => {
        const SCENES: &[&str] = &[$(stringify!($scene)),*];

        $(mod $scene {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $stage() -> anyhow::Result<()> {
                match super::stage::Stage::$stage(stringify!($scene))? {
                    Some(stage) => super::$module::$scene(stage).await,
                    None => Ok(()),
                }
            }
        )+})*
    };
}

scenes! {
    faults::a_crash_during_the_first_list on stentor, etcd;
    faults::unusual_keys on stentor, etcd;
    faults::members_that_crash_or_are_cut_off on stentor, etcd;
    faults::members_that_lose_power on stentor, etcd;
    faults::compactions on stentor, etcd, old_etcd;
    faults::a_delete_of_40000_keys on etcd;

    resets::a_store_that_goes_back_in_time on stentor, etcd, old_etcd;
    resets::a_store_that_notices_its_rollback on stentor;
    resets::a_rollback_under_a_quiet_range on stentor, etcd;
    resets::a_noticed_rollback_under_a_quiet_range on stentor;
    resets::a_rollback_that_repeats_the_last_change on stentor;
    resets::a_needless_skip on stentor;
    resets::connections_that_no_list_fits_through on stentor;

    clusters::an_unrelated_cluster on stentor, production, etcd;
    clusters::a_cluster_with_other_users on stentor, production, etcd;
    clusters::a_restart_beside_a_copy on stentor, production;
    clusters::a_copy_at_most_endpoints on stentor;
    clusters::a_long_outage_beside_a_copy on stentor;
    clusters::restores_from_backups on stentor, production;
    clusters::a_return_from_a_copy on stentor;
    clusters::a_move_from_etcd on etcd;

    users::expired_tokens on passwords, etcd_with_passwords;
    users::a_lost_permission on production, passwords;
}
