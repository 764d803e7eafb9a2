//! Load generator for etcd v3 servers that measures the server's cost per operation.
//!
//! A [`workload`] runs watchers and writers on a [`target`] and returns [`figures::Figures`]. The most important one is
//! the server's CPU time per event, because elapsed time also depends on the generator if both share a machine.
//! [`compare`] alternates between Stentor and etcd.
//!
//! The generator itself must be cheap: requests are encoded in advance, responses are only scanned for what has to be
//! checked ([`scan`]), and HTTP/2 is used without a gRPC library ([`connection`]). Readers and writers have separate
//! threads.

pub mod account;
pub mod certificates;
pub mod chart;
pub mod clients;
pub mod clock;
pub mod compare;
pub mod connection;
pub mod deployment;
pub mod endpoint;
pub mod figures;
pub mod gateway;
pub mod goals;
pub mod histogram;
pub mod machine;
pub mod report;
pub mod scan;
pub mod schedule;
pub mod scratch;
pub mod stream;
pub mod target;
pub mod users;
pub mod watchers;
pub mod wire;
pub mod work;
pub mod workload;
pub mod writers;
