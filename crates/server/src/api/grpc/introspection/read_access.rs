//! Tells a relay whether the user of a watcher may still read its range.

use stentor_proto::introspectionpb::{Account, ReadAccessRequest, ReadAccessResponse};
use stentor_proto::{EtcdError, KeyInterval};
use stentor_state::auth::Request;
use stentor_state::{Caller, View};

/// Returns the response without its header.
///
/// # Errors
/// Returns the reason why `caller` itself may not read one of the ranges.
pub(super) fn check(
    view: &View,
    caller: &Caller,
    request: ReadAccessRequest,
) -> Result<ReadAccessResponse, EtcdError> {
    // The user may have been replaced since the call arrived, and the caller must not get the new one's account.
    view.authorize(caller, &Request::Any)?;
    let own_account = match caller.user() {
        Some(name) if view.auth().is_enabled() => Some(Account {
            name: name.to_owned(),
            auth_revision: view.auth().revision(),
        }),
        _ => None,
    };

    let reader = match request.account {
        Some(account) => Caller::Admitted {
            name: account.name.into(),
            auth_revision: account.auth_revision,
        },
        None => caller.clone(),
    };
    let mut permitted = Vec::new();
    for range in request.ranges {
        let range = KeyInterval::from_wire(range.key, range.range_end);
        view.authorize(caller, &Request::Watch(&range))?;
        permitted.push(view.authorize(&reader, &Request::Watch(&range)).is_ok());
    }

    Ok(ReadAccessResponse {
        header: None,
        caller: own_account,
        permitted,
    })
}
