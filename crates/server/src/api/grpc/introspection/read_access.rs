//! Tells a relay whether the user of a watcher may still read its range.

use stentor_proto::introspectionpb::{Account, ReadAccessRequest, ReadAccessResponse};
use stentor_proto::{EtcdError, KeyInterval};
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, StateView};

/// Checks which of the ranges the request's account may read. Without an account, checks the caller. The response has
/// no header yet.
///
/// # Errors
/// Returns the reason why `caller` itself may not read one of the ranges.
pub(super) fn check(
    view: &StateView,
    caller: &Caller,
    request: ReadAccessRequest,
) -> Result<ReadAccessResponse, EtcdError> {
    // Check the caller again. Its user may have been deleted and recreated since the call arrived, and the caller must
    // not receive the new user's account.
    view.authorize(caller, &AccessRequest::Any)?;
    let caller_account = match caller.user() {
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
        view.authorize(caller, &AccessRequest::Watch(&range))?;
        permitted.push(
            view.authorize(&reader, &AccessRequest::Watch(&range))
                .is_ok(),
        );
    }

    Ok(ReadAccessResponse {
        header: None,
        caller: caller_account,
        permitted,
        password_revision: view.auth().password_revision(),
    })
}
