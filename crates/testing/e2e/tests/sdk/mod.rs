//! Tests `stentor-client` with Stentor and each available etcd while servers are killed and disconnected. Every watch
//! must deliver the store's history, or end with the right error.

mod accounts;
mod auth;
mod breaks;
mod ends;
mod examples;
mod fixture;
mod follow;
mod lock_service;
mod locks;
mod reflector;
mod thousands;
