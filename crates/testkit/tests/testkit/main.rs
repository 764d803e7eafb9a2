//! Tests of the faults, and of the client's agent and controllers with them.

mod agent;
mod controller;
mod faults;
