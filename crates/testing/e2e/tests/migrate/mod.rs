//! `stentor migrate` with real members of etcd.

mod agreement;
mod clients;
mod interruptions;
mod machines;
mod refusals;
mod round_trip;
