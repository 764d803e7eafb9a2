use futures_core::future::BoxFuture;
use stentor_proto::EtcdError;
use stentor_proto::etcdserverpb::AuthenticateRequest;
use tonic::metadata::{Ascii, MetadataValue};

use crate::raw::connection::Connection;
use crate::raw::error::{Error, Result};
use crate::transport::{Secret, SecretKind, Source, header, unusable};

/// Returns the authentication token for calls on the connection.
pub(crate) fn token<'a>(
    connection: &'a Connection,
    source: &'a Source,
) -> BoxFuture<'a, Result<Option<MetadataValue<Ascii>>>> {
    Box::pin(async move {
        match source.secret().await? {
            None => Ok(None),
            Some(Secret(SecretKind::Token(text))) => header(&text).map(Some).ok_or_else(unusable),
            Some(Secret(SecretKind::Password { user, password })) => log_in(connection, user, password).await,
        }
    })
}

/// Fetches a token. Returns `None` if the server has authentication disabled.
async fn log_in(connection: &Connection, name: String, password: String) -> Result<Option<MetadataValue<Ascii>>> {
    let request = AuthenticateRequest { name, password };
    match connection.unary(request).await {
        Ok(answer) => header(&answer.token)
            .map(Some)
            .ok_or(Error::Protocol("the token contains characters that are not allowed in a header")),
        Err(Error::Etcd(EtcdError::AuthNotEnabled)) => Ok(None),
        Err(error) => Err(error),
    }
}
