//! A member's reads and writes, which may end long after later messages, or never.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use stentor_raft::{
    FinishedRead, FinishedWrite, LogRead, LogWrite, Outputs, Replica, ReplicaError,
};

/// Work for the disk. It first takes effect, and the replica learns of that in a later step.
pub(crate) enum Job {
    Write(LogWrite),
    Written(FinishedWrite),
    Read(LogRead),
    Fetched(FinishedRead),
}

pub(crate) struct Io {
    pub jobs: Vec<Job>,
    /// Probability in percent that a job takes a step when it has the chance.
    pub speed: u32,
    random: SmallRng,
}

impl Io {
    pub(crate) fn new(random: &mut SmallRng) -> Io {
        Io {
            jobs: Vec::new(),
            speed: [100, 100, 60, 25][random.random_range(0..4)],
            random: SmallRng::seed_from_u64(random.random()),
        }
    }

    /// Advances a replica, and some of its jobs.
    pub(crate) fn advance(
        &mut self,
        replica: &mut Replica,
        outputs: &mut impl Outputs,
    ) -> Result<(), ReplicaError> {
        loop {
            replica.advance(outputs)?;
            self.jobs.extend(replica.next_write().map(Job::Write));
            self.jobs.extend(replica.next_read().map(Job::Read));
            if self.random.random_ratio(1, 50) {
                self.jobs.extend(replica.next_preparation().map(Job::Write));
            }

            if self.jobs.is_empty() || !self.random.random_ratio(self.speed, 100) {
                return Ok(());
            }
            let at = self.random.random_range(0..self.jobs.len());
            match self.jobs.swap_remove(at) {
                Job::Write(write) => self.jobs.push(Job::Written(write.run())),
                Job::Written(written) => replica.finish_write(written, outputs)?,
                Job::Read(read) => self.jobs.push(Job::Fetched(read.run())),
                Job::Fetched(fetched) => replica.finish_read(fetched)?,
            }
        }
    }

    pub(crate) fn is_reading(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, Job::Read(_)))
    }
}
