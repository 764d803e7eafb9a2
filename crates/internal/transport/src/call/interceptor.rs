//! Lets the caller refuse gRPC calls, add information to them, and end response streams.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Extensions, HeaderMap};
use stentor_conventions::debug_fields;
use tonic::{Code, Status};

use crate::metrics::MethodKind;

/// A gRPC call that has not been passed to its service yet.
#[derive(Clone, Copy, Debug)]
pub struct CallInfo<'a> {
    /// Path of the method, such as `/etcdserverpb.KV/Put`.
    pub path: &'a str,
    /// Kind of the method. `None` if there is no such method.
    pub kind: Option<MethodKind>,
    /// Metadata of the call.
    pub headers: &'a HeaderMap,
    /// Information about the connection: [`ClientId`](crate::ClientId) and
    /// [`CertificateName`](crate::CertificateName).
    pub extensions: &'a Extensions,
    /// The encoded request. It is empty if the client sends a stream.
    pub message: &'a [u8],
}

/// Future that ends a response stream: when it completes and the service has nothing more to send, the stream ends with
/// this code and message.
pub type Interruption = BoxFuture<'static, (Code, &'static str)>;

/// A call that is passed to its service.
#[derive(Default)]
pub struct Admitted {
    /// Information for the service, which is added to the extensions of the request.
    pub extensions: Extensions,
    /// Ends the response stream.
    pub interruption: Option<Interruption>,
    /// Memory in bytes that the request takes once it is decoded, in addition to its message. The call waits for it.
    pub decoded_bytes: usize,
}

/// A call that is not passed to its service, at least for now.
pub enum CallRefusal {
    /// The call fails with this status.
    Final(Status),
    /// The interceptor is asked again once this future completes. If it answers `Retry` again, the call fails with this
    /// status.
    Retry(Status, BoxFuture<'static, ()>),
}

impl From<Status> for CallRefusal {
    fn from(status: Status) -> CallRefusal {
        CallRefusal::Final(status)
    }
}

type Intercept = dyn Fn(CallInfo<'_>) -> Result<Admitted, CallRefusal> + Send + Sync;
type OnRefusal = dyn Fn(CallInfo<'_>, &Status) + Send + Sync;

/// Function that decides for each gRPC call whether to serve it, and that can end a response stream later.
#[derive(Clone)]
pub struct Interceptor {
    intercept: Arc<Intercept>,
    on_refusal: Arc<OnRefusal>,
}

impl Interceptor {
    /// Creates an interceptor that calls `intercept` for each gRPC call. `intercept` must not block.
    pub fn new(
        intercept: impl Fn(CallInfo<'_>) -> Result<Admitted, CallRefusal> + Send + Sync + 'static,
    ) -> Interceptor {
        Interceptor {
            intercept: Arc::new(intercept),
            on_refusal: Arc::new(|_, _| ()),
        }
    }

    /// Calls `on_refusal` for each call whose refusal is final, with its status. `on_refusal` must not block.
    pub fn on_refusal(
        self,
        on_refusal: impl Fn(CallInfo<'_>, &Status) + Send + Sync + 'static,
    ) -> Interceptor {
        Interceptor {
            on_refusal: Arc::new(on_refusal),
            ..self
        }
    }

    /// Decides whether to serve a call.
    ///
    /// # Errors
    /// Returns the status with which the call fails.
    pub(crate) async fn intercept(&self, call: CallInfo<'_>) -> Result<Admitted, Status> {
        let status = match (self.intercept)(call) {
            Ok(admitted) => return Ok(admitted),
            Err(CallRefusal::Final(status)) => status,
            Err(CallRefusal::Retry(first_status, ready)) => {
                ready.await;
                match (self.intercept)(call) {
                    Ok(admitted) => return Ok(admitted),
                    Err(CallRefusal::Final(status)) => status,
                    Err(CallRefusal::Retry(..)) => first_status,
                }
            }
        };

        (self.on_refusal)(call, &status);
        Err(status)
    }
}

debug_fields!(Interceptor {});
