//! Requests that are sent by awaiting them.

/// Implements `IntoFuture` for a builder, by one of its async methods.
///
/// The future is boxed, so it is compiled in this crate and not again in each program.
macro_rules! awaitable {
    ($builder:ident::$method:ident -> $output:ty) => {
        impl IntoFuture for $builder {
            type Output = $crate::error::Result<$output>;
            type IntoFuture = std::pin::Pin<Box<dyn Future<Output = Self::Output> + Send>>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.$method())
            }
        }
    };
}
pub(crate) use awaitable;
