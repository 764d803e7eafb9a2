use http::Extensions;
use stentor_state::Caller;

/// Returns the caller of a request, as determined by the [interceptor](super::interceptor()).
pub fn caller(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or_default()
}
