//! Watches survive when a server with authentication loses its tokens.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use stentor_client::{Client, KeyRange, Revision, WatchEvents};
use stentor_e2e::stream::TIMEOUT;
use stentor_harness::process::Server;
use stentor_proto::etcdserverpb::auth_client::AuthClient;
use stentor_proto::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
};
use tonic::Request;
use tonic::transport::Channel;

use super::fixture::within;

const USER: &str = "root";
const PASSWORD: &str = "secret";

/// Connects without the client under test.
async fn connect(server: &Server) -> Result<AuthClient<Channel>> {
    AuthClient::connect(server.endpoint()).await.context("cannot connect")
}

async fn enable(server: &Server) -> Result<()> {
    let mut auth = connect(server).await?;
    let (name, password) = (USER.to_owned(), PASSWORD.to_owned());
    auth.user_add(AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() }).await?;
    auth.user_grant_role(AuthUserGrantRoleRequest { user: USER.to_owned(), role: USER.to_owned() }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    Ok(())
}

/// Sets the user's existing password again, which invalidates the user's tokens.
async fn change_password(server: &Server) -> Result<()> {
    let mut auth = connect(server).await?;
    let (name, password) = (USER.to_owned(), PASSWORD.to_owned());
    let known = auth.authenticate(AuthenticateRequest { name: name.clone(), password: password.clone() }).await?;
    let change = AuthUserChangePasswordRequest { name, password, ..AuthUserChangePasswordRequest::default() };
    let mut request = Request::new(change);
    request.metadata_mut().insert("token", known.into_inner().token.parse()?);
    auth.user_change_password(request).await?;
    Ok(())
}

/// Writes a key and checks that its watches receive exactly that.
async fn writes_arrive(client: &Client, watches: &mut [WatchEvents]) -> Result<()> {
    // A read is repeated after a broken connection, unlike a write.
    client.get("/a").await?;
    let mut written: Vec<Revision> = Vec::new();
    for value in ["1", "2", "3"] {
        written.push(client.put("/a", value).await?);
    }
    for (number, events) in watches.iter_mut().enumerate() {
        for revision in &written {
            let event = within(&format!("revision {revision} for watch {number}"), events.next())
                .await?
                .context("the watch has ended")??;
            ensure!(event.revision() == *revision, "received {event:?} instead of revision {revision}");
        }
    }
    Ok(())
}

async fn watches_survive_lost_tokens(binary: &Path) -> Result<()> {
    let mut server = Server::start(binary, &[])?;
    enable(&server).await?;
    let client = Client::builder([server.endpoint()]).credentials(USER, PASSWORD).call_timeout(TIMEOUT).seed(1);
    let client = client.connect().await?;
    let mut watches = vec![client.watch(KeyRange::key("/a")).await?.into_events()];
    writes_arrive(&client, &mut watches).await?;
    for by_restart in [false, true, false, true] {
        if by_restart {
            // Tokens exist only in memory.
            server.restart()?;
        } else {
            change_password(&server).await?;
        }
        writes_arrive(&client, &mut watches).await?;
        watches.push(client.watch(KeyRange::key("/a")).await?.into_events());
        writes_arrive(&client, &mut watches).await?;
    }
    Ok(())
}

with_each_server!(watches_survive_lost_tokens);
