//! `stentor migrate prepare`: checks that a migration can succeed, and imports etcd's data while etcd serves.

use std::error::Error;

use stentor_client::raw::Client;
use stentor_node::Quota;
use stentor_proto::etcdserverpb::StatusResponse;
use stentor_state::etcd_snapshot::is_supported_version;

use super::comparison::{Comparison, ComparisonError};
use super::etcd_api::{self, EtcdApi};
use super::etcd_file::EtcdFile;
use crate::config::Config;
use crate::migration::note::{Baseline, EtcdMember, MigrationNote};
use crate::migration::{EtcdDir, MigrationError, SealState, Staging, settings};
use crate::program::check;
use crate::program::output::{CommandResult, complain, print};

/// Space in bytes that must remain free, since etcd may share the disk. A guess: two segments of each log.
const RESERVED_BYTES: u64 = 256 << 20;

const NEXT_STEPS: &str = "\
Once all machines are prepared, stop and disable etcd on all of them, and run `stentor migrate finish` on each.
If a backup job copies member/snap/db, give it Stentor's path, or better change it to `snapshot save`.
";

type StepResult<T> = Result<T, Box<dyn Error>>;

/// What the checks have found. All of it is reported at once, so that the operator needs only one attempt.
struct Findings {
    problems: Vec<String>,
    warnings: Vec<String>,
}

/// The etcd to migrate from.
struct RunningEtcd {
    api: EtcdApi,
    /// A connection to the local member, or to a voter if that is a learner.
    client: Client,
    status: StatusResponse,
    note: MigrationNote,
}

/// Prepares the migration of this machine. `warnings` are those about the settings.
pub(super) fn run(
    config: &Config,
    directory: EtcdDir,
    staging: Staging,
    mut warnings: Vec<String>,
) -> CommandResult {
    let earlier = Staging::read_note(&config.data_dir).ok();
    if let Some(earlier) = &earlier
        && let Ok(SealState::Sealed | SealState::Broken) = earlier.etcd.state()
    {
        // Only the note of that move leads to the folder.
        return Err(MigrationError::AlreadySealed(earlier.etcd.folder()).into());
    }

    directory.ensure_has_log()?;
    match directory.lock_database() {
        Err(MigrationError::EtcdRuns(_)) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            let path = directory.data().display();
            return Err(format!(
                "no etcd is running on {path}: check --etcd-data-dir, or use `stentor migrate import` for a stopped etcd"
            )
            .into());
        }
    }

    // etcd runs again, so somebody has removed the seal of an earlier migration. Its import stays until the checks have passed.
    if let Some(mut note) = earlier
        && note.finish.take().is_some()
    {
        staging.write_note(&note)?;
    }

    let findings = Findings {
        problems: check::find_problems(config, &mut warnings),
        warnings,
    };
    super::runtime()?.block_on(prepare(config, directory, staging, findings))
}

async fn prepare(
    config: &Config,
    directory: EtcdDir,
    mut staging: Staging,
    mut findings: Findings,
) -> CommandResult {
    let etcd = RunningEtcd::connect(config, directory).await;
    if let Ok(etcd) = &etcd {
        print(&etcd.note.describe());
        findings.add_members(config, &etcd.note);
        findings.warnings.extend(etcd.silent_voters().await);
        findings.add_status(&etcd.status, config.node.quota, staging.available_bytes());
    }

    findings.report();
    let mut etcd = etcd?;
    if !findings.problems.is_empty() {
        return Err(MigrationError::Problems.into());
    }

    staging.clear()?;
    if etcd.note.own.is_learner {
        print("A learner imports nothing. It will get its data from the voters.\n");
    } else {
        etcd.note.baseline = Some(etcd.import(&mut staging).await?);
        etcd.compare(&mut staging).await?;
    }
    staging.write_note(&etcd.note)?;
    Ok(NEXT_STEPS.to_owned())
}

impl RunningEtcd {
    async fn connect(config: &Config, directory: EtcdDir) -> StepResult<RunningEtcd> {
        let owner = directory.owner()?;
        let api = EtcdApi::from_env(config, owner.cluster_id)?;
        let (mut client, mut status) = api.connect_to_voter().await?;

        let mut others = etcd_api::members(&client).await?;
        let own = EtcdMember::take(&mut others, owner.member_id)?;
        if !own.is_learner {
            (client, status) = api.connect_to(&own).await?;
        }
        let note = MigrationNote {
            etcd: directory,
            cluster_id: owner.cluster_id,
            own,
            others,
            baseline: None,
            finish: None,
        };
        Ok(RunningEtcd {
            api,
            client,
            status,
            note,
        })
    }

    /// Returns a warning for each voter that doesn't respond. It may just keep its client port to its own machine.
    async fn silent_voters(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for voter in self.note.other_voters() {
            if self.api.connect_to(voter).await.is_err() {
                warnings.push(format!(
                    "the voter {voter} doesn't respond at its client URLs. Stentor won't serve without it, so if it is \
                     down, start it or remove it from etcd before you go on"
                ));
            }
        }
        warnings
    }

    /// Downloads the local member's snapshot, and imports it.
    async fn import(&self, staging: &mut Staging) -> StepResult<Baseline> {
        let log = self.note.etcd.log_baseline()?;

        // The snapshot has the noted members if the local member lists them both before and after it.
        ensure_same_members(&self.note, &etcd_api::members(&self.client).await?)?;
        let size = megabytes(self.status.db_size.unsigned_abs());
        print(&format!("Downloading a snapshot of {size}.\n"));
        let file = staging.scratch_file()?;
        etcd_api::download(&self.client, &file).await?;
        let (client, _) = self.api.connect_to(&self.note.own).await?;
        ensure_same_members(&self.note, &etcd_api::members(&client).await?)?;

        let mut source = EtcdFile::open(&file, &self.note.etcd)?;
        if let Some(warning) = source.v2_warning()? {
            complain(format!("warning: {warning}"));
        }
        staging.update(&source.target()?, &mut source)?;
        Ok(source.baseline(log)?)
    }

    /// Compares the import with the next voter, or else with the local member, and prints the result.
    async fn compare(&self, staging: &mut Staging) -> StepResult<()> {
        let import = staging.import()?.ok_or("the import has disappeared")?;
        let mut comparison = Comparison::new(import)?;
        let keys = comparison.view.keys();
        let revision = comparison.view.revision();

        let own = &self.note.own;
        let next = self.note.other_voters().next().unwrap_or(own);
        print(&format!(
            "Comparing {keys} keys with those that {next} serves.\n"
        ));
        let mut outcome = comparison.run(&self.api, next).await;
        if let Err(ComparisonError::Api(error)) = &outcome
            && next != own
        {
            complain(format!("warning: comparing with {own} instead: {error}"));
            outcome = comparison.run(&self.api, own).await;
        }

        match outcome {
            Ok(()) => print(&format!(
                "All keys are equal at revision {revision}. If etcd compacts past that revision, `finish` must import \
                 everything while clients wait, so run this command again just before you stop etcd.\n"
            )),
            // This is no error, or an etcd that compacts faster than it can be copied could never be migrated.
            Err(ComparisonError::Compacted) => complain(format!(
                "warning: only {} of {keys} keys were compared, because etcd has compacted past revision {revision}. \
                 `finish` would have to import everything while clients wait. To avoid that, let etcd keep more history, \
                 and run this command again",
                comparison.equal_keys
            )),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

fn ensure_same_members(note: &MigrationNote, members: &[EtcdMember]) -> StepResult<()> {
    let is_same = members.len() == note.members().count()
        && note.members().all(|member| members.contains(member));
    if is_same {
        Ok(())
    } else {
        Err("etcd's members are changing: run the command again when they have settled".into())
    }
}

impl Findings {
    fn add_members(&mut self, config: &Config, note: &MigrationNote) {
        self.problems
            .extend(settings::problems_before_import(config, note));
        self.warnings.extend(settings::warnings(config, note));

        for voter in note.other_voters().filter(|voter| voter.name.is_empty()) {
            self.problems.push(format!(
                "the voter {voter} has never started, and the others would wait for it: start it, or remove it from etcd"
            ));
        }
    }

    /// Checks etcd's version, its alarms and its size.
    fn add_status(&mut self, status: &StatusResponse, quota: Quota, free_bytes: Option<u64>) {
        if !is_supported_version(&status.version) {
            let unsupported = MigrationError::Unsupported(status.version.clone());
            self.problems.push(unsupported.to_string());
        }

        // The status names the alarms. Asking for them directly would add an entry to etcd's log.
        for error in &status.errors {
            if error.contains("CORRUPT") {
                self.problems.push(MigrationError::Corrupt.to_string());
            } else {
                let warning =
                    format!("etcd reports a problem, which Stentor won't inherit: {error}");
                self.warnings.push(warning);
            }
        }

        // The snapshot and the import exist side by side. The import is at most about as large as etcd's used pages.
        let used_bytes = status.db_size_in_use.unsigned_abs();
        let needed_bytes = status
            .db_size
            .unsigned_abs()
            .saturating_add(used_bytes)
            .saturating_add(RESERVED_BYTES);
        if let Some(free_bytes) = free_bytes
            && free_bytes < needed_bytes
        {
            self.problems.push(format!(
                "the disk of --data-dir has {} free, but the migration needs {}: make room, or compact and defragment etcd",
                megabytes(free_bytes),
                megabytes(needed_bytes)
            ));
        }
        if matches!(quota, Quota::Bytes(quota) if quota < used_bytes) {
            self.warnings.push(format!(
                "etcd uses {}, so Stentor may refuse writes at once: raise --quota-backend-bytes",
                megabytes(used_bytes)
            ));
        }
    }

    fn report(&self) {
        for warning in &self.warnings {
            complain(format!("warning: {warning}"));
        }
        for problem in &self.problems {
            complain(problem);
        }
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{} MB", bytes.div_ceil(1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    fn findings(version: &str, alarm: &str, quota: u64, free_bytes: u64) -> Findings {
        let status = StatusResponse {
            version: version.to_owned(),
            errors: vec![format!("memberID:1 alarm:{alarm}")],
            db_size: 2 * GB as i64,
            db_size_in_use: GB as i64,
            ..StatusResponse::default()
        };
        let mut findings = Findings {
            problems: Vec::new(),
            warnings: Vec::new(),
        };
        findings.add_status(&status, Quota::Bytes(quota), Some(free_bytes));
        findings
    }

    #[test]
    fn the_version_corruption_and_a_lack_of_space_are_reported_together() {
        for version in ["3.3.27", "3.8.0", ""] {
            let problems = findings(version, "CORRUPT", 8 * GB, 3 * GB).problems;
            assert_eq!(problems.len(), 3, "{problems:?}");
        }
    }

    fn voter(id: u64) -> EtcdMember {
        EtcdMember {
            id,
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            client_urls: Vec::new(),
            is_learner: false,
        }
    }

    fn note_of_two_voters() -> MigrationNote {
        MigrationNote {
            etcd: EtcdDir::new("etcd".as_ref(), None),
            cluster_id: 9,
            own: voter(2),
            others: vec![voter(1)],
            baseline: None,
            finish: None,
        }
    }

    #[test]
    fn a_removed_member_is_refused() {
        let mut members = vec![voter(1), voter(2), voter(3)];
        assert!(EtcdMember::take(&mut members, 4).is_err());
        assert_eq!(EtcdMember::take(&mut members, 2).unwrap().id, 2);
        assert!(members == [voter(3), voter(1)]);
    }

    #[test]
    fn members_that_change_during_the_download_are_refused() {
        let note = note_of_two_voters();
        ensure_same_members(&note, &[voter(1), voter(2)]).unwrap();
        assert!(ensure_same_members(&note, &[voter(2), voter(3)]).is_err());
        assert!(ensure_same_members(&note, &[voter(1), voter(2), voter(3)]).is_err());
    }

    #[test]
    fn a_peer_url_that_only_etcd_supports_is_refused() {
        let config = Config::from_flags(&[]).unwrap();
        let mut note = note_of_two_voters();
        assert!(settings::problems(&config, &note).is_empty());

        note.others[0].peer_urls = vec!["unix://m1:2380".to_owned()];
        assert!(settings::problems(&config, &note)[0].contains("member update"));
    }

    #[test]
    fn a_full_etcd_can_be_migrated() {
        let findings = findings("3.5.1", "NOSPACE", GB / 2, 4 * GB);
        assert_eq!((findings.problems.len(), findings.warnings.len()), (0, 2));
    }
}
