//! Decides whether this cluster may take the place of a follower's cluster.
//!
//! The server can tell whether the two are related, but not whether the follower's cluster still serves at another
//! endpoint. So it offers itself to a follower that asks for that, which accepts the offer with a later request.

use stentor_client::raw::ClusterIdentity;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::query::{AcceptedSuccessor, Query};

/// Metadata key with which a refusal offers this cluster as the successor.
const OFFER: &str = "successor";

/// Checks that a follower of the cluster `own` may be reset to the cluster `this`.
pub(super) fn check(
    own: ClusterIdentity,
    this: ClusterIdentity,
    query: &Query,
) -> Result<(), Status> {
    let mismatch = format!(
        "the position is of cluster {:x}, but this is cluster {:x}",
        own.id, this.id
    );
    if !this.is_related_to(own) && !query.accepts_replaced_cluster {
        return Err(Status::aborted(format!(
            "{mismatch}, which has no record of a common ancestor. Check the address. To replace your keys with this \
             cluster's, add accept_replaced_cluster=true"
        )));
    }

    match query.successor {
        AcceptedSuccessor::Any => return Ok(()),
        AcceptedSuccessor::Only(id) if id == this.id => return Ok(()),
        AcceptedSuccessor::Only(_) | AcceptedSuccessor::NoneYet => {}
    }

    let id = format!("{:x}", this.id);
    let mut refusal = Status::aborted(format!(
        "{mismatch}. Try your other endpoints first. If your cluster is gone, send successor={id} to replace your keys \
         with this cluster's"
    ));
    let offer = MetadataValue::try_from(id).map_err(|error| Status::internal(error.to_string()))?;
    refusal.metadata_mut().insert(OFFER, offer);
    Err(refusal)
}

/// Returns the id of the cluster that a refusal offers as the successor.
pub(super) fn offered_by(refusal: &Status) -> Option<&str> {
    refusal.metadata().get(OFFER)?.to_str().ok()
}
