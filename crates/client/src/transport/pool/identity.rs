//! Decides which cluster a client belongs to. Free of I/O and clocks.

use std::time::Duration;

use tokio::time::Instant;

/// Time for which only other clusters must answer before the client changes over. All endpoints are asked meanwhile.
const SUCCESSION_TIME: Duration = Duration::from_secs(3);

/// Number of answers that it takes as well, since the time may pass while the process is suspended.
const SUCCESSION_ANSWERS: u32 = 4;

/// The cluster that answered first, until another one has replaced it.
#[derive(Debug, Default)]
pub(super) struct Identity {
    /// Id of the cluster; 0 before the first answer.
    pub(super) cluster: u64,
    /// Time of the first answer from another cluster since the last one from this, and the number of such answers.
    challenge: Option<(Instant, u32)>,
}

/// Where an answer comes from.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The client's cluster, or a server that reports no id.
    Own,
    /// Another cluster, whose answer must not be used.
    Foreign { own: u64 },
    /// Another cluster, which is the client's from now on.
    Successor { old: u64 },
}

impl Identity {
    /// Takes the cluster id of an answer.
    pub(super) fn answered(&mut self, cluster: u64, now: Instant) -> Origin {
        let known = self.cluster;
        if cluster == 0 {
            return Origin::Own;
        }
        let mut origin = Origin::Own;
        if known != 0 && known != cluster {
            let (since, answers) = self.challenge.get_or_insert((now, 0));
            *answers += 1;
            if *answers < SUCCESSION_ANSWERS || now < *since + SUCCESSION_TIME {
                return Origin::Foreign { own: known };
            }
            origin = Origin::Successor { old: known };
        }
        *self = Identity { cluster, challenge: None };
        origin
    }
}
